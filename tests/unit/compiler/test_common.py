from __future__ import annotations

import pytest

from meshnet.compiler import common
from meshnet.model.marks import Mark
from meshnet.rules.extensions.mark import has_mark
from meshnet.rules.extensions.owner import group, user
from tests.unit.spec.helpers import load_spec


def test_the_mark_comes_first_and_bears_the_mask():
    found = common.sidecar_identities(load_spec("sidecar: {uids: [5], gids: [6, 7], mark: 0x77}\n"))
    assert found == (
        ("mark", "sidecar.mark", has_mark(Mark(0x77, 0xFFF))),
        ("uid-5", "sidecar.uids[0]", user(5)),
        ("gid-6", "sidecar.gids[0]", group(6)),
        ("gid-7", "sidecar.gids[1]", group(7)),
    )


def test_off_loopback_is_everything_but_the_family_s_loopback():
    assert common.not_to_loopback(4).negated
    assert common.not_to_loopback(4).spans == ((127 << 24, (128 << 24) - 1),)
    assert common.not_to_loopback(6).spans == ((1, 1),)


@pytest.mark.parametrize(
    ("outbound", "found"),
    [
        ("cidrs: '*'", []),
        ("cidrs: [127.1.0.0/16, 10.0.0.0/8]", ["127.1.0.0/16"]),
        ("cidrs: [0.0.0.0/0]", []),  # more than loopback: a user who lists it doesn't speak of loopback
        ("cidrs: [127.1.0.0/16], mode: none", []),
    ],
)
def test_loopback_inclusions(outbound, found):
    spec = load_spec(f"outbound: {{{outbound}}}\n")
    assert [str(block) for block in common.loopback_inclusions(spec)] == found


@pytest.mark.parametrize(
    ("body", "on"),
    [
        ("dns: {capture: off}", False),
        ("dns: {capture: all}", True),
        ("dns: {capture: all}\noutbound: {excludePorts: [50-60]}", False),
        ("dns: {capture: all}\noutbound: {excludePorts: [54]}", True),
    ],
)
def test_an_excluded_port_53_undoes_dns_capture(body, on):
    assert common.captures_dns(load_spec(f"{body}\n")) is on


def test_the_source_is_kept_only_where_inbound_is_captured():
    assert common.preserves_source(load_spec("inbound: {originalSource: true}\n"))
    assert not common.preserves_source(load_spec("inbound: {originalSource: false}\n"))
    assert not common.preserves_source(load_spec("inbound: {mode: none}\n"))
