"""What the search finds: the verdicts on each sender's flows, and the rules that the proxy passes."""

from __future__ import annotations

from typing import NamedTuple

from meshnet.core.model.flow import Flow
from meshnet.core.model.observed.passed_rules import Effect
from meshnet.core.model.ranges import Ranges
from meshnet.diagnosis.relaying.firewall import Firewall, FirewallVerdict
from meshnet.diagnosis.relaying.senders import Sender
from meshnet.simulate.classes import FlowClass


class Culprit(NamedTuple):
    """The rules of one chain that have the same effect. They share a warning and a remedy."""

    chain: str
    effect: Effect
    table: int


class Survey(NamedTuple):
    """What happens to a sender's flows now, or once ``lost_link`` is down. A remedy has exempted ``spared``."""

    firewall: Firewall
    sender: Sender
    classes: list[tuple[FlowClass, FirewallVerdict]]
    lost_link: str = ""
    spared: Ranges = ()

    @property
    def clients(self) -> Ranges:
        """All addresses behind the sender's interface."""
        return self.firewall.clients.get(self.sender.flow.interface, ())

    def affected(self, culprit: Culprit) -> list[FlowClass]:
        return [flows for flows, verdict in self.classes if culprit_of(verdict) == culprit]

    def allowed(self) -> list[FlowClass]:
        return [flows for flows, verdict in self.classes if verdict.link and verdict.effect != "stops"]

    def place(self, flows: FlowClass) -> str:
        return self.firewall.locate(flows.flow.destination).place


class Passage(NamedTuple):
    """A flow that bypasses another program's rule through the proxy.

    The proxy of ``spec`` would carry ``flow`` past ``rule``, which is empty for a chain's policy.
    """

    culprit: Culprit
    rule: str
    spec: str
    flow: Flow
    survey: Survey


def culprit_of(verdict: FirewallVerdict) -> Culprit | None:
    hop, effect = verdict.hop, verdict.effect
    return Culprit(f"{hop.table} {hop.chain}", effect, verdict.table) if hop and effect else None
