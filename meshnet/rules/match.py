"""What matches and targets have in common: each can be written for iptables and for nft, and applied to a packet."""

from __future__ import annotations

from meshnet.model.errors import UnsupportedError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from typing import Any, Protocol

    from meshnet.model.cidr import Family
    from meshnet.model.host import AddressSet
    from meshnet.model.nft import SetType
    from meshnet.model.ranges import Ranges
    from meshnet.rules.fields import Field, Values
    from meshnet.rules.packet import Packet, Sock

    PacketTest = Callable[[Packet], Any]
    Action = Callable[[Packet], tuple[str | None, str] | None]
    """Changes a packet; returns the verdict (None: the next rule is asked) and a word about it for the trace. Returns
    None if the rule doesn't fit after all."""

    class IptablesContext(Protocol):
        """The rule of iptables that a match is written into. ``protocol`` is its protocol's name, if it has one."""

        family: Family
        protocol: str

        def ipset_name(self, kind: str, spans: Ranges) -> str:
            """The name of an ipset with these values; empty if the list is short enough for a rule each."""

    class NftContext(Protocol):
        """The rule of nftables that a match or target is written into."""

        family: Family | None
        protocol: str
        matches: tuple[Match, ...]

        def format_comparison(self, field: str, kind: SetType, spans: Ranges, negated: bool) -> str:
            """A comparison with one value or range, or with a named set of several."""

        def chain(self, name: str) -> str:
            """The name in nftables of a chain of iptables."""

    class Simulator(Protocol):
        """What the simulator knows besides the packet."""

        family: Family
        sets: dict[str, AddressSet]

        def field_test(self, field: Field, values: Values, negated: bool = False, absent: bool = False) -> PacketTest:
            """A test of one field of a packet; ``absent`` is the answer for packets that lack it."""

        def opaque_test(
            self, words: Sequence[str], negated: bool = False, test: PacketTest | None = None
        ) -> PacketTest:
            """A test that isn't about fields. Without ``test`` the answer is unknown."""

        def find_socket(self, packet: Packet) -> Sock | None:
            """The socket that a packet belongs to (xt_socket.c)."""

        def has_address_type(self, address: int, types: tuple[str, ...], link: str) -> bool:
            """Whether the local routing table gives an address one of these types (xt_addrtype.c)."""

        def translate(self, packet: Packet, target: Any) -> tuple[str, str]:
            """Apply a target of nat; returns its verdict and a word about it."""

        def socket_for_tproxy(self, packet: Packet, address: int, port: int) -> Sock | None:
            """The socket that TPROXY finds (nf_tproxy_core.c)."""


ACCEPTED, DROPPED, REJECTED, UNDECIDED, RETURNED = "accept", "drop", "reject", "undecided", "return"


class Match:
    """Something that a rule asks of a packet."""

    __slots__ = ()

    may_be_undecided = False
    """Whether the simulator may not know the answer; such a match is asked after all others."""

    @property
    def sort_order(self) -> int:
        """Matches are written in this order, which is that of iptables-save."""
        return 9

    def to_iptables(self, rule: IptablesContext) -> Sequence[str]:
        """Return the words, or several alternatives: a rule is written for each."""
        del rule
        raise UnsupportedError([f"iptables can't express {self}"])

    def to_nft(self, rule: NftContext) -> str:
        """Return the phrase; empty if every packet fits."""
        del rule
        raise UnsupportedError([f"nft can't express {self}"])

    def build_test(self, world: Simulator) -> PacketTest | None:
        """Return a function that tells whether a packet fits; None if every packet does."""
        raise NotImplementedError

    def unsimulated_feature(self) -> str:
        """Return what it asks for that no simulated packet has; empty if there is nothing."""
        return ""


class Target:
    """What a rule does with a packet that fits."""

    __slots__ = ()

    ends_chain = False
    """Whether no later rule of the chain is asked."""

    affects_later_tables = False
    """Whether later tables don't see the packet, or see it changed."""

    is_passive = False
    """Whether the packet goes on unchanged."""

    differs_by_family = False
    """Whether its words for iptables aren't the same in both families."""

    def relevant_values(self) -> Iterable[tuple[Field, Values]]:
        """Return the values of a packet's fields that make a difference to it, or that it writes."""
        return ()

    def to_iptables(self, family: Family) -> str:
        """Return the words after ``-j``."""
        del family
        raise UnsupportedError([f"iptables can't express {self}"])

    def to_nft(self, rule: NftContext) -> str:
        """Return the statement."""
        del rule
        raise UnsupportedError([f"nft can't express {self}"])

    def build_action(self, world: Simulator) -> Action:
        """Return a function that does it to a packet."""
        raise NotImplementedError


def iptables_negation(negated: bool) -> str:
    """The ``!`` that stands before a negated option of iptables."""
    return "! " if negated else ""


def nft_negation(negated: bool) -> str:
    """The ``!=`` that stands before the value of a negated phrase of nft."""
    return "!= " if negated else ""


def check_safe_name(text: str) -> str:
    """A name as a word of a rule. UnsupportedError for one that a tool could take for something else."""
    if not text or not text.isascii() or not text.isprintable() or text[0] in "-!@" or set(text) & set(" \"'\\;{}#"):
        raise UnsupportedError([f"no name that can stand in a rule: {text!r}"])
    return text


def format_number_range(first: int, last: int, between: str = "-") -> str:
    """A number, or both ends of a range."""
    return str(first) if first == last else f"{first}{between}{last}"
