"""Targets that tell of a packet or change nothing that a verdict depends on: iptables `-j NFLOG`, `-j LOG` and others,
nft `log`."""

from __future__ import annotations

from meshnet.model.value import value
from meshnet.rules.match import Target, plain_word
from meshnet.rules.reading import UnknownSyntax, number, reads_statement, reads_target

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.model.cidr import Family
    from meshnet.rules.match import Act, NftRule, World
    from meshnet.rules.nft_words import NftWords

HARMLESS = (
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

    harmless = True

    def iptables(self, family: Family) -> str:
        del family
        return f"NFLOG --nflog-prefix {plain_word(self.prefix)} --nflog-group {self.group} --nflog-size {self.size}"

    def nft(self, rule: NftRule) -> str:
        del rule
        return f'log prefix "{plain_word(self.prefix)}" snaplen {self.size} group {self.group}'

    def act(self, world: World) -> Act:
        del world
        return lambda _: (None, "NFLOG")


@value
class Note(Target):
    """Any other target of this kind, by its name."""

    name: str

    harmless = True

    def act(self, world: World) -> Act:
        del world
        return lambda _: (None, self.name)


@reads_target("NFLOG")
def nflog_from_iptables(options: dict[str, str], family: Family) -> Target:
    del family
    if options.keys() != {"--nflog-prefix", "--nflog-group", "--nflog-size"}:
        return Note("NFLOG")
    return Log(options["--nflog-prefix"], number(options["--nflog-group"]), number(options["--nflog-size"]))


@reads_statement("log")
def from_nft(words: NftWords) -> Target:
    options: dict[str, str] = {}
    while words.peek() in LOG_OPTIONS:
        name = words.next()
        options[name] = words.next().strip('"')
    if words.peek() == "flags":
        raise UnknownSyntax
    if options.keys() != {"prefix", "snaplen", "group"}:
        return Note("log")
    return Log(options["prefix"], number(options["group"]), number(options["snaplen"]))


@reads_statement("meta nftrace set")
def trace_from_nft(words: NftWords) -> Target:
    words.next()
    return Note("nftrace")
