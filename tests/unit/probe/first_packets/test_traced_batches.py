"""Deriving the outcome of a probe from the kernel's trace events."""

from __future__ import annotations

import pytest

from meshnet.core.kernel.netfilter.tracing import Event
from meshnet.core.model.flow import Prediction
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.rules.iptables.parse import parse_iptables
from meshnet.core.spec.load import load_text
from meshnet.probe.cases.flows import Probe
from meshnet.probe.listen import listener_configs
from meshnet.probe.outcomes import Judge
from tests.unit.simulate.pods import inbound_flow, table

RULES = parse_iptables(
    table("nat", "-A PREROUTING -p tcp -j REDIRECT --to-ports 15006", "-A PREROUTING -p tcp -j REDIRECT --to-ports 9"),
    4,
)
SPEC = load_text("apiVersion: meshnet/v1\nkind: Interception\n", "")
PROBE = Probe("inbound", inbound_flow(), Prediction("inbound-proxy", "inbound"))
PROXY = ListeningSocket("tcp", 4, None, 15006)


ARRIVED = Event(1, "ip meshnet_probe", "input", 1, "DROP", 0, False)


def observed(rules, events, sockets=()):
    return Judge({4: rules}, sockets, listener_configs(SPEC, 4, ())).result(PROBE, events).observed


def rule_event(number: int, verdict: str = "") -> Event:
    return Event(1, "nat", "PREROUTING", number, verdict, 0, False)


@pytest.mark.parametrize(
    ("events", "sockets", "expected"),
    [
        ([rule_event(1), ARRIVED], (PROXY,), "inbound-proxy"),
        ([rule_event(1)], (PROXY,), "dropped"),
        ([rule_event(1), ARRIVED], (), "refused: nothing listens on port 15006"),
        ([rule_event(2), ARRIVED], (PROXY,), "refused: nothing listens on port 9"),
        ([ARRIVED], (PROXY,), "direct"),
        ([], (PROXY,), "dropped"),
        ([rule_event(0, "DROP")], (PROXY,), "dropped"),
    ],
)
def test_outcome_from_trace(events: list[Event], sockets: tuple[ListeningSocket, ...], expected: str) -> None:
    assert observed(RULES, events, sockets) == expected


def test_reject_and_drop_are_distinguished() -> None:
    rules = parse_iptables(
        table("filter", "-A OUTPUT -p tcp -j REJECT --reject-with tcp-reset", "-A OUTPUT -j DROP"), 4
    )
    events = [Event(1, "filter", "OUTPUT", number, "DROP", 0, False) for number in (1, 2)]
    assert [observed(rules, [event]) for event in events] == ["rejected", "dropped"]
