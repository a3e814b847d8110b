"""Read the parts of a namespace that decide what is intercepted, in every table and backend, whoever wrote them.

A pod's firewall and source NAT are its own business, so they are left out.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial

from meshnet.core.kernel.netfilter.ipset_members import read_ipsets
from meshnet.core.kernel.netlink import flow_routes, rtnetlink
from meshnet.core.kernel.netlink.rtnetlink import InterfaceAddress, RoutingState
from meshnet.core.model.cidr import Family
from meshnet.core.model.hooks import BUILT_IN_CHAINS, BaseChain
from meshnet.core.model.names import ISTIO_PREFIX, ISTIO_TABLES
from meshnet.core.model.observed.network import IpSet
from meshnet.core.model.plan import Plan, RoutingEntry
from meshnet.core.model.routing import PolicyRule, Route
from meshnet.core.model.value import replace
from meshnet.core.reconciler.session import Session
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.extensions.reject import Reject
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.extensions.unknown import UnknownTarget
from meshnet.core.rules.extensions.verdicts import Accept, Drop, Jump, Return
from meshnet.core.rules.match import Target
from meshnet.core.rules.ruleset import Chain, Rule, RuleSet, Table
from meshnet.core.rules.unread import UnreadTarget
from meshnet.core.rules.walk import ChainWalker, jump_targets, targets
from meshnet.diagnosis.observe.active_rules import NFT_FAMILY, ActiveRules, read_active_rules
from meshnet.diagnosis.subject import revise_rules
from meshnet.judge.untouched import other_routing

FAMILIES: tuple[Family, ...] = (4, 6)
REFUSING_ROUTES = ("blackhole", "unreachable", "prohibit")


class Writer(Enum):
    """Who wrote the rules that lead to a pod's proxy. It is MESHNET if there are none."""

    MESHNET = auto()
    ISTIO = auto()
    OTHER = auto()


@dataclass(frozen=True, slots=True)
class Pod:
    """``own_rules`` are those with an id, and ``all_rules`` adds the others that can steer a packet.

    ``listed_rules`` has every rule, in its real position. ``other_routing`` is what other programs add to ``routing``.
    """

    own_rules: dict[Family, RuleSet]
    all_rules: dict[Family, RuleSet]
    listed_rules: dict[Family, RuleSet]
    routing: dict[Family, RoutingState]
    own_routing: tuple[RoutingEntry, ...]
    other_routing: tuple[RoutingEntry, ...]
    addresses: tuple[InterfaceAddress, ...]
    sets: tuple[IpSet, ...]
    table_ages: dict[tuple[Family, str], int]
    """The handle of each table that nf_tables holds. A newer table has a higher one."""

    @property
    def writer(self) -> Writer:
        if any(rule_set.tables for rule_set in self.own_rules.values()):
            return Writer.MESHNET
        tables = [table for rule_set in self.all_rules.values() for table in rule_set.tables]
        if any(is_istios(table.name, chain.name) for table in tables for chain in table.chains):
            return Writer.ISTIO
        rules = (rule for rule_set in self.all_rules.values() for rule in rule_set.rules())
        has_redirect = any(_redirects(target) for rule in rules for target in targets(rule))
        return Writer.OTHER if has_redirect else Writer.MESHNET


def read_pod(session: Session) -> Pod:
    """Read the session's namespace. Rules that can't be read become placeholders, which leave a packet undecided."""
    installed = session.kernel.last_installed
    active = read_active_rules(session.namespace)
    listed = {rule_set.family: _as_meant(rule_set, installed) for rule_set in active.rules}
    routing = {family: rtnetlink.read_routing(family) for family in FAMILIES}
    other_entries = (entry for state in routing.values() for entry in other_routing(state, installed))
    return Pod(
        own_rules={family: _steering_part(_own_part(rule_set)) for family, rule_set in listed.items()},
        all_rules={family: _steering_part(rule_set) for family, rule_set in listed.items()},
        listed_rules=listed,
        routing=routing,
        own_routing=installed.routing,
        other_routing=tuple(filter(_can_steer, other_entries)),
        addresses=tuple(address for family in FAMILIES for address in rtnetlink.addresses(family)),
        sets=read_ipsets(),
        table_ages=dict(_table_ages(active)),
    )


def _can_steer(entry: RoutingEntry) -> bool:
    """Return whether another program's entry counts. A route that only refuses packets is part of the firewall."""
    if isinstance(entry, Route):
        return entry.kind not in REFUSING_ROUTES
    return not _is_for_one_probe(entry)


def _is_for_one_probe(entry: RoutingEntry) -> bool:
    """Return whether ``verify`` added this policy rule for a probe. A run that was killed leaves dozens."""
    if not isinstance(entry, PolicyRule) or entry.protocol != flow_routes.PROTOCOL:
        return False
    is_between_two_addresses = all(end is not None and end.is_single for end in (entry.source, entry.destination))
    return entry.table in flow_routes.TABLES and is_between_two_addresses


def is_istios(table: str, chain: str) -> bool:
    return chain.startswith(ISTIO_PREFIX) or table.removeprefix("inet ") in ISTIO_TABLES


def _table_ages(active: ActiveRules) -> Iterator[tuple[tuple[Family, str], int]]:
    for table in active.dumps.nft_tables:
        for family in FAMILIES:
            if table.family not in ("inet", NFT_FAMILY[family]):
                continue
            yield (family, f"{table.family} {table.name}"), table.handle
            for name in (table.name, f"nft {table.name}"):
                if table.family != "inet" and active.variant(family, name) == "nft":
                    yield (family, name), table.handle


def _as_meant(rule_set: RuleSet, installed: Plan) -> RuleSet:
    """Take the ids from rules in other programs' tables, and hide a difference between Istio's backends."""
    own_names = {f"inet {table.name}" for table in installed.nft}
    tables: list[Table] = []
    for table in rule_set.tables:
        part = RuleSet(rule_set.family, (table,))
        kind, _, name = table.name.rpartition(" ")
        if name in ISTIO_TABLES:
            part = revise_rules(part, _with_iptables_tproxy)
        if table.name not in own_names and (kind == "inet" or name not in BUILT_IN_CHAINS):
            part = revise_rules(part, lambda rule: replace(rule, comment=""))
        tables += part.tables
    return replace(rule_set, tables=tuple(tables))


def _with_iptables_tproxy(rule: Rule) -> Rule:
    """Without a proxy socket, only iptables drops the packet."""
    if isinstance(rule.target, Tproxy):
        return replace(rule, target=replace(rule.target, continue_if_no_socket=False))
    return rule


def keep_rules(rule_set: RuleSet, is_kept: Callable[[Rule], object]) -> RuleSet:
    def strip(chain: Chain) -> Chain:
        return replace(chain, rules=tuple(filter(is_kept, chain.rules)))

    tables = (replace(table, chains=tuple(map(strip, table.chains))) for table in rule_set.tables)
    return replace(rule_set, tables=tuple(tables))


def _own_part(rule_set: RuleSet) -> RuleSet:
    return keep_rules(rule_set, lambda rule: rule.id)


def _steering_part(rule_set: RuleSet) -> RuleSet:
    """Return meshnet's rules, the others that steer a packet, and those that decide whether it gets to any of them."""
    rule_set = keep_rules(rule_set, lambda rule: rule.id or not all(map(_is_own_business, targets(rule))))
    tables = map(_steering_chains, rule_set.tables)
    return replace(rule_set, tables=tuple(table for table in tables if table.chains))


def _steering_chains(table: Table) -> Table:
    """Cut off each base chain after its last rule that steers, and drop the chains that are then out of reach."""
    leading = {is_early: _chains_leading_to(table, partial(_steers, is_early=is_early)) for is_early in (False, True)}
    chains = []
    for chain in table.chains:
        if base := table.base_chain_info(chain):
            is_early = _can_divert(base)
            rules = list(chain.rules)
            while rules and not _steers(rules[-1], is_early) and leading[is_early].isdisjoint(jump_targets(rules[-1])):
                rules.pop()
            if rules:
                chains.append(replace(chain, policy="ACCEPT", rules=tuple(rules)))
    return replace(table, chains=tuple(ChainWalker(table).from_chains(chains)))


def _chains_leading_to(table: Table, is_wanted: Callable[[Rule], bool]) -> set[str]:
    callers: dict[str, set[str]] = {}
    for chain in table.chains:
        for name in (name for rule in chain.rules for name in jump_targets(rule)):
            callers.setdefault(name, set()).add(chain.name)
    names = {chain.name for chain in table.chains if any(map(is_wanted, chain.rules))}
    pending = list(names)
    while pending:
        new_names = callers.get(pending.pop(), set()) - names
        names |= new_names
        pending += new_names
    return names


def _can_divert(base: BaseChain) -> bool:
    """Return whether a chain runs before the packet's route is final. Elsewhere, an unknown rule is a firewall's."""
    if base.hook == "OUTPUT":
        return base.kind != "filter" or base.stage != "after_nat"
    return base.hook == "PREROUTING"


def _steers(rule: Rule, is_early: bool) -> bool:
    """Return whether a rule is meshnet's, or changes a packet's destination, mark or tracking."""
    harmless = (Accept, Return, Jump) if is_early else (Accept, Return, Jump, UnknownTarget, UnreadTarget)
    is_harmless = all(isinstance(target, harmless) or _is_own_business(target) for target in targets(rule))
    return bool(rule.id) or not is_harmless


def _is_own_business(target: Target) -> bool:
    is_source_nat = isinstance(target, Translate) and target.changes_source
    return target.is_passive or is_source_nat or isinstance(target, Drop | Reject)


def _redirects(target: Target) -> bool:
    return isinstance(target, Tproxy) or (isinstance(target, Translate) and target.kind == "REDIRECT")
