"""How many packets came lately from one sender, or to one receiver: iptables `-m hashlimit`."""

from __future__ import annotations

from meshnet.model.value import value
from meshnet.rules.match import Match, plain_word
from meshnet.rules.reading import UnknownSyntax, number, reads_match

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshnet.model.cidr import Family
    from meshnet.rules.match import IptablesRule, Test, World
    from meshnet.rules.reading import Option

UNITS = {"second": "sec", "minute": "min", "hour": "hour", "day": "day"}
"""As they may be written, or any beginning of it, and as iptables-save prints them."""

SIDES = ("srcip", "srcport", "dstip", "dstport")


@value
class HashLimit(Match):
    """Packets up to a rate, or ``above`` it, each of those with other values of ``sides`` for itself."""

    name: str
    rate: int
    unit: str
    above: bool = False
    burst: int = 5
    sides: tuple[str, ...] = ()

    doubtful = True

    def iptables(self, rule: IptablesRule) -> list[str]:
        del rule
        words = (
            f"--hashlimit-{'above' if self.above else 'upto'} {self.rate}/{self.unit} --hashlimit-burst {self.burst}"
        )
        mode = f" --hashlimit-mode {','.join(self.sides)}" if self.sides else ""
        return [f"-m hashlimit {words}{mode} --hashlimit-name {plain_word(self.name)}"]

    def test(self, world: World) -> Test:
        """Nobody knows which packets came before."""
        return world.unknown(("hashlimit", self.name))


@reads_match("hashlimit")
def from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    del family
    said = {option.name.removeprefix("--hashlimit-"): option.value for option in options if not option.negated}
    above = "above" in said
    amount, _, unit = said.pop("above" if above else "upto", "").partition("/")
    units = [short for name, short in UNITS.items() if unit and name.startswith(unit)]
    sides = tuple(said.pop("mode", "").split(",")) if "mode" in said else ()
    burst = number(said.pop("burst", "5"))
    if len(options) < len(said) or not units or not set(sides) <= set(SIDES) or said.keys() != {"name"}:
        raise UnknownSyntax
    return [HashLimit(said["name"], number(amount), units[0], above, burst, sides)]
