"""Matches and targets that meshnet doesn't know, or knows only in part, in their own words."""

from __future__ import annotations

from meshnet.model.value import value
from meshnet.rules.match import UNDECIDED, Match, Target

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.rules.match import Action, PacketTest, Simulator


@value
class UnknownMatch(Match):
    """Packets about which only the kernel can decide."""

    tokens: tuple[str, ...]

    may_be_undecided = True

    def build_test(self, world: Simulator) -> PacketTest:
        return world.opaque_test(self.tokens)


@value
class UnknownTarget(Target):
    """What happens to a packet here is unknown."""

    tokens: tuple[str, ...]

    ends_chain = True
    affects_later_tables = True

    def build_action(self, world: Simulator) -> Action:
        del world
        answer = UNDECIDED, f"undecided: nobody knows what {self.tokens[0]} does here"
        return lambda _: answer
