"""Convert nftables tables to one rule set per IP family, for the simulator.

A rule that can match only one family is left out of the other family's rule set. Rules are therefore numbered per
family, as they are with iptables.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import RulesError
from meshnet.core.model.hooks import BUILT_IN_CHAINS, BaseChain, Kind
from meshnet.core.model.nft import NftChain
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.unknown import OnBridge, UnknownTarget
from meshnet.core.rules.extensions.verdicts import Accept
from meshnet.core.rules.nftables.hooks import DEVICE_HOOKS, PRIORITIES, UNKNOWN_DEVICE
from meshnet.core.rules.nftables.lookups import NamedSets
from meshnet.core.rules.nftables.parse import ListedTable, parse_tables
from meshnet.core.rules.nftables.statements import parse_for_family
from meshnet.core.rules.parsing import UnknownSyntax, parse_number
from meshnet.core.rules.ruleset import Chain, Rule, RuleSet, Table
from meshnet.core.rules.unread import Unread, UnreadTarget, unread_rule

FAMILIES: dict[str, tuple[Family, ...]] = {
    "inet": (4, 6),
    "ip": (4,),
    "ip6": (6,),
    "arp": (),
    "netdev": (4, 6),
    "bridge": (4, 6),
}
HOOKS = ("prerouting", "input", "forward", "output", "postrouting")
CHAIN_TYPES: dict[str, Kind] = {"filter": "filter", "route": "route", "nat": "nat"}
CHAIN_HEADER = re.compile(
    r"type (?P<type>\w+) hook (?P<hook>\w+)(?: devices?(?P<devices>[^;]+?))? "
    r"priority (?P<priority>-?\w+)(?: ?(?P<sign>[+-]) ?(?P<offset>\d{1,10}))?;"
)


def parse_nftables(text: str, name: str = "rules") -> tuple[RuleSet, ...]:
    """Parse nft syntax into one rule set per IP family. ``name`` identifies the input in error messages.

    Raises RulesError if a table is malformed.
    """
    return to_rule_sets(parse_tables(text, name), name)


def rule_numbers(listing: ListedTable, family: Family) -> dict[tuple[str, str, int], int]:
    """Return each rule's 1-based position in its chain, counting only the rules that apply to ``family``.

    The keys are ``(table, chain, rule handle)``, such as ``("inet meshnet", "nat_out", 12)``.
    """
    return {
        (table.name, chain.name, rule.handle): number
        for table_family, table in _split_by_family(listing)
        if table_family == family
        for chain in table.chains
        for number, rule in enumerate(chain.rules, 1)
    }


def to_rule_sets(tables: Iterable[ListedTable], name: str) -> tuple[RuleSet, ...]:
    """Convert tables to one rule set per IP family. ``name`` identifies the input in error messages.

    Raises RulesError, listing each table with an invalid base chain.
    """
    tables_by_family: dict[Family, list[Table]] = {}
    problems: list[str] = []
    for listing in tables:
        try:
            for family, table in _split_by_family(listing):
                tables_by_family.setdefault(family, []).append(table)
        except UnknownSyntax as error:
            problems.append(f"{name}: table {listing.family} {listing.table.name}: {error}")
    if problems:
        raise RulesError(problems, hint="use the unmodified output of 'nft list ruleset'")
    return tuple(RuleSet(family, tuple(family_tables)) for family, family_tables in sorted(tables_by_family.items()))


def _split_by_family(listing: ListedTable) -> Iterator[tuple[Family, Table]]:
    """Yield ``(family, table)`` for each IP family the table covers, keeping only that family's rules."""
    table = listing.table
    is_dormant = any(extra.startswith("flags ") and "dormant" in extra for extra in table.extras)
    built_in = BUILT_IN_CHAINS.get(table.name, ()) if listing.family in ("ip", "ip6") else ()
    is_translated = any(chain.name in built_in for chain in table.chains)
    sets = NamedSets(listing)
    lines, handles = listing.locations.lines, listing.locations.handles
    for family in FAMILIES[listing.family]:
        chains = []
        active_chains = () if is_dormant else table.chains
        for chain in active_chains:
            base, policy = _parse_header(chain)
            rules = [
                parse_for_family(
                    text, sets, family, lines.get((chain.name, index), 0), handles.get((chain.name, index), 0)
                )
                for index, text in enumerate(chain.rules)
            ]
            if is_translated:
                rules = [rule and _without_mistranslations(rule, sets, family) for rule in rules]
            parsed = Chain(chain.name.strip('"'), policy, tuple(filter(None, rules)), base)
            chains.append(_on_unknown_devices(parsed, base) if base and base.devices == (UNKNOWN_DEVICE,) else parsed)
        if listing.family == "bridge":
            chains = list(_bridge_placeholders(chains))
        yield family, Table(f"{listing.family} {table.name}", tuple(chains))


def _on_unknown_devices(chain: Chain, base: BaseChain) -> Chain:
    """Attach a chain to every interface, and make the packets that it would affect undecided."""
    unread = Unread(f"nft -j doesn't show the devices of chain {chain.name}", "use the output of nft list ruleset")
    rules = [
        rule
        if (rule.target.is_passive or rule.target == Accept()) and not any(match.has_effect for match in rule.matches)
        else replace(rule, target=UnreadTarget(unread))
        for rule in chain.rules
    ]
    if chain.policy != "ACCEPT":
        rules.append(replace(unread_rule(unread), text="policy drop"))
    return Chain(chain.name, "ACCEPT", tuple(rules), replace(base, devices=("+",)))


def _without_mistranslations(rule: Rule, sets: NamedSets, family: Family) -> Rule | None:
    """Treat as hidden what nft lists inexactly in a table of iptables-nft.

    It shows ``! --ctstate ESTABLISHED,DNAT`` as ``ct status dnat``, and leaves out one of CONNMARK's masks.
    """
    if "ct " not in rule.text or "counter packets" not in rule.text:
        return rule
    text = re.sub(r"ct status (?:!= )?[sd]nat\b", "xt match conntrack", rule.text)
    text = re.sub(r"(?:meta mark set ct|ct mark set) mark and \w+", "xt target CONNMARK", text)
    parsed = parse_for_family(text, sets, family, rule.line, rule.handle)
    return parsed and replace(parsed, text=rule.text)


def _bridge_placeholders(chains: Iterable[Chain]) -> Iterator[Chain]:
    for chain in chains:
        has_effect = any(not rule.target.is_passive and rule.target != Accept() for rule in chain.rules)
        if chain.base is None or (chain.policy == "ACCEPT" and not has_effect):
            continue
        match = OnBridge(
            chain.base.hook not in ("OUTPUT", "POSTROUTING"), chain.base.hook not in ("PREROUTING", "INPUT")
        )
        hook, priority = DEVICE_HOOKS["egress" if match.outgoing else "ingress"]
        base = BaseChain("filter", "FORWARD" if chain.base.hook == "FORWARD" else hook, priority // 2)
        yield Chain(chain.name, "ACCEPT", (Rule((match,), UnknownTarget(("bridge",)), text="(bridge rules)"),), base)


def _parse_header(chain: NftChain) -> tuple[BaseChain | None, str]:
    """Parse a base chain's ``type … hook …`` line into ``(BaseChain, policy)``. Other chains give ``(None, "")``.

    Raises UnknownSyntax if the chain type or hook is invalid.
    """
    if not chain.base_declaration:
        return None, ""
    declaration = " ".join(chain.base_declaration.split())
    match = CHAIN_HEADER.search(declaration)
    if match is None or match["type"] not in CHAIN_TYPES or match["hook"] not in (*HOOKS, *DEVICE_HOOKS):
        raise UnknownSyntax(f"cannot simulate chain {chain.name}: unsupported type or hook ({chain.base_declaration})")
    devices = tuple(re.findall(r'[^\s=,{}"]+', (match["devices"] or "").replace("*", "+")))
    if match["hook"] in DEVICE_HOOKS and not devices:
        return None, ""  # its interfaces are gone
    hook, priority = DEVICE_HOOKS.get(match["hook"], (match["hook"].upper(), 0))
    priority += _parse_priority(match["priority"], chain)
    if match["sign"]:  # as in "priority mangle + 1"
        priority += int(match["sign"] + match["offset"])
    *_, policy = "accept", *re.findall(r"policy (\w+);", declaration)
    return BaseChain(CHAIN_TYPES[match["type"]], hook, priority, devices=devices), policy.upper()


def _parse_priority(text: str, chain: NftChain) -> int:
    if text in PRIORITIES:
        return PRIORITIES[text]
    try:
        return -parse_number(text[1:]) if text.startswith("-") else parse_number(text)
    except UnknownSyntax:
        raise UnknownSyntax(f"unknown priority {text} in chain {chain.name}") from None
