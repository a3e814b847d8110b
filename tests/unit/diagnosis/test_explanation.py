from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from meshnet.diagnosis import explanation
from meshnet.diagnosis.explanation import (
    RESULT_DESCRIPTIONS,
    Explanation,
    PacketPath,
    describe_trace,
    explain,
    explain_connection,
)
from meshnet.diagnosis.packet import Packet
from meshnet.diagnosis.pod import PodSettings
from meshnet.diagnosis.subject import Subject, rules_from_spec, rules_from_text
from meshnet.model import flow
from meshnet.model.errors import UsageError
from meshnet.model.value import replace
from meshnet.rules.trace import Hop, Trace
from meshnet.simulate.walk import Pod
from meshnet.spec.load import load_text
from tests.unit.cli.commands import HEAD
from tests.unit.model.test_layout import terminal
from tests.unit.simulate.pods import CLIENT, CLIENT6, host, inward, number, table, walk

CAPTURE = table(
    "nat",
    ":IN - [0:0]",
    "-A PREROUTING -p tcp -m comment --comment somebody -j IN",
    "-A IN -p tcp --dport 81 -j DROP",
    "-A IN -p tcp -j REDIRECT --to-ports 15006",
)
NOBODY = Subject("saved", ())


def trace(family: int = 4, **more: Any) -> Trace:
    found = Trace(family, (), "delivered", "goes to the application", "direct", 0, 1, 0, 80, 0)  # type: ignore[arg-type]
    return replace(found, **more)


def subject(rules: str, family: int = 4) -> Subject:
    return rules_from_text(rules, "saved", family)  # type: ignore[arg-type]


def test_there_is_a_sentence_for_every_end_of_a_packet() -> None:
    """The ends are a type for the checker alone, so that they are taken from its text."""
    text = Path(flow.__file__ or "").read_text()
    words = text.partition("Disposition = Literal[")[2].partition("]")[0]
    assert set(re.findall('"(.+?)"', words)) == {*RESULT_DESCRIPTIONS, "loop", "lost-reply"}


def test_a_line_for_each_hop() -> None:
    head, *lines = str(describe_trace(walk(CAPTURE, inward()), subject(CAPTURE))).splitlines()
    assert head == "PREROUTING"
    assert any("PREROUTING:1" in line and "-p tcp -j IN" in line for line in lines)
    assert any("IN:2" in line and "--to-ports 15006" in line for line in lines)
    assert not any("--dport 81" in line for line in lines)


def test_no_hop_is_said_too() -> None:
    assert str(describe_trace(trace(), NOBODY)) == "no rule matches"


def test_a_long_rule_is_wrapped_on_a_terminal() -> None:
    ports = ",".join(str(20000 + number) for number in range(15))
    rules = table(
        "nat", f"-A PREROUTING -p tcp -m multiport ! --dports {ports} -m mark ! --mark 0x1234/0xffff -j ACCEPT"
    )
    path = describe_trace(walk(rules, inward()), subject(rules))
    with terminal(60):
        text = str(path)
    assert max(map(len, text.splitlines())) <= 60
    assert "--mark" in text


def test_control_characters_in_a_rule_are_escaped() -> None:
    rules = table("filter", ":A\x1b[2J - [0:0]", "-A INPUT -j A\x1b[2J", "-A A\x1b[2J -j DROP")
    text = str(explain(subject(rules), Packet(), PodSettings()))
    assert "\x1b" not in text and "A\\x1b[2J" in text


def test_a_rule_of_a_spec_leads_to_its_line() -> None:
    spec = load_text(f"{HEAD}families: [ipv4]\ninbound:\n  mode: redirect\n  excludePorts: [22]\n", "pod.yaml")
    found = rules_from_spec(spec, (4,))
    path = describe_trace(Pod(found.rules, host()).walk(inward(port=22)), found)
    assert "pod.yaml:6" in {hop.location for hop in path.hops}
    assert all(hop.comment.startswith("meshnet:") for hop in path.hops if hop.origin)
    assert "pod.yaml:6" in str(path)


@pytest.mark.parametrize(
    ("more", "said"),
    [
        ({"captured": True, "port": 15006, "disposition": "inbound-proxy"}, "intercepted (port 15006);"),
        ({"captured": False}, "not intercepted;"),
        ({"captured": True, "end": "dropped", "disposition": "dropped"}, "not delivered;"),
    ],
)
def test_the_port_is_said_where_a_packet_was_redirected_to_it(more: dict[str, Any], said: str) -> None:
    assert said in describe_trace(trace(**more), NOBODY).sentence


@pytest.mark.parametrize(("family", "source"), [(4, CLIENT), (6, CLIENT6)])
def test_the_application_sees_the_source_of_what_reaches_it_directly(family: int, source: str) -> None:
    direct = trace(family, source=number(source))
    assert describe_trace(direct, NOBODY).app_sees == source
    assert describe_trace(replace(direct, captured=True), NOBODY).app_sees is None
    assert describe_trace(replace(direct, end="dropped"), NOBODY).app_sees is None


def test_a_hop_of_the_kernel_s_own_has_no_rule() -> None:
    path = describe_trace(trace(hops=(Hop("PREROUTING", "", "routing", 0, None, "local", 0x539),)), NOBODY)
    assert path.hops == (explanation.Hop("PREROUTING", "", "routing", 0, "", "local", 0x539),)
    assert str(path) == "PREROUTING\n  routing   local, mark 0x539"


def test_the_result_comes_before_the_packet() -> None:
    found = explain(subject(CAPTURE), Packet(), PodSettings())
    assert (found.result, found.port, found.rules) == ("inbound-proxy", 15006, "saved")
    assert found.hops == found.steps[0].hops
    lines = str(found).splitlines()
    assert lines[1] == f"packet: {found.flow}" and lines[0].startswith("inbound-proxy: intercepted")


def test_a_family_without_rules_is_noted() -> None:
    found = explain(subject(CAPTURE), Packet(dst="fd00::1"), PodSettings())
    assert (found.result, found.notes) == ("direct", ("saved has no rules for IPv6",))


def test_a_connection_shows_its_result_and_then_numbered_steps() -> None:
    found = explain_connection(subject(CAPTURE), Packet(), PodSettings())
    assert re.search(r"\n1\. the client .* 192.0.2.2:80\n   PREROUTING\n", str(found))
    assert str(found).splitlines()[0] == f"{found.result}: {found.sentence}"
    assert len(found.steps) > 2 and len(found.hops) == sum(len(step.hops) for step in found.steps)
    with pytest.raises(UsageError, match="TCP and UDP"):
        explain_connection(subject(CAPTURE), Packet(proto="icmp"), PodSettings())


def test_a_step_without_rules() -> None:
    path = PacketPath("x", "dropped", 80, None, "dropped", "is gone", "10.0.0.1", "", 0, ())
    text = str(Explanation(inward(), "saved", "dropped", 0, None, "lost", (path, path)))
    step = "x\n   no rule matches\n   => the packet is gone"
    assert text == f"dropped: lost\npacket: {inward()}\n\n1. {step}\n\n2. {step}"
