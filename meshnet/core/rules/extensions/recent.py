"""Lists that rules fill with the packets they see: iptables `-m recent`, and nft's dynamic sets and meters.

The simulator counts the members in a dump and the simulated packets. With ``--state ESTABLISHED`` or ``RELATED``, a
lookup is undecided.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

from meshnet.core.model.cidr import ADDRESS_BITS, Family
from meshnet.core.model.value import value
from meshnet.core.rules.extensions.history import clause_tokens
from meshnet.core.rules.match import Match, PacketTest, Simulator
from meshnet.core.rules.parsing import Option, UnknownSyntax, parse_ip, parse_number, parses_iptables_match

Command = Literal["set", "rcheck", "update", "remove", "delete", "meter"]
"""The first four are those of xt_recent.c. nft's ``delete`` always matches, and a meter adds and then tests a limit."""

COMMANDS: dict[str, Command] = {"--set": "set", "--rcheck": "rcheck", "--update": "update", "--remove": "remove"}
SETTINGS = ("--name", "--mask", "--rsource", "--rdest", "--seconds", "--hitcount", "--reap", "--rttl")


@value
class ListAccess(Match):
    """Looks a packet up in a list, or adds or removes it.

    ``fields`` names the packet attributes that form its key, and is empty if they aren't simulated. ``mask`` applies
    to an address. A lookup succeeds after ``hit_count`` additions. ``identity`` is the match's name in ``compare``.
    """

    identity: tuple[str, ...]
    name: str
    command: Command
    fields: tuple[str, ...]
    mask: int | None = None
    hit_count: int = 1
    negated: bool = False

    may_be_undecided = True
    is_unpredictable = True

    @property
    def has_effect(self) -> bool:
        return self.command != "rcheck"

    @property
    def reads(self) -> bool:
        return self.command not in ("set", "delete")

    def build_test(self, simulator: Simulator) -> PacketTest:
        return simulator.list_test(self)


@parses_iptables_match("recent")
def from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    commands = [option for option in options if option.name in COMMANDS]
    settings = {option.name: option for option in options if option.name in SETTINGS and not option.negated}
    if len(commands) != 1 or len(settings) != len(options) - 1 or {"--rsource", "--rdest"} <= settings.keys():
        raise UnknownSyntax
    (command,) = commands
    name = " ".join(settings.pop("--name").values) if "--name" in settings else "DEFAULT"  # it is saved without quotes
    mask = parse_ip(settings["--mask"].value, family) if "--mask" in settings else None
    if mask == (1 << ADDRESS_BITS[family]) - 1:
        mask = None
        del settings["--mask"]
    settings.pop("--rsource", None)
    # Without defaults and in a fixed order, so that a script, a dump and a listing of one rule compare as equal.
    named = [Option(command.name), Option("--name", (name,)), *(settings[key] for key in SETTINGS if key in settings)]
    hit_count = parse_number(settings["--hitcount"].value) if "--hitcount" in settings else 1
    fields = ("destination" if "--rdest" in settings else "source",)
    identity = clause_tokens("recent", named)
    return [ListAccess(identity, name, COMMANDS[command.name], fields, mask, max(hit_count, 1), command.negated)]
