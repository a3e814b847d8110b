"""Placeholders for what couldn't be read. A packet that depends on one is undecided."""

from __future__ import annotations

from meshnet.core.model.hooks import BUILT_IN_CHAINS
from meshnet.core.model.value import value
from meshnet.core.rules.match import UNDECIDED, Action, Simulator, Target
from meshnet.core.rules.ruleset import Chain, Rule, Table


@value
class Unread:
    """A description of something that couldn't be read.

    ``what`` says what is unknown and why. ``remedy`` is an instruction with the command that supplies it.
    """

    what: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.what}; {self.remedy}"


@value
class UnreadTarget(Target):
    unread: Unread

    ends_chain = True
    affects_later_tables = True

    def build_action(self, simulator: Simulator) -> Action:
        del simulator
        result = UNDECIDED, f"undecided: {self.unread}"
        return lambda _: result


def unread_rule(unread: Unread) -> Rule:
    return Rule((), UnreadTarget(unread), text="(unknown rules)")


def unread_table(name: str, unread: Unread) -> Table:
    """Return an iptables table that leaves every packet at its hooks undecided."""
    return Table(name, tuple(Chain(chain, "ACCEPT", (unread_rule(unread),)) for chain in BUILT_IN_CHAINS.get(name, ())))
