"""Tables of nftables that are ours, from what ``nft`` prints of them."""

from __future__ import annotations

from meshnet.model.errors import RulesError
from meshnet.model.nft import NftTable
from meshnet.model.value import replace, value
from meshnet.render.rewrite import normalise_nft_rule
from meshnet.rules.nftables import ListedTable, RuleLocations, parse_tables

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

NOT_READ = "nft can't print it"


@value
class ObservedTable:
    """``packets`` says how many packets the rules have counted, by chain and text; equal rules count together."""

    table: NftTable
    packets: Mapping[tuple[str, str], int]


def list_tables(names: Iterable[str]) -> Iterator[ListedTable]:
    """Read tables of family inet in the current namespace. One that can't be read is strange: it can only be replaced
    or deleted as a whole."""
    from meshnet.kernel import nft
    from meshnet.kernel.tasks import run_all

    names = tuple(names)
    for name, text in zip(names, run_all(nft.begin_list, names), strict=True):
        yield listed(name, text)


def listed(name: str, text: str) -> ListedTable:
    """Return the table of this name from the text that nft printed."""
    try:
        tables = parse_tables(text)
    except RulesError:
        tables = ()
    found = next((table for table in tables if (table.family, table.table.name) == ("inet", name)), None)
    return found or ListedTable("inet", NftTable(name, (), (), (NOT_READ,)), RuleLocations({}, {}))


def normalise_table(found: ListedTable) -> ObservedTable:
    """Return a table with its rules in the words that a plan has for them."""
    table = found.table
    sets = {item.name: item for item in table.sets}
    packets: dict[tuple[str, str], int] = {}
    chains = []
    for chain in table.chains:
        rules = tuple(normalise_nft_rule(text, sets) for text in chain.rules)
        for words, text in zip(rules, chain.rules, strict=True):
            packets[chain.name, words] = packets.get((chain.name, words), 0) + parse_packet_count(text)
        chains.append(replace(chain, rules=rules))
    chains.sort(key=lambda chain: chain.name)
    return ObservedTable(replace(table, chains=tuple(chains)), packets)


def parse_packet_count(text: str) -> int:
    """Return how many packets a printed rule has counted."""
    count = text.partition("counter packets ")[2].partition(" ")[0]
    return int(count) if count.isdigit() else 0
