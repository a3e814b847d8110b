"""Restrict an exhaustive search to packets with one MAC address and one cgroup.

A plain WatchedPod tries both results of each such match, which includes packets that have two MAC addresses.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from meshnet.core.model.cidr import Family
from meshnet.core.model.observed.network import NetworkConfig
from meshnet.core.rules.match import PacketTest
from meshnet.core.rules.packet import Packet
from meshnet.simulate.search.watched import WatchedKernel, WatchedPod
from meshnet.simulate.stack.routing import Routing
from meshnet.simulate.world import SimulatedKernel

MAC_MATCH = ("-m", "mac", "--mac-source")
CGROUP_MATCH = ("cgroup",)
EVALUATED_MATCHES = (MAC_MATCH, CGROUP_MATCH, ("meta", "iiftype", "ether"), ("pkttype",))
"""The first tokens of the matches that this search evaluates."""

UNMENTIONED_MAC = "02:00:5e:00:53:fe"


def is_evaluated(tokens: Sequence[str]) -> bool:
    return any(tuple(tokens[: len(start)]) == start for start in EVALUATED_MATCHES)


def sender_values(matches: Iterable[Sequence[str]]) -> tuple[list[str], list[str]]:
    """Return the MAC addresses and the cgroups to try for these matches, the most typical first."""
    macs = [UNMENTIONED_MAC]
    cgroups = [""]
    for *start, value in matches:
        if tuple(start) == MAC_MATCH:
            macs.append(value)
        elif tuple(start) == CGROUP_MATCH:
            cgroups += ["other/" * value.count("/") + "other", value]  # a negated nft match needs the depth
    return list(dict.fromkeys(macs)), list(dict.fromkeys(cgroups))


class _SenderKernel(WatchedKernel):
    def custom_test(self, tokens: Sequence[str], negated: bool = False, test: PacketTest | None = None) -> PacketTest:
        if test is None or not is_evaluated(tokens):
            return super().custom_test(tokens, negated, test)
        *start, value = tokens
        if tuple(start) == MAC_MATCH:
            split = self._tracker.splitter("mac", value, lambda mac: mac == value)
        elif tuple(start) == CGROUP_MATCH:
            split = self._split_on_cgroup
        else:
            return test

        def split_and_test(packet: Packet) -> Any:
            split(packet)
            return test(packet)

        return split_and_test

    def _split_on_cgroup(self, _: object) -> None:
        self._tracker.pin("cgroup")


class SenderPod(WatchedPod):
    """A WatchedPod for samples with the field "mac" or "cgroup"."""

    def make_kernel(self, network: NetworkConfig, family: Family, routing: Routing) -> SimulatedKernel:
        return _SenderKernel(network, family, routing, self.sockets, self.connections, self._tracker)
