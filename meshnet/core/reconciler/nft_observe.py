"""Read meshnet's nftables tables by parsing the output of ``nft list``.

Versions of ``nft`` print the same rule differently, so ``core/render/rewrite.py`` regenerates each rule before it is
compared. If ``nft`` can't print a table, only an explicit ``apply`` or a CNI ADD tries to replace it.

A table is meshnet's if it has the comment ``meshnet:table``. The comparison covers rules, set elements, counters, chain
policies and the dormant flag. An unknown expression counts as a change.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from meshnet.core.kernel.netfilter import nft
from meshnet.core.kernel.process.tasks import run_all
from meshnet.core.model.errors import RulesError
from meshnet.core.model.names import admitted_family
from meshnet.core.model.nft import NftTable
from meshnet.core.model.text import printable
from meshnet.core.model.value import replace, value
from meshnet.core.render.rewrite import SetIndex, normalise_nft_rule
from meshnet.core.rules.nftables.parse import ListedTable, RuleLocations, parse_tables

UNREADABLE = "nft cannot list this table"


@value
class ObservedTable:
    """A table and its packet counts, keyed by (chain, rule text). Identical rules in a chain share one count."""

    table: NftTable
    packets: Mapping[tuple[str, str], int]


def list_tables(names: Iterable[str]) -> Iterator[ListedTable]:
    """Yield the named inet tables of the current namespace.

    An unreadable table is yielded as an empty placeholder, which can only be replaced or deleted as a whole.
    """
    names = tuple(names)
    for name, text in zip(names, run_all(nft.begin_list, names), strict=True):
        yield parse_listing(name, text)


def describe_unlisted(listings: Iterable[ListedTable]) -> list[str]:
    """Return a message for each table that is only a placeholder."""
    tables = (listing.table for listing in listings)
    return [f"table inet {printable(table.name)}: {UNREADABLE}" for table in tables if UNREADABLE in table.extras]


def parse_listing(name: str, text: str) -> ListedTable:
    """Parse the named table from ``nft list`` output. On failure, return an empty table marked as unreadable."""
    try:
        tables = parse_tables(text)
    except RulesError:
        tables = ()
    for listing in tables:
        if listing.family == "inet" and listing.table.name == name:
            return listing
    placeholder = NftTable(name, sets=(), chains=(), extras=(UNREADABLE,))
    return ListedTable("inet", placeholder, RuleLocations({}, {}))


def normalise_table(listing: ListedTable) -> ObservedTable:
    """Rewrite a table's rules in the syntax that meshnet generates, and collect their packet counts.

    nft's output varies between versions, so rules must be normalised before they are compared with a plan.
    """
    # The proxy fills its sets, so their members are no part of a plan.
    planned_sets = (
        replace(nft_set, ranges=()) if admitted_family(nft_set.name) else nft_set for nft_set in listing.table.sets
    )
    table = replace(listing.table, sets=tuple(planned_sets))
    sets = SetIndex({nft_set.name: nft_set for nft_set in table.sets})
    packets: dict[tuple[str, str], int] = {}
    chains = []
    for chain in table.chains:
        rules = tuple(normalise_nft_rule(text, sets) for text in chain.rules)
        for normalised, text in zip(rules, chain.rules, strict=True):
            packets[chain.name, normalised] = packets.get((chain.name, normalised), 0) + parse_packet_count(text)
        chains.append(replace(chain, rules=rules))
    chains.sort(key=lambda chain: chain.name)
    return ObservedTable(replace(table, chains=tuple(chains)), packets)


def parse_packet_count(text: str) -> int:
    """Return the packet count in a rule listed by nft, or 0 if the rule has no counter."""
    count = text.partition("counter packets ")[2].partition(" ")[0]
    return int(count) if count.isdigit() else 0
