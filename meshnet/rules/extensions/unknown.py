"""Placeholders that keep the raw tokens of matches and targets that meshnet cannot fully parse."""

from __future__ import annotations

from meshnet.model.value import value
from meshnet.rules.match import UNDECIDED, Action, Match, PacketTest, Simulator, Target


@value
class UnknownMatch(Match):
    """A match that the simulator cannot evaluate."""

    tokens: tuple[str, ...]

    may_be_undecided = True

    def build_test(self, simulator: Simulator) -> PacketTest:
        return simulator.custom_test(self.tokens)


@value
class UnknownTarget(Target):
    """A target with an unknown effect. The simulator reports packets that reach it as undecided."""

    tokens: tuple[str, ...]

    ends_chain = True
    affects_later_tables = True

    def build_action(self, simulator: Simulator) -> Action:
        del simulator
        result = UNDECIDED, f"undecided: cannot simulate the {self.tokens[0]} target"
        return lambda _: result
