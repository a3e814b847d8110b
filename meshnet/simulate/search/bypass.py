"""Find a new connection that meshnet's rules intercept, but that another program's rule takes past the proxy.

A firewall that drops the connection is no bypass, and neither is NAT that only follows the interception.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

from meshnet.core.model.flow import Direction, Flow
from meshnet.core.model.observed.network import NetworkConfig
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.extensions.track import Track
from meshnet.core.rules.ruleset import Chain, Rule, RuleSet
from meshnet.core.rules.trace import Hop
from meshnet.simulate.search.region import FIRST_PACKET_STATE, ConntrackState
from meshnet.simulate.search.same_packets import Exploration, Side, egress_interfaces
from meshnet.simulate.walk import PacketResult

MAX_PACKET_CLASSES = 5000
"""For each direction and interface. A large firewall has more, and the probes still test its common cases."""


class Bypass(NamedTuple):
    """A connection that misses the proxy, and the other program's rule that it meets."""

    flow: Flow
    hop: Hop


def has_diverting_rule(rules: RuleSet) -> bool:
    """Return whether a search could find anything."""
    return any(map(_may_divert, rules.rules()))


def find_bypass(rules: RuleSet, network: NetworkConfig) -> Bypass | None:
    """Return a bypass, or None if none is certain. ``rules`` are all rules of a namespace."""
    own = Side(_own_rules(rules), network)
    actual = Side(rules, network)
    directions: tuple[Direction, ...] = ("in", "out")
    for interface in egress_interfaces(own, actual):
        for direction in directions:
            if bypass := next(_Search(own, actual, direction, interface).bypasses(), None):
                return bypass
    return None


def _may_divert(rule: Rule) -> bool:
    """Return whether a rule is another program's, and turns off tracking or changes where a packet goes."""
    if rule.id:
        return False
    for target in rule.target.parts():
        match target:
            case Track(notrack=True) | Translate(kind="DNAT" | "REDIRECT") | Tproxy():
                return True
    return False


def _own_rules(rules: RuleSet) -> RuleSet:
    def strip(chain: Chain) -> Chain:
        return replace(chain, policy=chain.policy and "ACCEPT", rules=tuple(rule for rule in chain.rules if rule.id))

    tables = (replace(table, chains=tuple(map(strip, table.chains))) for table in rules.tables)
    return replace(rules, tables=tuple(tables))


class _Search(Exploration):
    def states(self, states_in_rules: set[str]) -> list[ConntrackState]:
        del states_in_rules
        return [FIRST_PACKET_STATE]

    def bypasses(self) -> Iterator[Bypass]:
        for sample in islice(self.samples(), MAX_PACKET_CLASSES):
            expected, actual = (self._simulate(pod, sample) for pod in self._watched_pods)
            proxy_port = _proxy_port(expected)
            if not proxy_port or actual.end not in ("delivered", "left", "forwarded"):
                continue
            is_assumed = any(self._tracker.region[name].bit_count() == 1 for name in self._opaque_matches)
            if is_assumed or _proxy_port(actual) == proxy_port:
                continue
            flow = self._to_flow(sample)
            if flow.interface == "lo":  # the proxy's own call, which a pod's NAT may pass on to a VM
                continue
            hops = (Hop(*hop) for hop in actual.packet.hops)
            if hop := next((hop for hop in hops if hop.rule and _may_divert(hop.rule)), None):
                yield Bypass(flow, hop)


def _proxy_port(result: PacketResult) -> int | None:
    """Return the local port to which TPROXY or NAT has sent a packet."""
    packet = result.packet
    if result.end != "delivered":
        return None
    if packet.tproxy_socket is not None:
        return packet.tproxy_socket.port
    return packet.port if packet.redirected else None
