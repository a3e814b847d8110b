"""Targets that tell of a packet or change nothing that a verdict depends on: iptables `-j NFLOG`, `-j LOG` and others,
nft `log`."""

from __future__ import annotations

from meshnet.model.value import value
from meshnet.rules.match import Target, check_safe_name
from meshnet.rules.parsing import UnknownSyntax, parse_number, parses_iptables_target, parses_nft_statement

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.model.cidr import Family
    from meshnet.rules.match import Action, NftContext, Simulator
    from meshnet.rules.nft_tokens import NftTokens

PASSIVE_TARGETS = (
    "AUDIT", "CHECKSUM", "CLASSIFY", "CONNSECMARK", "DSCP", "ECN", "IDLETIMER", "LED", "LOG", "RATEEST", "SECMARK",
    "TCPMSS", "TCPOPTSTRIP", "TOS", "TRACE", "ULOG",
)  # fmt: skip
LOG_OPTIONS = ("prefix", "snaplen", "group", "queue-threshold", "level")


@value
class Log(Target):
    """Send the head of the packet to a netlink group."""

    prefix: str
    group: int
    size: int

    is_passive = True

    def to_iptables(self, family: Family) -> str:
        del family
        return (
            f"NFLOG --nflog-prefix {check_safe_name(self.prefix)} --nflog-group {self.group} --nflog-size {self.size}"
        )

    def to_nft(self, rule: NftContext) -> str:
        del rule
        return f'log prefix "{check_safe_name(self.prefix)}" snaplen {self.size} group {self.group}'

    def build_action(self, world: Simulator) -> Action:
        del world
        return lambda _: (None, "NFLOG")


@value
class PassiveTarget(Target):
    """Any other target of this kind, by its name."""

    name: str

    is_passive = True

    def build_action(self, world: Simulator) -> Action:
        del world
        return lambda _: (None, self.name)


@parses_iptables_target("NFLOG")
def nflog_from_iptables(options: dict[str, str], family: Family) -> Target:
    del family
    if options.keys() != {"--nflog-prefix", "--nflog-group", "--nflog-size"}:
        return PassiveTarget("NFLOG")
    return Log(options["--nflog-prefix"], parse_number(options["--nflog-group"]), parse_number(options["--nflog-size"]))


@parses_nft_statement("log")
def from_nft(words: NftTokens) -> Target:
    options: dict[str, str] = {}
    while words.peek() in LOG_OPTIONS:
        name = words.next()
        options[name] = words.next().strip('"')
    if words.peek() == "flags":
        raise UnknownSyntax
    if options.keys() != {"prefix", "snaplen", "group"}:
        return PassiveTarget("log")
    return Log(options["prefix"], parse_number(options["group"]), parse_number(options["snaplen"]))


@parses_nft_statement("meta nftrace set")
def trace_from_nft(words: NftTokens) -> Target:
    words.next()
    return PassiveTarget("nftrace")
