"""How many packets came lately from one sender, or to one receiver: iptables `-m hashlimit`."""

from __future__ import annotations

from meshnet.model.value import value
from meshnet.rules.match import Match, check_safe_name
from meshnet.rules.parsing import UnknownSyntax, parse_number, parses_iptables_match

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshnet.model.cidr import Family
    from meshnet.rules.match import IptablesContext, PacketTest, Simulator
    from meshnet.rules.parsing import Option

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

    may_be_undecided = True

    def to_iptables(self, rule: IptablesContext) -> list[str]:
        del rule
        words = (
            f"--hashlimit-{'above' if self.above else 'upto'} {self.rate}/{self.unit} --hashlimit-burst {self.burst}"
        )
        mode = f" --hashlimit-mode {','.join(self.sides)}" if self.sides else ""
        return [f"-m hashlimit {words}{mode} --hashlimit-name {check_safe_name(self.name)}"]

    def build_test(self, world: Simulator) -> PacketTest:
        """Nobody knows which packets came before."""
        return world.opaque_test(("hashlimit", self.name))


@parses_iptables_match("hashlimit")
def from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    del family
    said = {option.name.removeprefix("--hashlimit-"): option.value for option in options if not option.negated}
    above = "above" in said
    amount, _, unit = said.pop("above" if above else "upto", "").partition("/")
    units = [short for name, short in UNITS.items() if unit and name.startswith(unit)]
    sides = tuple(said.pop("mode", "").split(",")) if "mode" in said else ()
    burst = parse_number(said.pop("burst", "5"))
    if len(options) < len(said) or not units or not set(sides) <= set(SIDES) or said.keys() != {"name"}:
        raise UnknownSyntax
    return [HashLimit(said["name"], parse_number(amount), units[0], above, burst, sides)]
