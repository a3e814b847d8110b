"""Compare where a pod's connections go with where other rules would send them, and name the rule that is to blame."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import count, islice
from typing import NamedTuple

from meshnet.core.model.cidr import LOOPBACK, format_address
from meshnet.core.model.observed.network import NetworkConfig
from meshnet.core.model.plan import RoutingEntry
from meshnet.core.model.routing import LOCAL_TABLE, PolicyRule, Route
from meshnet.core.model.spec import Spec
from meshnet.core.model.text import MAX_DISPLAY_LENGTH, printable
from meshnet.core.model.value import replace
from meshnet.core.reconciler.unreadable import UnknownStateError
from meshnet.core.rules.ruleset import RuleSet, Table
from meshnet.core.rules.trace import Hop
from meshnet.core.rules.walk import jump_targets
from meshnet.diagnosis.pod import PodSettings, bare_network, with_loopback_addresses
from meshnet.diagnosis.subject import LoadedRules
from meshnet.judge.pod_rules import Pod, is_istios, keep_rules
from meshnet.simulate.search.diversion import Diversion, Undecided, find_diversion
from meshnet.simulate.search.same_packets import Side

MAX_SUSPECTS = 50
"""Each takes a simulation, and a pod can write any number of rules."""


class Mismatch(NamedTuple):
    """What happens to a packet against the spec, and another program's rule that causes it. Either may be empty."""

    packet: str = ""
    culprit: str = ""


def compare_connections(
    pod: Pod,
    spec: Spec,
    rules: RuleSet,
    routing: Sequence[RoutingEntry],
    *,
    is_own_part: bool = False,
    tries_own_pod: bool = True,
) -> Mismatch:
    """Compare the whole pod with these rules and routes, in their family. Raises UnknownStateError.

    If they are the pod's own part, some other rule is certainly to blame for a difference.
    """
    proxies = LoadedRules("", (), spec).proxies
    expected = Side(_prepare(pod, rules), _network(pod, spec, routing), proxies)
    all_routing = (*pod.own_routing, *pod.other_routing)
    actual = Side(_prepare(pod, pod.all_rules[rules.family]), _network(pod, spec, all_routing))
    try:
        diversion = find_diversion(spec, expected, actual, tries_own_pod=tries_own_pod)
    except Undecided as doubt:
        raise UnknownStateError(printable(str(doubt), MAX_DISPLAY_LENGTH)) from None
    if diversion is None:
        return Mismatch()
    suspects = list(islice(_suspects(pod, actual, diversion), MAX_SUSPECTS))
    culprit = next((name for name, without_it in suspects if diversion.is_cured_by(without_it)), "")
    if is_own_part and suspects and not culprit:  # several rules have the same effect
        culprit, _ = suspects[0]
    packet = printable(f"this packet {diversion.symptom}: {diversion.flow}", MAX_DISPLAY_LENGTH)
    return Mismatch(packet, printable(culprit, MAX_DISPLAY_LENGTH))


def _suspects(pod: Pod, actual: Side, diversion: Diversion) -> Iterator[tuple[str, Side]]:
    """Yield the name of each rule of another program that the packet may meet, and the pod without that rule."""
    family = actual.rules.family
    has_own_rules = bool(pod.own_rules[family].tables)
    hops = [hop for hop in reversed(diversion.hops) if hop.rule and not hop.rule.id]
    for hop in sorted(hops, key=lambda hop: bool(hop.rule and jump_targets(hop.rule))):  # a jump says the least
        assert hop.rule is not None
        chains = (hop.chain, *jump_targets(hop.rule))
        if has_own_rules or not any(is_istios(hop.table, chain) for chain in chains):
            rules = keep_rules(actual.rules, lambda rule, text=hop.rule.text: rule.text != text)  # type: ignore[misc]
            yield _describe_rule(pod.listed_rules[family], hop), replace(actual, rules=rules)
    network = actual.network
    for entry in pod.other_routing:
        if entry.family == family:
            policy_rules = tuple(rule for rule in network.policy_rules if rule != entry)
            routes = tuple(route for route in network.routes if route != entry)
            without_it = replace(network, policy_rules=policy_rules, routes=routes)
            yield f"ip -{family} {entry.ip_object} {entry}", replace(actual, network=without_it)


def _describe_rule(listed: RuleSet, hop: Hop) -> str:
    """Return a line such as ``nat OUTPUT:2  -p tcp -j RETURN``, with the rule's position among all that it has."""
    table = listed.table(hop.table)
    chain = table.chain(hop.chain) if table else None
    assert chain is not None and hop.rule is not None
    number = [rule.text for rule in chain.rules].index(hop.rule.text) + 1
    return f"{hop.table} {hop.chain}:{number}  {hop.rule.display_text}"


def _prepare(pod: Pod, rule_set: RuleSet) -> RuleSet:
    """Order the chains of equal priority, and drop the rules against the port clash, which intercept nothing.

    The kernel runs the chain first that was attached last. Only nf_tables shows how old a table is, so beside
    iptables-legacy, another program's table counts as the newer one.
    """
    rule_set = keep_rules(rule_set, lambda rule: not rule.id.is_clash)
    ages = {table.name: pod.table_ages.get((rule_set.family, table.name)) for table in rule_set.tables}
    has_all_ages = None not in ages.values()

    def newest_first(table: Table) -> tuple[bool, int]:
        is_own = any(rule.id or is_istios(table.name, chain.name) for chain in table.chains for rule in chain.rules)
        return is_own and not has_all_ages, -(ages[table.name] or 0)

    ranks = count()
    tables = []
    for table in sorted(rule_set.tables, key=newest_first):
        chains = []
        for chain in reversed(table.chains):
            base = table.base_chain_info(chain)
            chains.append(replace(chain, base=replace(base, rank=next(ranks))) if base else chain)
        tables.append(replace(table, chains=tuple(chains)))
    return replace(rule_set, tables=tuple(tables))


def _network(pod: Pod, spec: Spec, routing: Sequence[RoutingEntry]) -> NetworkConfig:
    """Return a typical pod's network with this pod's addresses. A route that it lacks now may come at any time."""
    addresses = tuple(
        f"{address.link}={format_address(address.family, address.number)}/{address.prefix}"
        for address in pod.addresses
        if address.is_reachable
    )
    network = bare_network(PodSettings(addresses))
    network = with_loopback_addresses(network, [spec.passthrough.ipv6])
    return replace(
        network,
        routes=(*network.routes, *_virtual_addresses(pod), *(entry for entry in routing if isinstance(entry, Route))),
        policy_rules=tuple(entry for entry in routing if isinstance(entry, PolicyRule)),
        sets=pod.sets,
    )


def _virtual_addresses(pod: Pod) -> Iterator[Route]:
    """Yield the routes of the addresses that the pod serves on ``lo``, as behind a load balancer."""
    for family, state in pod.routing.items():
        for route in state.routes:
            is_on_lo = route.table == LOCAL_TABLE and route.kind == "local" and route.device == "lo"
            if is_on_lo and not LOOPBACK[family].contains(family, route.destination.network):
                yield route
