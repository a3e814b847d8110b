from __future__ import annotations

from typing import Any

import click
import pytest

from meshnet.cli import options


@pytest.mark.parametrize("pid", ["0", "-1", "4194305", "x"])
def test_invalid_pid_is_rejected(run_cli: Any, pid: str) -> None:
    assert run_cli("remove", "--pid", pid)[0] == 2


def test_backend_choices(run_cli: Any) -> None:
    _, out, _ = run_cli("apply", "--help")
    assert all(name in out for name in options.BACKENDS)


@pytest.mark.parametrize("text", ["nan", "-nan", "inf", "-1", "1e9", "x", ""])
def test_invalid_seconds(text: str) -> None:
    with pytest.raises(click.BadParameter):
        options.SECONDS.convert(text, None, None)


@pytest.mark.parametrize(("text", "expected"), [("0", 0.0), ("0.5", 0.5), ("31536000", 31536000.0)])
def test_valid_seconds(text: str, expected: float) -> None:
    assert options.SECONDS.convert(text, None, None) == expected


@pytest.mark.parametrize(
    ("text", "expected"), [("0", 0), ("1337", 1337), ("0x539", 1337), ("0X53a", 1338), ("4294967295", 0xFFFFFFFF)]
)
def test_numbers(text: str, expected: int) -> None:
    assert options.Number().convert(text, None, None) == expected


@pytest.mark.parametrize("text", ["", "007", "x", "-1", "+1", " 1", "1_000", "0x", "0xg", "1.0", "²", "4294967296"])
def test_invalid_numbers(text: str) -> None:
    with pytest.raises(click.BadParameter, match="is not a number"):
        options.Number().convert(text, None, None)


def test_groups() -> None:
    assert options.Groups().convert("1,,4294967294", None, None) == (1, 0xFFFFFFFE)
    with pytest.raises(click.BadParameter):
        options.Groups().convert("1,4294967295", None, None)


def test_options_become_a_packet_and_a_pod() -> None:
    values = {"direction": None, "dport": 53, "no_policy_route": True, "sidecar_uid": 0, "netns": "pod"}
    packet, pod = options.pop_packet(values), options.pop_pod_settings(values)
    assert (packet.direction, packet.dport, pod.policy_route, pod.sidecar_uid) == ("in", 53, False, 0)
    assert values == {"netns": "pod"}
