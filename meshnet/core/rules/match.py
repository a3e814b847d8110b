"""Base classes for matches and targets, which can be rendered for iptables or nft and run in the simulator."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, TypeAlias

from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import UnsupportedError

if TYPE_CHECKING:
    from meshnet.core.rules.contexts import IptablesContext as IptablesContext
    from meshnet.core.rules.contexts import NftContext as NftContext
    from meshnet.core.rules.contexts import Simulator as Simulator
    from meshnet.core.rules.fields import Field, Values
    from meshnet.core.rules.packet import Packet
else:

    def __getattr__(name):
        """Protocols are slow to create, and the per-pod programs don't need them."""
        if name not in ("IptablesContext", "NftContext", "Simulator"):
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from meshnet.core.rules import contexts

        return getattr(contexts, name)


PacketTest: TypeAlias = "Callable[[Packet], Any]"
Action: TypeAlias = "Callable[[Packet], tuple[str | None, str] | None]"
"""Applies a target to a packet and returns ``(verdict, description for the trace)``.

``NO_VERDICT`` continues with the next rule. Returning None instead of a tuple means the rule did not match.
"""


ACCEPTED = "accept"
DROPPED = "drop"
REJECTED = "reject"
UNDECIDED = "undecided"
RETURNED = "return"
NO_VERDICT = None


class Unsure:
    """The result of a match that cannot be simulated.

    It is truthy, so the rule's action still runs and can report the packet as undecided.
    """

    def __init__(self, reason: str = "the rule has a match that meshnet cannot simulate") -> None:
        self.reason = reason


class SortOrder:
    """The order in which iptables-save prints matches. Rules are rendered in the same order."""

    SOURCE, DESTINATION, IN_INTERFACE, OUT_INTERFACE, PROTOCOL, SOURCE_PORT, DESTINATION_PORT, OTHER = range(8)


class Match:
    """A condition that a packet must meet for a rule to apply."""

    __slots__ = ()

    may_be_undecided = False
    """Whether the simulator may be unable to evaluate this match. Such matches are evaluated last."""

    is_unpredictable = False
    """Whether the same packet may match one time and not the next."""

    @property
    def has_effect(self) -> bool:
        """Whether evaluating this match changes what later rules see, so that its position in the rule matters."""
        return False

    @property
    def sort_order(self) -> int:
        """The position of this match within a rendered rule."""
        return SortOrder.OTHER

    def to_iptables(self, context: IptablesContext) -> Sequence[str]:
        """Return the iptables options, one string for each rule that the match needs.

        For example, a match on two interfaces returns ``["-i eth0", "-i eth1"]``.
        """
        del context
        raise UnsupportedError(f"the iptables backends do not support this match: {self}")

    def to_nft(self, context: NftContext) -> str:
        """Return the nft expression, or "" if every packet matches."""
        del context
        raise UnsupportedError(f"the nftables backend does not support this match: {self}")

    def build_test(self, simulator: Simulator) -> PacketTest | None:
        """Return a predicate that tests whether a packet matches, or None if every packet does."""
        raise NotImplementedError

    def unsimulated_feature(self) -> str:
        """Return the name of a feature that prevents simulating this match, such as "ICMP codes", or ""."""
        return ""


class Target:
    """The action that a rule takes on a matching packet."""

    __slots__ = ()

    ends_chain = False
    """Whether the remaining rules of the chain are skipped."""

    affects_later_tables = False
    """Whether the packet is dropped or redirected, which changes what later tables see."""

    is_passive = False
    """Whether the packet continues unchanged."""

    differs_by_family = False
    """Whether the iptables syntax differs between IPv4 and IPv6."""

    iptables_flag = "-j"
    """The flag before the text of ``to_iptables``."""

    def parts(self) -> Iterable[Match | Target]:
        """Return the matches and simple targets inside a map or a sequence of statements, or else this target."""
        return (self,)

    def relevant_values(self) -> Iterable[tuple[Field, Values]]:
        """Return the ``(field, values)`` pairs that this target reads or writes.

        The simulator uses them to choose which packets to try.
        """
        return ()

    def to_iptables(self, family: Family) -> str:
        """Return the text that follows ``-j``."""
        del family
        raise UnsupportedError(f"the iptables backends do not support this target: {self}")

    def to_nft(self, context: NftContext) -> str:
        """Return the nft statement."""
        del context
        raise UnsupportedError(f"the nftables backend does not support this target: {self}")

    def build_action(self, simulator: Simulator) -> Action:
        """Return a function that applies this target to a simulated packet."""
        raise NotImplementedError


def all_of(matches: Iterable[Match], simulator: Simulator) -> PacketTest | None:
    """Combine matches into one test, or return None if they match every packet.

    Matches that the simulator may be unable to evaluate run last, so they only matter if all the others succeed.
    """
    matches = tuple(matches)
    if any(match.has_effect for match in matches):
        return _in_order(matches, simulator)
    tests = tests_in_order(matches, simulator)
    if len(tests) < 2:
        return tests[0] if tests else None

    def test_all(packet: Packet) -> Any:
        result: Any = True
        for test in tests:
            matched = test(packet)
            if not matched:
                return False
            if matched is not True and isinstance(matched, Unsure):
                result = matched
        return result

    return test_all


def tests_in_order(matches: Iterable[Match], simulator: Simulator) -> list[PacketTest]:
    ordered = sorted(matches, key=lambda match: (match.is_unpredictable, match.may_be_undecided))
    return [test for match in ordered if (test := match.build_test(simulator)) is not None]


def _in_order(matches: Sequence[Match], simulator: Simulator) -> PacketTest:
    steps = [(test, match.has_effect) for match in matches if (test := match.build_test(simulator)) is not None]

    def test_all(packet: Packet) -> Any:
        unsure = None
        for test, has_effect in steps:
            if unsure and has_effect:
                break
            matched = test(packet)
            if not matched:
                return False
            unsure = matched if isinstance(matched, Unsure) else unsure
        return unsure or True

    return test_all


def iptables_negation(negated: bool) -> str:
    """Return the "! " prefix for a negated iptables option, or ""."""
    return "! " if negated else ""


def nft_negation(negated: bool) -> str:
    """Return the "!= " operator for a negated nft comparison, or ""."""
    return "!= " if negated else ""


def check_safe_name(name: str) -> str:
    """Return the name unchanged. Raises UnsupportedError if iptables or nft could mistake it for syntax."""
    if not name or not name.isascii() or not name.isprintable() or name[0] in "-!@" or set(name) & set(" \"'\\;{}#"):
        raise UnsupportedError([f"invalid name {name!r} in a rule"], "use ASCII letters, digits and underscores")
    return name


def format_number_range(first: int, last: int, separator: str = "-") -> str:
    """Format an inclusive range, or a single number if ``first`` equals ``last``."""
    return str(first) if first == last else f"{first}{separator}{last}"
