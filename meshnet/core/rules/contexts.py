"""What the renderers and the simulator offer to a match or a target. Only annotations need these protocols."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

from meshnet.core.model.cidr import Family
from meshnet.core.model.ranges import Ranges
from meshnet.core.rules.fields import Field, Values

if TYPE_CHECKING:
    from meshnet.core.model.nft import SetType
    from meshnet.core.model.observed.network import IpSet
    from meshnet.core.rules.packet import Packet, Sock

PacketTest: TypeAlias = "Callable[[Packet], Any]"


class IptablesContext(Protocol):
    """The iptables rule being rendered. ``protocol`` is its protocol name, or "" if it has none."""

    family: Family
    protocol: str

    def ipset_name(self, set_type: str, ranges: Ranges) -> str:
        """Return the name of an ipset holding these ranges, or "" to list them in rules instead."""


class NftContext(Protocol):
    """The nftables rule being rendered. ``family`` is None if it applies to both IPv4 and IPv6."""

    family: Family | None
    protocol: str
    matches: tuple[Any, ...]  # of Match, whose module imports this one

    def format_comparison(self, field: str, set_type: SetType, ranges: Ranges, negated: bool) -> str:
        """Return an expression that tests whether ``field`` is in the ranges."""

    def chain_name(self, name: str) -> str:
        """Return the nftables name of an iptables chain."""


class Simulator(Protocol):
    """The simulator as matches and targets see it: packet tests, sockets, routing and NAT."""

    family: Family
    sets: dict[str, IpSet]
    plain_interfaces: tuple[str, ...]  # those that are known not to be bridges
    is_exhaustive: bool  # each packet stands for a class of packets

    def chance_test(self, count: int, total: int, round_robin: bool) -> PacketTest:
        """Return a test that ``count`` out of ``total`` packets pass."""

    def history_test(self, tokens: Sequence[str], when_idle: bool) -> PacketTest:
        """Return a test for a match that depends on earlier traffic."""

    def list_test(self, access: Any) -> PacketTest:
        """Return a test that reads or changes a list of recent clients. ``access`` is a ``ListAccess``."""

    def has_reverse_path(self, packet: Packet, strict: bool, uses_mark: bool, is_nft: bool = False) -> bool | None:
        """Return whether there is a route back to the packet's source, or None if unknown (nft_fib_ipv4.c)."""

    def field_test(self, field: Field, values: Values, negated: bool = False, if_missing: bool = False) -> PacketTest:
        """Return a test for whether a packet's ``field`` is in ``values``.

        ``if_missing`` is the result for packets that lack the field.
        """

    def custom_test(self, tokens: Sequence[str], negated: bool = False, test: PacketTest | None = None) -> PacketTest:
        """Return a test for a match that cannot be reduced to packet fields, identified by its tokens.

        ``test`` evaluates the match. Without it, the result is undecided.
        """

    def find_socket(self, packet: Packet) -> Sock | None:
        """Return the local socket that the packet belongs to, if any (xt_socket.c)."""

    def has_address_type(self, address: int, types: tuple[str, ...], link: str) -> bool:
        """Return whether an address has one of these types, such as LOCAL (xt_addrtype.c)."""

    def translate(self, packet: Packet, target: Any) -> tuple[str, str]:
        """Apply a NAT target and return ``(verdict, description for the trace)``."""

    def queue(self, packet: Packet) -> tuple[str, str]:
        """Hand the packet to a program, and return ``(verdict, description for the trace)``."""

    def socket_for_tproxy(self, packet: Packet, address: int, port: int) -> Sock | None:
        """Return the socket that TPROXY would deliver the packet to, if any (nf_tproxy_core.c)."""
