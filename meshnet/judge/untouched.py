"""Recognise a pod that has exactly its spec's rules and no others. CHECK loads this, so its imports must stay light."""

from __future__ import annotations

from meshnet.core.kernel.netfilter import nft_table
from meshnet.core.kernel.netlink.rtnetlink import RoutingState, read_routing
from meshnet.core.model.hooks import BUILT_IN_CHAINS
from meshnet.core.model.plan import Plan, RoutingEntry
from meshnet.core.model.routing import DEFAULT_TABLE, LOCAL_TABLE, MAIN_TABLE, PolicyRule
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import replace
from meshnet.core.reconciler.read_record import RecordError, read_record
from meshnet.core.reconciler.session import Session

DEFAULT_POLICY_RULES = {0: LOCAL_TABLE, 32766: MAIN_TABLE, 32767: DEFAULT_TABLE}
"""The table of each of the kernel's own policy rules, by priority."""


def is_untouched(session: Session, spec: Spec) -> bool:
    """Return whether ``judge`` would say that the pod follows, and nothing else. Raises UnknownStateError."""
    if session.changes(spec).differences:
        return False
    installed = session.kernel.last_installed
    try:
        read_record(installed)
    except RecordError:
        return False
    return not has_other_rules(session, installed)


def has_other_rules(session: Session, installed: Plan) -> bool:
    """Return whether another program may have a rule or policy rule outside of meshnet's chains."""
    if session.may_have_other_iptables_rules:
        return True
    own_tables = {table.name for table in installed.nft}
    for is_inet, table, chain in nft_table.base_chains():
        is_expected = table in own_tables if is_inet else chain in BUILT_IN_CHAINS.get(table, ())
        if not is_expected:
            return True
    return any(other_routing(read_routing(family), installed) for family in session.facts.families)


def other_routing(routing: RoutingState, installed: Plan) -> list[RoutingEntry]:
    """Return other programs' policy rules, and their routes in the tables that only a policy rule leads to."""
    rules = [rule for rule in routing.rules if not is_default_rule(rule)]
    tables = {rule.table for rule in rules}.difference(DEFAULT_POLICY_RULES.values())
    routes = [route for route in routing.routes if route.table in tables]
    entries: list[RoutingEntry] = [*rules, *routes]
    return [entry for entry in entries if entry not in installed.routing]


def is_default_rule(rule: PolicyRule) -> bool:
    table = DEFAULT_POLICY_RULES.get(rule.priority, -1)
    return replace(rule, message=b"") == PolicyRule(rule.family, None, table, rule.priority, rule.protocol)
