"""Decide whether a pod's rules intercept traffic as a reference rule set does.

Unlike ``same_packets.py``, this stops at the first certain difference, ignores marks that the reference doesn't set,
and never assumes a result for a rule that it can't evaluate.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Literal, NamedTuple

from meshnet.core.model.flow import Direction
from meshnet.core.model.value import replace
from meshnet.core.rules.packet import TCP
from meshnet.simulate.search.same_packets import Exploration, Side, egress_interfaces
from meshnet.simulate.walk import PacketResult

MAIN_RULE_PRIORITY = 32766

MAX_PACKET_CLASSES = 50_000
"""A pod can write rules that double the number of classes with each line."""


class InterceptionComparison(NamedTuple):
    """Whether a pod's rules intercept traffic as the reference rules do.

    ``reason`` is the packet that is treated differently, or why the result is unknown.
    """

    result: Literal["same", "different", "unknown"]
    reason: str = ""


SAME = InterceptionComparison("same")


def compare_interception(reference: Side, actual: Side) -> InterceptionComparison:
    if _essentials(reference) == _essentials(actual):
        return SAME  # the usual case, for which a search can take seconds
    directions: tuple[Direction, ...] = ("in", "out")
    verdicts = (
        verdict
        for interface in egress_interfaces(reference, actual)
        for direction in directions
        for verdict in _Search(reference, actual, direction, interface).verdicts()
    )
    overall = SAME
    for count, verdict in enumerate(verdicts):
        if verdict.result == "different":
            return verdict
        if count >= MAX_PACKET_CLASSES:
            return InterceptionComparison(
                "unknown", f"the rules distinguish more than {MAX_PACKET_CLASSES:,} kinds of packet"
            )
        if overall == SAME:
            overall = verdict
    return overall


def _essentials(side: Side) -> tuple[object, ...]:
    """Return a side without comments, empty chains, the order of matches and the priorities of policy rules."""
    network = side.network
    family = side.rules.family
    chains = {
        (table.name, chain.name, chain.base, chain.policy == "DROP"): [
            (frozenset(rule.matches), rule.target) for rule in chain.rules
        ]
        for table in side.rules.tables
        for chain in table.chains
        if chain.rules or chain.policy == "DROP"
    }
    policy_rules = {
        (replace(rule, priority=0, protocol=0), rule.priority < MAIN_RULE_PRIORITY)
        for rule in network.policy_rules
        if rule.family == family
    }
    routes = {replace(route, protocol=0) for route in network.routes if route.family == family}
    return chains, policy_rules, routes, set(network.sets)


class _Search(Exploration):
    def verdicts(self) -> Iterator[InterceptionComparison]:
        """Yield one verdict for each class of packets."""
        for sample in self.samples():
            expected, actual = (self._simulate(pod, sample) for pod in self._watched_pods)
            if "undecided" in (expected.end, actual.end):
                yield InterceptionComparison("unknown", f"cannot simulate the rules for {self._to_flow(sample)}")
            elif _delivery(expected) == _delivery(actual) and _keeps_marks(sample, expected, actual):
                yield SAME
            elif sample["state"].name == "INVALID" and sample["protocol"] != TCP:
                yield SAME  # Istio drops these with iptables but not with nftables, and neither intercepts them
            elif assumed := [name for name in self._opaque_matches if self._tracker.region[name].bit_count() == 1]:
                yield InterceptionComparison("unknown", f"cannot simulate the match {assumed[0]}")
            else:
                yield InterceptionComparison("different", str(self._to_flow(sample)))


def _delivery(result: PacketResult) -> tuple[object, ...]:
    if result.end in ("dropped", "rejected", "unsent"):
        return (result.end,)
    packet = result.packet
    return result.end, packet.destination, packet.port, packet.tproxy_socket and packet.tproxy_socket.port


def _keeps_marks(sample: dict[str, Any], expected: PacketResult, actual: PacketResult) -> bool:
    """Return whether the connection has the mark and zones that the reference sets. Replies depend on them."""
    reference = expected.packet.connection
    connection = actual.packet.connection
    if reference is None or expected.end in ("dropped", "rejected", "unsent"):
        return True
    is_marked = reference.mark not in (0, sample["connmark"])
    if connection is None:
        return not is_marked and not any(reference.zones)
    has_zones = not any(reference.zones) or reference.zones == connection.zones  # 0.2.0 had more zones for DNS
    return has_zones and (not is_marked or reference.mark == connection.mark)


Verdict = InterceptionComparison  # deprecated
