"""``up`` says when its flags can't confine a client from its first packet."""

import pytest

from meshnet.cli.commands.up import CONTAINER_GAP


@pytest.mark.parametrize(
    ("flags", "has_gap"),
    [
        ("--from-container agent --allow a.test", True),
        ("--from-container agent --deny a.test", True),
        ("--from-container agent --proxy socks5://192.0.2.7:1080", True),
        ("--from-container agent", False),
        ("--from-interface br-agent --allow a.test", False),
    ],
)
def test_a_container_that_is_restricted_by_name_starts_without_rules(run_cli, flags, has_gap):
    code, _, err = run_cli("up", *flags.split(), "--print-spec")
    assert code == 0
    assert (CONTAINER_GAP in " ".join(err.split())) == has_gap
