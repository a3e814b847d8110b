"""Read all rules of a namespace for the simulator: both iptables variants, and every nftables table.

Nothing here is used to change a namespace, so reading a table never makes meshnet its owner.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from meshnet.core.kernel import debug
from meshnet.core.kernel.netfilter import detect, nft, nft_outline, nft_raw_sets
from meshnet.core.kernel.netfilter.detect import FamilyState, VariantState
from meshnet.core.kernel.netfilter.nft_outline import TableOutline
from meshnet.core.kernel.netfilter.tracing import TABLE_NAME as TRACE_TABLE
from meshnet.core.kernel.netfilter.tracing import TRACE_PRIORITY
from meshnet.core.kernel.netfilter.xtables import is_hidden, tool_name
from meshnet.core.kernel.netlink.interfaces import Interface, read_interfaces
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import MissingToolError, RulesError, ToolError
from meshnet.core.model.hooks import BUILT_IN_CHAINS, built_in_chain
from meshnet.core.model.names import COMMENT_PREFIX, ISTIO_TABLES
from meshnet.core.model.text import MAX_DISPLAY_LENGTH, printable
from meshnet.core.model.value import replace
from meshnet.core.rules.iptables.parse import parse_iptables
from meshnet.core.rules.nftables.nft_ruleset import rule_numbers
from meshnet.core.rules.nftables.parse import ListedTable
from meshnet.core.rules.ruleset import RuleSet, Table, merge_by_family
from meshnet.core.rules.unread import Unread, unread_table
from meshnet.diagnosis.observe.nft_tables import find_listing, listed_rules, unread_rules, with_true_elements
from meshnet.diagnosis.observe.own_rules import with_own_rules
from meshnet.simulate.chains import validate_rules

NFT_FAMILY = {4: "ip", 6: "ip6"}


@dataclass(frozen=True, slots=True)
class RuleDumps:
    """What the tools and the kernel said, unparsed. ``nft_problem`` is why tables are missing from ``nft_text``."""

    iptables: tuple[FamilyState, ...] = ()
    nft_text: str = ""
    nft_tables: tuple[TableOutline, ...] = ()
    nft_problem: str = ""
    interfaces: tuple[Interface, ...] = ()


@dataclass(frozen=True, slots=True)
class ActiveRules:
    """The active rules of a namespace.

    ``rules``: the rule sets to simulate, one per family. They have placeholders for what is ``unread``.
    ``notes``: messages about rules that could not be read.
    ``order_warnings``: a message for each family that has rules in both iptables variants.
    ``interception_counts``: the number of iptables rules or nftables tables that intercept, by family and backend.
    It is None if some rules of that backend could not be read.
    ``tables``: the tables that were read with nft.
    ``has_legacy_rules``: whether iptables-legacy has any rules.
    ``foreign_tables``: always empty, because other programs' tables are in ``rules``.
    """

    rules: tuple[RuleSet, ...]
    notes: tuple[str, ...]
    order_warnings: tuple[str, ...]
    interception_counts: Mapping[Family, Mapping[str, int | None]]
    tables: tuple[ListedTable, ...]
    has_legacy_rules: bool
    foreign_tables: tuple[str, ...] = ()
    unread: tuple[Unread, ...] = ()
    dumps: RuleDumps = field(default_factory=RuleDumps)
    variants: Mapping[tuple[Family, str], str] = field(default_factory=dict)

    def variant(self, family: Family, table: str) -> str:
        """Return "nft" or "legacy" for an iptables table, and "" for any other."""
        return self.variants.get((family, table), "")

    def rule_numbers(self, family: Family) -> dict[tuple[str, str, int], int]:
        """Map each nftables rule's (table, chain, handle) to its position in the chain."""
        return {
            (f"{listing.family} {listing.table.name}", chain, handle): number
            for listing in self.tables
            if listing.family in ("inet", NFT_FAMILY[family])
            for (_, chain, handle), number in rule_numbers(listing, family).items()
        }


def read_active_rules(namespace: Namespace) -> ActiveRules:
    return parse_rule_dumps(read_rule_dumps(namespace))


def read_rule_dumps(namespace: Namespace) -> RuleDumps:
    """Run the tools in a namespace. Raises PermissionMissing without CAP_NET_ADMIN."""
    text = problem = ""
    outlines: list[TableOutline] = []
    with namespace.entered():
        states = detect.inspect_iptables(while_waiting=lambda: outlines.extend(nft_outline.read_outlines()))
        for family in sorted({table.family for table in outlines if _needs_nft(table, states)}):
            try:
                text += nft.list_family(family)
            except (MissingToolError, ToolError) as error:
                problem = error.message
        if text:
            with debug.suppress(OSError, ToolError):  # a table may vanish meanwhile
                for raw_set in nft_raw_sets.read_raw_sets():
                    text = with_true_elements(text, raw_set)
        return RuleDumps(states, text, tuple(outlines), problem, read_interfaces())


def parse_rule_dumps(dumps: RuleDumps) -> ActiveRules:
    outlines = [table for table in dumps.nft_tables if _needs_nft(table, dumps.iptables)]
    listings, nft_rules, unread = _parse_nftables(outlines, dumps)
    mesh_table_count = None if unread else sum(map(_is_mesh_table, outlines))
    rules = []
    warnings = []
    variants: dict[tuple[Family, str], str] = {}
    counts: dict[Family, dict[str, int | None]] = {}
    for state in dumps.iptables:
        family = state.family
        covered = {table.name for table in outlines if table.family == NFT_FAMILY[family]}
        tables = []
        for dump in state.variants:
            covered_by_nft = covered if dump.variant == "nft" else set()
            if covered_by_nft & BUILT_IN_CHAINS.keys():
                nft_rules = [with_own_rules(listed, dump.text, family) for listed in nft_rules]
            for table in _parse_iptables(dump, family, covered_by_nft, unread):
                tables.append((dump.variant, table))
        named = list(_with_distinct_names(tables))
        variants |= {(family, table.name): variant for variant, table in named}
        rules.append(RuleSet(family, tuple(table for _, table in named)))
        if sum("-A " in dump.text for dump in state.variants) > 1:
            warnings.append(f"both iptables-nft and iptables-legacy have active IPv{family} rules")
        counts[family] = {f"iptables-{dump.variant}": _count_interceptions(dump, covered) for dump in state.variants}
        counts[family]["nftables"] = mesh_table_count
    return ActiveRules(
        merge_by_family((*rules, *nft_rules)),
        tuple(entry.what for entry in unread),
        tuple(warnings),
        counts,
        tuple(listings),
        any(dump.variant == "legacy" and "-A " in dump.text for state in dumps.iptables for dump in state.variants),
        unread=tuple(unread),
        dumps=dumps,
        variants=variants,
    )


def _is_mesh_table(table: TableOutline) -> bool:
    return table.family == "inet" and (table.comment.startswith(COMMENT_PREFIX) or table.name in ISTIO_TABLES)


def _needs_nft(table: TableOutline, states: Sequence[FamilyState]) -> bool:
    """Return whether iptables-nft-save leaves the table out, or misrepresents it."""
    dumps = (dump for state in states if NFT_FAMILY[state.family] == table.family for dump in state.variants)
    text = next((dump.text for dump in dumps if dump.variant == "nft"), "")
    if table.name not in BUILT_IN_CHAINS or not text or is_hidden(table.name, text) or table.dormant:
        return True
    for chain in table.base_chains:
        usual = built_in_chain(table.name, chain.name)
        if usual is None or (usual.kind, usual.hook) != (chain.kind, chain.hook):
            return True
        if usual.priority != chain.priority and table.name != "security":  # whose priority differs by variant
            return True
    return False


def _is_trace_table(listing: ListedTable) -> bool:
    """Return whether this is the table of a running or killed ``meshnet trace``."""
    return listing.table.name == TRACE_TABLE and all(
        f"priority {TRACE_PRIORITY}; policy accept" in chain.base_declaration and rule.endswith("nftrace set 1")
        for chain in listing.table.chains
        for rule in chain.rules
    )


def _parse_nftables(
    outlines: Sequence[TableOutline], dumps: RuleDumps
) -> tuple[list[ListedTable], list[RuleSet], list[Unread]]:
    listings = []
    rules = []
    unread = []
    for outline in outlines:
        if outline.dormant or not outline.base_chains:
            continue
        try:
            listing = find_listing(outline, dumps.nft_text)
            if not _is_trace_table(listing):
                rules += listed_rules(outline, listing, dumps.interfaces)
                listings.append(listing)
        except RulesError as error:
            reason = printable(dumps.nft_problem or error.message, MAX_DISPLAY_LENGTH)
            remedy = f"install a current nft, and check the output of `nft list ruleset {outline.family}`"
            unread.append(Unread(f"table {outline.family} {printable(outline.name)}: {reason}", remedy))
            rules += unread_rules(outline, unread[-1], dumps.interfaces)
    return listings, rules, unread


def _parse_iptables(dump: VariantState, family: Family, covered: set[str], unread: list[Unread]) -> list[Table]:
    """Return one variant's tables, except those ``covered`` by nft's listing. Add a failure to ``unread``."""
    problem = dump.problem if dump.installed or dump.has_unreadable_tables else ""
    if problem and covered:
        return []
    if not problem:
        try:
            rule_set = parse_iptables(dump.text, family, f"IPv{family} rules", is_live=True)
            tables = [table for table in rule_set.tables if table.name not in covered]
            validate_rules(RuleSet(family, tuple(tables)))
            return tables
        except RulesError as error:
            problem = printable(error.message, MAX_DISPLAY_LENGTH)
    remedy = f"make `{tool_name(family, dump.variant, 'save')}` work in the namespace"
    unread.append(Unread(f"cannot read the IPv{family} rules of iptables-{dump.variant}: {problem}", remedy))
    return [unread_table("raw", unread[-1])]  # every packet starts in the raw table


def _with_distinct_names(tables: Sequence[tuple[str, Table]]) -> Iterator[tuple[str, Table]]:
    """Yield (variant, table). If both variants use a table, the second gets a name such as "legacy nat"."""

    def is_used(table: Table) -> bool:
        return any(chain.rules or chain.policy == "DROP" for chain in table.chains)

    names = set()
    for variant, table in sorted(tables, key=lambda pair: not is_used(pair[1])):
        if table.name not in names:
            names.add(table.name)
            yield variant, table
        elif is_used(table):
            chains = tuple(replace(chain, base=table.base_chain_info(chain)) for chain in table.chains)
            yield variant, replace(table, name=f"{variant} {table.name}", chains=chains)


def _count_interceptions(dump: VariantState, covered: set[str]) -> int | None:
    """Count meshnet's rules, or else any redirect rules. Return None if some rules could not be read.

    The ``covered`` tables are read with nft instead, such as a ``table ip nat`` from nftables.conf.
    """
    if dump.has_unreadable_tables or (dump.installed and dump.problem):
        return 0 if covered and dump.variant == "nft" else None
    if any(is_hidden(table, dump.text) for table in BUILT_IN_CHAINS.keys() - covered):
        return None
    return dump.managed_rules or sum(dump.text.count(f" -j {target}") for target in ("REDIRECT", "TPROXY"))
