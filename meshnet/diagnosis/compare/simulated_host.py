"""The host on which ``compare`` runs two rule sets: its addresses, and each side's policy routing.

``--outcomes`` follows the client's first two packets of new connections, and pings, while the proxy listens. Of the
loopback addresses, it tries only 127.0.0.1 and ::1. It assumes the following:

- A script's ``ip rule`` and ``ip route`` commands apply, except for the main table. Without any, TPROXY's marks are
  routed to the host.
- Without ``--address``, the host has one address, preferably in a private network that the rules exempt.
- If the rules test a mark that they never set, it is the proxy's, and both sides must exempt it.
- If only one side has IPv6 rules, only IPv4 is compared, unless both are specs.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from meshnet.core.model.cidr import Family, format_address, parse_cidr
from meshnet.core.model.marks import FULL_MASK, Mark
from meshnet.core.model.observed.network import IpSet, NetworkConfig
from meshnet.core.model.routing import LOCAL_TABLE, MAIN_TABLE
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.addresses import Address
from meshnet.core.rules.extensions.connmark import SetConnectionMark
from meshnet.core.rules.extensions.ipset import InSet
from meshnet.core.rules.extensions.mark import SetMark
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.extensions.verdicts import Accept, Return
from meshnet.core.rules.fields import MaskedValues
from meshnet.core.rules.ruleset import Rule, RuleSet
from meshnet.core.rules.walk import final_target
from meshnet.diagnosis.conversations.capture_rules import of_kind
from meshnet.diagnosis.packet import DEFAULT_POD, Packet, address_to_int
from meshnet.diagnosis.pod import (
    PodSettings,
    bare_network,
    parse_interface_address,
    simulated_network,
    tproxy_marks,
    with_local_delivery,
)
from meshnet.diagnosis.script_routes import ScriptRoutes
from meshnet.diagnosis.subject import LoadedRules
from meshnet.simulate.search.same_connections import Scope
from meshnet.simulate.search.same_packets import Side
from meshnet.simulate.search.space import MatchedValues

LAN_CIDRS = {4: ("192.168.0.0/16", "10.0.0.0/8", "172.16.0.0/12"), 6: ("fd00::/8", "fc00::/8")}
MAX_GUESSED_ADDRESSES = 3


def sides_for_packets(
    sources: Sequence[LoadedRules], family: Family, settings: PodSettings
) -> tuple[list[Side], list[str]]:
    """Return both sides in the same pod, and a note for each file whose TPROXY marks need more routes than that has."""
    sides = []
    notes = []
    for source in sources:
        rules = source.ruleset(family)
        model = _model(source, sources)
        network = simulated_network(model, Packet(), settings)
        if source.program is None and settings.policy_route and (marks := _unrouted_marks(rules, network)):
            network = with_local_delivery(network, family, marks)
            notes.append(f"{source.name}: {_describe_routes(marks, family)}; --outcomes ignores differences in marks")
        sides.append(Side(rules, replace(network, sets=source.sets or network.sets), model.proxies))
    return sides, notes


def sides_for_outcomes(
    sources: Sequence[LoadedRules], family: Family, settings: PodSettings, sender_marks: tuple[int, ...]
) -> tuple[list[Side], list[str]]:
    """Return each side with its own policy routing, and what was assumed about that."""
    sides = []
    assumptions = []
    for source in sources:
        network = replace(bare_network(settings, route_localnet=True), sets=source.sets)
        if settings.policy_route:
            network, assumption = _with_routing(network, source, family, sender_marks)
            assumptions += [assumption] if assumption else []
        sides.append(Side(source.ruleset(family), network, _model(source, sources).proxies))
    return sides, assumptions


def outcome_scope(sources: Sequence[LoadedRules], family: Family, settings: PodSettings) -> Scope:
    addresses = stated_addresses(settings, family) or (address_to_int(DEFAULT_POD[family]),)
    marks = tuple(dict.fromkeys(mark for source in sources for mark in _sender_marks(source, family)))
    return Scope(addresses, marks, compares_source_nat=all(source.program is None for source in sources))


def _model(source: LoadedRules, sources: Sequence[LoadedRules]) -> LoadedRules:
    """Return what defines a side's routes and proxy ports.

    A file has neither, so it gets those of the spec that it is compared with. For two files, their rules are combined.
    """
    combined = LoadedRules("", tuple(rules for loaded in sources for rules in loaded.rules))
    return next((loaded for loaded in (source, *sources) if loaded.spec), combined)


def stated_addresses(settings: PodSettings, family: Family) -> tuple[int, ...]:
    addresses = map(parse_interface_address, settings.addresses)
    return tuple(address.number for _, address in addresses if address.family == family)


def guess_addresses(sources: Sequence[LoadedRules], family: Family) -> list[str]:
    """Return an address in each private network that the rules exempt. That is often how a script spares its host."""
    guesses = []
    for source in sources:
        values = _matched_values(filter(_is_exemption, source.ruleset(family).rules()), family, source.sets)
        ranges = [(first, last) for range_set in values.range_sets("destination") for first, last in range_set.ranges]
        for lan in map(parse_cidr, LAN_CIDRS[family]):
            # A single address is no network, and one that starts at 0 stands for any address.
            starts = [first for first, last in ranges if 0 < first < last and first <= lan.last and last >= lan.network]
            if starts:
                guesses.append(format_address(family, max(starts[0], lan.network) + 1))
    return list(dict.fromkeys(guesses))[:MAX_GUESSED_ADDRESSES]


def _matched_values(rules: Iterable[Rule], family: Family, sets: tuple[IpSet, ...] = ()) -> MatchedValues:
    values = MatchedValues((), NetworkConfig((), sets=sets), family)
    for rule in rules:
        values.add_rule(rule)
    return values


def _is_exemption(rule: Rule) -> bool:
    is_negated = any(isinstance(match, Address | InSet) and match.negated for match in rule.matches)
    return is_negated != isinstance(final_target(rule), Accept | Return)


def _with_routing(
    bare: NetworkConfig, source: LoadedRules, family: Family, sender_marks: tuple[int, ...]
) -> tuple[NetworkConfig, str]:
    """Add a side's policy rules and its routes outside the main table, and say what was assumed."""
    if source.program is not None or source.network is not None:
        network = simulated_network(source, Packet(), PodSettings())
        routes = (route for route in network.routes if route.table not in (MAIN_TABLE, LOCAL_TABLE))
        return replace(bare, policy_rules=network.policy_rules, routes=(*bare.routes, *routes)), ""
    script = ScriptRoutes(source.ip_calls)
    if script.has_policy_routing and not script.unreadable_line:
        network = replace(bare, policy_rules=tuple(script.policy_rules), routes=(*bare.routes, *script.routes))
        return network, f"the ip commands in {source.name} are all of its policy routing"
    marks = list(dict.fromkeys(_routed_marks(source.ruleset(family), sender_marks)))
    if script.unreadable_line:
        cause = f"meshnet can't follow the ip command in {source.name}:{script.unreadable_line}"
    elif marks:
        cause = f"{source.name} has no routes"
    else:
        return bare, ""
    return with_local_delivery(bare, family, marks), f"{cause}; {_describe_routes(marks, family)}"


def _describe_routes(marks: list[Mark], family: Family) -> str:
    if not marks:
        return "assuming it has no effect"
    listed = " or ".join(f"{mark.number:#x}" for mark in dict.fromkeys(marks))
    return f"assuming an IPv{family} rule that routes mark {listed} to this host"


def _unrouted_marks(rules: RuleSet, network: NetworkConfig) -> list[Mark]:
    fwmarks = [rule.mark for rule in network.policy_rules if rule.family == rules.family and rule.mark]
    return [mark for mark in _routed_marks(rules, ()) if not any(fwmark.matches(mark.number) for fwmark in fwmarks)]


def _routed_marks(rules: RuleSet, sender_marks: tuple[int, ...]) -> Iterator[Mark]:
    """Yield the marks that TPROXY needs routed to this host: its own, or else those that other rules set for it."""
    marks = tproxy_marks(rules)
    for rule in rules.rules():
        if any(isinstance(part, Tproxy) and not part.mask for part in rule.target.parts()):
            tested = _tested_marks([rule], rules.family)
            marks += [mark for mark in tested if mark.number not in sender_marks] or _written_marks(rules)
    for mark in marks:
        if mark.number:  # a mask that would catch the proxy's own packets can't be what the rules are written for
            yield Mark(mark.number, FULL_MASK) if any(map(mark.matches, sender_marks)) else mark


def _written_marks(rules: RuleSet) -> list[Mark]:
    parts = [part for rule in rules.rules() for part in rule.target.parts()]
    setters = [part for part in parts if isinstance(part, SetMark | SetConnectionMark)]
    return [*tproxy_marks(rules), *(Mark(part.number, part.mask | part.number) for part in setters)]


def _tested_marks(rules: Iterable[Rule], family: Family) -> list[Mark]:
    masked = of_kind(_matched_values(rules, family).by_field.get("mark", ()), MaskedValues)
    return [Mark(number, masked_set.mask | number) for masked_set in masked for number in masked_set.numbers if number]


def _sender_marks(source: LoadedRules, family: Family) -> list[int]:
    """Return the marks that rules look for but never set, such as the one by which a proxy exempts its own traffic."""
    rules = source.ruleset(family)
    internal = {mark.number for mark in _written_marks(rules)}
    if source.program is not None:
        internal |= {rule.mark.number for rule in source.program.policy_rules if rule.mark}
    return [mark.number for mark in _tested_marks(rules.rules(), family) if mark.number not in internal]
