"""Turn a live nftables table into rules, checking nft's text against what the kernel says about the table.

Live rules are read as text, not with ``nft -j``. People paste text, so one parser serves both, and rules are shown as
users know them. ``nft list ruleset FAMILY`` needs no table name on the command line. Tables, base chains and rule
counts come from netlink, and a listing that contradicts them counts as unread.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import islice

from meshnet.core.kernel.netfilter.nft_outline import ChainOutline, TableOutline
from meshnet.core.kernel.netfilter.nft_raw_sets import RawSet
from meshnet.core.kernel.netlink.interfaces import Interface
from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import RulesError
from meshnet.core.model.hooks import BaseChain
from meshnet.core.model.text import printable
from meshnet.core.model.value import replace, value
from meshnet.core.rules.extensions.verdicts import Accept, Drop
from meshnet.core.rules.match import Match, PacketTest, Simulator
from meshnet.core.rules.nftables.nft_ruleset import CHAIN_TYPES, to_rule_sets
from meshnet.core.rules.nftables.parse import ListedTable, parse_tables
from meshnet.core.rules.ruleset import Chain, Rule, RuleSet, Table
from meshnet.core.rules.unread import Unread, UnreadTarget, unread_rule
from meshnet.simulate.chains import validate_rules

IP_FAMILIES: dict[str, tuple[Family, ...]] = {"ip": (4,), "ip6": (6,), "arp": (4,)}
OUTSIDE_IP = 1 << 33
"""An offset that puts a link-layer chain before or after all chains of an IP hook."""

STRING_OR_REMARK = re.compile(r'("[^"\n]*"|# (?:handle|count) \d+$)|#', re.MULTILINE)
OTHER_REMARK = re.compile(r"#(?! (?:handle|count) \d+$)", re.MULTILINE)
STRING_OR_SET = re.compile(r'"[^"\n]*"|(\{[^{}\n]*\})')
LINK_LAYER_FIELD = re.compile(r"\b([io]if|ct\b|fib\b|mark\b)")


@value
class OnInterfaces(Match):
    field: str
    names: tuple[str, ...]

    def build_test(self, simulator: Simulator) -> PacketTest:
        return simulator.custom_test(
            (self.field, *self.names), test=lambda packet: getattr(packet, self.field) in self.names
        )


def with_true_elements(text: str, raw: RawSet) -> str:
    """Return ``nft -a list ruleset`` with the elements of one set replaced."""
    header = re.escape(f"table {raw.family} {raw.table} {{ # handle ")
    table = re.search(rf"(?ms)^{header}.*?^\}}$", text)
    if table is None:
        return text
    if raw.position is None:
        declaration = re.compile(
            rf"(?m)^\t(?:set|map) \S+ \{{ # handle {raw.handle}\n[^{{}}]*elements = (\{{[^{{}}]*\}})"
        )
        match = declaration.search(text, *table.span())
    else:
        rule = re.compile(rf"(?m)^\t\t.* # handle {raw.handle}$").search(text, *table.span())
        parts = STRING_OR_SET.finditer(text, *rule.span()) if rule else ()
        match = next(islice((part for part in parts if part[1]), raw.position, None), None)
    if match is None:
        return text
    return f"{text[: match.start(1)]}{{ {', '.join(raw.elements)} }}{text[match.end(1) :]}"


def find_listing(outline: TableOutline, text: str) -> ListedTable:
    """Parse one table of ``nft -a list ruleset``. Raises RulesError if it is missing or contradicts the outline."""
    header = re.escape(f"table {outline.family} {outline.name} {{ # handle {outline.handle}")
    _, *bodies = re.split(rf"(?m)^{header}\b.*", text)
    body, end, _ = bodies[0].partition("\n}\n") if len(bodies) == 1 else ("", "", "")
    if not end:
        raise RulesError("nft cannot list this table")
    if OTHER_REMARK.search(body):
        # Some versions print an iptables extension as a remark, which would hide the rest of its rule.
        body = STRING_OR_REMARK.sub(lambda match: match[1] or "xt ", body)
    listings = parse_tables(f"table {outline.family} live {{{body}{end}", "line")
    counts = {chain.name: len(chain.rules) for chain in listings[0].table.chains if chain.base_declaration}
    if len(listings) != 1 or counts != {chain.name: chain.rule_count for chain in outline.base_chains}:
        raise RulesError("nft's listing differs from the chains in the kernel")
    return replace(listings[0], table=replace(listings[0].table, name=outline.name))


def listed_rules(outline: TableOutline, listing: ListedTable, interfaces: Sequence[Interface]) -> list[RuleSet]:
    """Return the table's rules for each IP family. Raises RulesError if they can't be simulated."""
    link_layer = {chain.name: chain for chain in outline.base_chains if _is_link_layer(outline, chain)}
    detached = (
        replace(chain, base_declaration="") if chain.name in link_layer else chain for chain in listing.table.chains
    )
    family = {"arp": "ip", "bridge": "inet", "netdev": "inet"}.get(outline.family, outline.family)
    listing = replace(listing, family=family, table=replace(listing.table, chains=tuple(detached)))
    rule_sets = []
    for rule_set in to_rule_sets([listing], "active rules"):
        validate_rules(rule_set)
        chains = tuple(
            _link_layer_chain(outline, link_layer[chain.name], chain.rules, interfaces)
            if chain.name in link_layer
            else chain
            for chain in rule_set.tables[0].chains
        )
        table = replace(rule_set.tables[0], name=f"{outline.family} {outline.name}", chains=chains)
        rule_sets.append(RuleSet(rule_set.family, (table,)))
    return rule_sets


def unread_rules(outline: TableOutline, unread: Unread, interfaces: Sequence[Interface]) -> Iterator[RuleSet]:
    """Yield placeholders that leave a packet undecided when it reaches one of the table's hooks."""
    rules = (unread_rule(unread),)
    chains = tuple(
        _link_layer_chain(outline, chain, rules, interfaces)
        if _is_link_layer(outline, chain)
        else Chain(chain.name, "ACCEPT", rules, BaseChain(CHAIN_TYPES[chain.kind], chain.hook, chain.priority))
        for chain in outline.base_chains
        if chain.rule_count or not chain.accepts
    )
    for family in IP_FAMILIES.get(outline.family, (4, 6)):
        yield RuleSet(family, (Table(f"{outline.family} {outline.name}", chains),))


def _is_link_layer(table: TableOutline, chain: ChainOutline) -> bool:
    return table.family in ("arp", "bridge", "netdev") or chain.hook == "INGRESS"


def _link_layer_chain(
    table: TableOutline, chain: ChainOutline, rules: Sequence[Rule], interfaces: Sequence[Interface]
) -> Chain:
    """Attach a chain that sees frames to the nearest IP hook.

    On the packet's own interface, accept and drop are simulated. Any other rule that may match leaves it undecided.
    """
    is_incoming = chain.hook in ("INGRESS", "PREROUTING", "INPUT")
    names = _affected_interfaces(table, chain, interfaces)
    is_exact = names == set(chain.devices)
    guard = OnInterfaces("in_interface" if is_incoming else "out_interface", tuple(sorted(names)))
    unread = Unread(
        f"table {table.family} {printable(table.name)} acts on link-layer frames, which meshnet cannot simulate",
        f"read it with `nft list ruleset {table.family}`",
    )
    policy = () if chain.accepts else (Rule((), Drop(), text="policy drop"),)
    guarded = []
    for rule in (*rules, *policy):
        if rule.target.is_passive or (isinstance(rule.target, Accept) and not is_exact):
            rule = replace(rule, matches=(replace(guard, names=()),))  # keeps the numbers of later rules
        elif not (isinstance(rule.target, UnreadTarget) or (is_exact and isinstance(rule.target, Accept | Drop))):
            has_same_fields = is_exact or not LINK_LAYER_FIELD.search(rule.text)
            rule = replace(rule, matches=rule.matches if has_same_fields else (), target=UnreadTarget(unread))
        guarded.append(replace(rule, matches=(guard, *rule.matches)))
    hook, offset = ("PREROUTING", -OUTSIDE_IP) if is_incoming else ("POSTROUTING", OUTSIDE_IP)
    return Chain(chain.name, "ACCEPT", tuple(guarded), BaseChain("filter", hook, chain.priority + offset))


def _affected_interfaces(table: TableOutline, chain: ChainOutline, interfaces: Sequence[Interface]) -> set[str]:
    """Return the interfaces whose frames the chain sees, including those that are stacked on them."""
    if table.family == "arp":
        return {link.name for link in interfaces} - {"lo"}
    names = {link.name for link in interfaces if link.kind == table.family == "bridge"} | set(chain.devices)
    while True:
        above = {link.master for link in interfaces if link.name in names and link.master}
        above |= {link.name for link in interfaces if link.parent in names}
        if above <= names:
            return names
        names |= above
