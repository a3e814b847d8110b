"""Verdicts and jumps: iptables `-j ACCEPT`, `-j CHAIN` and `-g CHAIN`, nft `accept`, `jump` and `goto`."""

from __future__ import annotations

from meshnet.model.value import value
from meshnet.rules.match import ACCEPTED, DROPPED, RETURNED, Target, check_safe_name

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.model.cidr import Family
    from meshnet.rules.match import Action, NftContext, Simulator


@value
class Accept(Target):
    ends_chain = True

    def to_iptables(self, family: Family) -> str:
        del family
        return "ACCEPT"

    def to_nft(self, rule: NftContext) -> str:
        del rule
        return "accept"

    def build_action(self, world: Simulator) -> Action:
        del world
        return lambda _: (ACCEPTED, "ACCEPT")


@value
class Drop(Target):
    ends_chain = True
    affects_later_tables = True

    def to_iptables(self, family: Family) -> str:
        del family
        return "DROP"

    def to_nft(self, rule: NftContext) -> str:
        del rule
        return "drop"

    def build_action(self, world: Simulator) -> Action:
        del world
        return lambda _: (DROPPED, "DROP")


@value
class Return(Target):
    """Back to the rule that led to this chain; from a built-in chain to its policy."""

    ends_chain = True

    def to_iptables(self, family: Family) -> str:
        del family
        return "RETURN"

    def to_nft(self, rule: NftContext) -> str:
        del rule
        return "return"

    def build_action(self, world: Simulator) -> Action:
        del world
        return lambda _: (RETURNED, "RETURN")


@value
class Jump(Target):
    """To another chain of the table; with ``goto`` the packet doesn't come back to this one."""

    chain: str
    goto: bool = False

    def to_iptables(self, family: Family) -> str:
        """The words after ``-j``, which is ``-g`` for a ``goto``."""
        del family
        return check_safe_name(self.chain)

    def to_nft(self, rule: NftContext) -> str:
        return f"{'goto' if self.goto else 'jump'} {rule.chain(self.chain)}"


@value
class Continue(Target):
    """No target: the rule only counts."""

    is_passive = True

    def to_iptables(self, family: Family) -> str:
        del family
        return ""

    def to_nft(self, rule: NftContext) -> str:
        del rule
        return "continue"

    def build_action(self, world: Simulator) -> Action:
        del world
        return lambda _: (None, "")
