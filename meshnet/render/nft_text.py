"""A table of nftables as the text that ``nft -f`` carries out in one transaction."""

from __future__ import annotations

from meshnet.model.names import NFT_TABLE_COMMENT
from meshnet.model.ranges import format_range
from meshnet.model.value import replace

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from meshnet.model.nft import NftSet, NftTable

ELEMENTS_PER_LINE = 8
"""Elements of a set on one line."""


def render_transaction(wanted: Iterable[NftTable], there: Iterable[NftTable] = ()) -> str:
    """Define the tables ``wanted``, some of which are ``there``: all at one instant, or none.

    Of a table that is there the base chains stay, with other rules. A new base chain is a hook of its own beside the
    old one; a packet between the two, when the kernel goes over from one generation of rules to the next, saw an
    empty new chain first and an emptied old one then: one of some 10,000 connections slipped by. Sets stay for the same
    reason, with other elements: a new one is empty for a moment after the rules that look into it are in force. So
    those that aren't there yet need a transaction of their own before this one (``render_missing_sets``).

    The only names in the text are those of ``wanted`` and those that meshnet could have given. A table with any others
    is strange, and is replaced as a whole.
    """
    tables = tuple(wanted)
    held = {table.name: table for table in there}
    lines: list[str] = []
    for table in tables:
        old = held.get(table.name)
        # nft 1.0.6 knows no ``destroy``, so a table is added, which does nothing when it is there, and then deleted.
        anew = [f"add table inet {table.name}", f"delete table inet {table.name}"]
        lines += anew if old is None or old.has_foreign_content else _emptied(old, table)
    return "\n".join([*lines, *(format_table(table) for table in tables), ""])


def render_missing_sets(wanted: Iterable[NftTable], there: Iterable[NftTable]) -> str:
    """Return a transaction that adds to the tables that are there the sets that they will need; empty if none."""
    held = {table.name: table for table in there if not table.has_foreign_content}
    lines: list[str] = []
    for table in wanted:
        if table.name in held:
            names = {item.name for item in held[table.name].sets}
            if new := tuple(item for item in table.sets if item.name not in names):
                lines += [format_table(replace(table, sets=new, chains=())), ""]
    return "\n".join(lines)


def _emptied(old: NftTable, new: NftTable) -> list[str]:
    """A table without rules and elements, with only those base chains and sets that the new one has too."""
    types = {item.name: item.type for item in new.sets}
    heads = {chain.name: chain.head for chain in new.chains}
    chains = [chain.name for chain in old.chains if not chain.head or heads.get(chain.name) != chain.head]
    return [
        f"flush table inet {new.name}",
        *(f"delete chain inet {new.name} {name}" for name in chains),
        *(
            f"{'flush' if types.get(item.name) == item.type else 'delete'} set inet {new.name} {item.name}"
            for item in old.sets
        ),
    ]


def format_table(table: NftTable) -> str:
    return "\n".join(_lines(table))


def set_differences(wanted: NftSet | None, there: NftSet | None) -> list[str]:
    """How two sets of one name differ, as lines for a person: what is missing, what is too much."""
    if wanted is None or there is None:
        sign, item = ("+", wanted) if wanted else ("-", there)
        assert item is not None
        return [f"{sign} set {item.name} {{ {_few(item)} }}"]
    new, old = ({format_range(item.type, *pair) for pair in item.ranges} for item in (wanted, there))
    name = wanted.name
    return [
        *([f"- set {name} type {there.type}", f"+ set {name} type {wanted.type}"] if wanted.type != there.type else []),
        *(f"- set {name} {{ {item} }}" for item in sorted(old - new)),
        *(f"+ set {name} {{ {item} }}" for item in sorted(new - old)),
    ]


def _few(item: NftSet) -> str:
    """The values of a set; of a long one the first, and how many more there are."""
    shown = [format_range(item.type, *pair) for pair in item.ranges[:ELEMENTS_PER_LINE]]
    more = len(item.ranges) - len(shown)
    return ", ".join([*shown, *([f"and {more} more"] if more else [])])


def _lines(table: NftTable) -> Iterator[str]:
    yield f"table inet {table.name} {{"
    yield f'\tcomment "{NFT_TABLE_COMMENT}"'
    for item in table.sets:
        yield f"\tset {item.name} {{"
        yield f"\t\ttype {item.type}" + ("" if item.type == "ifname" else "; flags interval")
        words = [format_range(item.type, first, last) for first, last in item.ranges]
        rows = [
            ", ".join(words[place : place + ELEMENTS_PER_LINE]) for place in range(0, len(words), ELEMENTS_PER_LINE)
        ]
        if rows:
            yield "\t\telements = {"
            yield ",\n".join(f"\t\t\t{row}" for row in rows)
            yield "\t\t}"
        yield "\t}"
    # A rule may jump to a chain that stands further down: nft adds all chains before the first rule.
    for chain in table.chains:
        yield f"\tchain {chain.name} {{"
        yield from (f"\t\t{line}" for line in (chain.head, *chain.rules) if line)
        yield "\t}"
    yield "}"
