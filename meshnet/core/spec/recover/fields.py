"""Read each field of a spec from the rules that it compiles to. The patterns cover the rule ids of both profiles."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import filterfalse, islice

from meshnet.core.model import names
from meshnet.core.model.cidr import LOCALHOST, LOOPBACK, Family
from meshnet.core.model.errors import UsageError
from meshnet.core.model.observed.network import NetworkConfig
from meshnet.core.model.ports import PortRange
from meshnet.core.model.ranges import Ranges, merge_ranges, subtract_ranges
from meshnet.core.model.routing import PolicyRule, Route, is_early_demux_marker
from meshnet.core.model.spec import (
    ALL,
    Dns,
    Enrol,
    Groups,
    IdRange,
    Inbound,
    InterfaceNetwork,
    Interfaces,
    Marks,
    Nftables,
    Outbound,
    Passthrough,
    Routing,
    Sidecar,
    Spec,
    Transports,
    UserExclusion,
)
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.addresses import Address
from meshnet.core.rules.extensions.connmark import HasConnectionMark, SetConnectionMark
from meshnet.core.rules.extensions.mark import HasMark, SetMark
from meshnet.core.rules.extensions.protocol import Protocol
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.ruleset import RuleSet
from meshnet.core.spec.load import validate
from meshnet.core.spec.recover import istio_ids
from meshnet.core.spec.recover.selection import PodRule, Selection, unique

MAX_IDS = 10_000
"""A pod can write a rule for billions of groups, and a spec lists each."""

ISTIO_RULES = ("nat.out.redirect", "nat.in.redirect", "nat.out.enter")
HOST_RULES = ("*.rule:*", "*:cgroup-*", "*.in.capture.enter", "*.return-path.*", "*.backend.*", "*.reply-link.*")
CHAIN_WITH_NAME = re.compile(r"(?:out|in)1_([a-z0-9_-]+)$")


def recover_spec(rule_sets: Sequence[RuleSet], network: NetworkConfig) -> Spec | None:
    """Return the spec of a pod's rules, or None if neither meshnet nor istio-iptables wrote any.

    Raises UsageError for the rules of a host, and a MeshnetError if the rules add up to no valid spec.
    """
    rules = Selection(_identify(rule_sets), {ipset.name: ipset for ipset in network.sets})
    if not rules:
        return None
    if rules.select(*HOST_RULES):
        raise UsageError("they do more than a sidecar's rules")
    is_istio = bool(rules.select(*ISTIO_RULES))
    routing: list[PolicyRule | Route] = [*network.policy_rules, *network.routes]
    routing = [entry for entry in routing if entry.protocol == names.ROUTE_PROTOCOL]
    sidecar = _sidecar(rules)
    table = next((entry.table for entry in routing if not is_early_demux_marker(entry)), names.ROUTE_TABLE)
    spec = Spec(
        name=_name(rules),
        profile="istio" if is_istio else "meshnet",
        families=_families(rules, routing),
        sidecar=sidecar,
        inbound=_inbound(rules, is_istio, routing),
        outbound=_with_captures(_outbound(rules, sidecar), rules),
        dns=_dns(rules),
        interfaces=_interfaces(rules, is_istio),
        passthrough=_passthrough(rules),
        marks=_marks(rules),
        routing=Routing(table),
        drop_invalid=bool(rules.select("*.in.guard.invalid", "*.in.invalid*")),
        enrol=_enrol(rules),
        nftables=_nftables(rules),
    )
    if spec.inbound.udp_active and not sidecar.has_identity:
        spec = replace(spec, sidecar=Sidecar())  # such a spec must name its sidecar, even if no rule does
    return validate(spec)


def _enrol(rules: Selection) -> Enrol:
    """Only inbound TPROXY and sealed captures have rules for older connections. Other rules fit either value."""
    has_sealed_captures = rules.select("*.out.capture.enter") and rules.select("*.seal.*")
    would_exempt = rules.select("*.in.tproxy.capture") or has_sealed_captures
    if would_exempt and not rules.select("*.mid-stream"):
        return "any-segment"
    return "new-connections"


def _identify(rule_sets: Iterable[RuleSet]) -> tuple[PodRule, ...]:
    """Return meshnet's rules, or else Istio's."""
    entries = [entry for rule_set in rule_sets for entry in _with_ids(rule_set)]
    own = [entry for entry in entries if entry.rule.id]
    if not own and any(entry.id in ISTIO_RULES for entry in entries):
        # Istio's inet tables serve both families, but name the addresses only of those that the pod has.
        families = {entry.family for entry in entries if _names_address(entry)} or {4}
        return tuple(entry for entry in entries if entry.family in families or not entry.table.startswith("inet "))
    return tuple(own)


def _with_ids(rule_set: RuleSet) -> Iterator[PodRule]:
    for table in rule_set.tables:
        for chain in table.chains:
            previous = ""
            for index, rule in enumerate(chain.rules):
                rule_id = rule.id or istio_ids.identify(
                    table.name, chain.name, rule, is_first=index == 0, previous=previous
                )
                previous = rule_id
                if rule_id:
                    yield PodRule(rule_set.family, table.name, chain.name, rule_id, rule, bool(chain.policy))


def _names_address(entry: PodRule) -> bool:
    return any(isinstance(match, Address) for match in entry.rule.matches)


def _name(rules: Selection) -> str:
    """Return the spec's name as far as it matters, which is for the names of some chains."""
    for entry in rules.rules:
        if match := CHAIN_WITH_NAME.search(entry.chain.lower()):
            return match[1].replace("_", "-").strip("-")
    return Spec().name


def _families(rules: Selection, routing: Iterable[PolicyRule | Route]) -> tuple[Family, ...]:
    # meshnet's inet table serves both families, so only the rules in its base chains tell which of them were meant.
    families = {entry.family for entry in rules.rules if entry.is_hooked or not _is_in_own_inet_table(entry)}
    families |= {entry.family for entry in routing if not is_early_demux_marker(entry)}
    return tuple(sorted(families))


def _is_in_own_inet_table(entry: PodRule) -> bool:
    return bool(entry.rule.id) and entry.table.startswith("inet ")


def _nftables(rules: Selection) -> Nftables:
    first = rules.rules[0]
    if _is_in_own_inet_table(first):
        return Nftables(first.table.removeprefix("inet "))
    return Nftables()


def _sidecar(rules: Selection) -> Sidecar:
    exemptions = rules.select("nat.out.sidecar.*", "*.own-pod.*", "*[.-][ug]id-*", "*.sidecar-[ug]ids")
    marks = rules.select(
        "nat.out.sidecar.mark", "*.own-pod.mark", "raw.out.*.mark", "*.udp.*-mark", "*.sidecar-mark"
    ).parts(HasMark)
    mark = next((match.numbers[0] for match in marks), None)
    return Sidecar(_ids(exemptions.owners("uid")), _ids(exemptions.owners("gid")), mark)


def _inbound(rules: Selection, is_istio: bool, routing: Iterable[PolicyRule | Route]) -> Inbound:
    is_tproxy = bool(rules.select("mangle.in.tproxy*", "mangle.in.udp.*", "mangle.in.source.*", "mangle.in.enter"))
    capture = rules.select("*.in.capture", "*.in.established", "*.in.tproxy.capture", "*.in.redirect.capture")
    is_active = bool(capture or rules.select("*.in.enter", "*.in.tproxy.[elrm]*", "*.in.redirect.enter"))
    listeners = rules.select("*.in.redirect*", "*.in.tproxy*", "*.in.clash.open", "*.own-pod.rest-*").listeners()
    validation = rules.select("nat.out.validation.*")
    keeps_source = bool(rules.select("*.original-source.*", "mangle.out.udp.*"))
    inbound = Inbound(
        mode="tproxy" if is_tproxy else "redirect",
        port=next(iter(listeners + validation.listeners()), Inbound().port),
        ports=(capture.ports() or ALL) if is_active else (),
        exclude_ports=rules.select("*.in.exclude.ports", "*.in.exclude.[0-9]*", "*.in.udp.ports").ports(),
        exclude_sources=rules.select("*.in.exclude.sources", "*.in.udp.sources").matched_cidrs(),
        tunnel_port=_first_port(rules.select("*.in.exclude.tunnel", "nat.in.tunnel").ports()),
        original_source=is_tproxy if is_istio else keeps_source,
        own_pod=is_istio or bool(rules.select("*.own-pod.*")),
        validation_port=_first_port(validation.ports()),
        refuse_closed_ports=bool(rules.select("*.closed-port.*")),
    )
    if inbound.ports != ALL and _connects_to_loopback(inbound, rules, routing):
        inbound = replace(inbound, connect_to="loopback")
    return _with_udp(inbound, rules)


def _connects_to_loopback(inbound: Inbound, rules: Selection, routing: Iterable[PolicyRule | Route]) -> bool:
    if not inbound.may_have_localhost_endpoints:
        return bool(rules.select("*.guard.*-localhost"))
    # Istio's proxy gets those guards in any case, but then its policy rules name ports.
    policy_rules = (entry for entry in routing if isinstance(entry, PolicyRule))
    return any(rule.source == LOOPBACK[4] and not (rule.ports or rule.source_ports) for rule in policy_rules)


def _with_udp(inbound: Inbound, rules: Selection) -> Inbound:
    capture = rules.select("*.in.udp.capture*")
    listeners = capture.listeners()
    if not listeners and rules.select("*.in.udp.*"):  # the port is lost with its rule, and any other shows the loss
        listeners = (PortRange(inbound.port.first, inbound.port.first),)
    if not listeners:
        return inbound
    return replace(
        inbound, udp_port=PortRange(listeners[0].first, listeners[-1].last), udp_ports=capture.ports() or ALL
    )


def _outbound(rules: Selection, sidecar: Sidecar) -> Outbound:
    capture = rules.select("nat.out.capture.*", "nat.out.loopback.capture*", "nat.guest.capture.*")
    loopback_ports = rules.select("nat.out.loopback.ports*")
    redirects = rules.select("nat.out.redirect", "nat.*.capture.*", "nat.out.loopback.*")
    udp_listeners = redirects.select("*-udp").listeners() or rules.select("raw.out.udp.answer").ports("source")
    tcp_listeners = redirects.select("*.redirect", "*.all", "*.cidrs", "*.ports", "*.capture").listeners()
    has_lost_capture = not (capture or loopback_ports) and bool(rules.select("nat.out.loopback.direct"))
    exclusions = rules.select("nat.out.exclude.*", "*.guest.exclude.*", "mangle.self.exclude.*", "nat.out.group.*")
    excluded_groups = _ids(exclusions.owners("gid"))
    excluded_cidrs = exclusions.select("*.cidr*").matched_cidrs()
    loopback_cidrs = rules.select("nat.out.loopback", "nat.out.loopback.application").cidrs()
    if not rules.rules[0].rule.id:  # in Istio's own rules, these exemptions look like exclusions
        excluded_groups = tuple(gid for gid in excluded_groups if gid not in sidecar.gids)
        loopback_cidrs = tuple(filter(LOOPBACK[4].covers, excluded_cidrs))[:1]
        excluded_cidrs = tuple(cidr for cidr in excluded_cidrs if cidr not in (*loopback_cidrs, LOCALHOST[6]))
    is_active = bool(redirects or rules.select("nat.out.sidecar.*", "*.out.otherwise.*"))
    return Outbound(
        mode="redirect" if is_active else "none",
        port=_first_port(tcp_listeners) or names.OUTBOUND_PORT,
        udp_port=_first_port(udp_listeners),
        cidrs=ALL if has_lost_capture or capture.select("*.all*") else capture.select("*.cidr*").matched_cidrs(),
        exclude_cidrs=excluded_cidrs,
        ports=capture.ports(),
        exclude_ports=exclusions.select("*.ports*", "*.tcp-*", "*.udp-*").ports(),
        groups=_intercepted_groups(rules),
        exclude_groups=excluded_groups,
        exclude_users=tuple(
            _user_exclusions(rules.select("nat.out.exclude.users-*") or rules.select("*.self.exclude.users-*"))
        ),
        loopback_cidr=next((cidr for cidr in loopback_cidrs if cidr.family == 4), LOCALHOST[4]),
        loopback_ports=loopback_ports.ports(),
        otherwise="reject" if rules.select("*.out.otherwise.*", "filter.out.reject.*") else "direct",
    )


def _with_captures(outbound: Outbound, rules: Selection) -> Outbound:
    """Add the settings of a spec with TPROXY or ``users``, whose rules are named after its fields."""
    listed = rules.select("*.out.outbound-*")
    delivery = rules.select("*.in.gateway.deliver-*")
    if not rules.select("*.out.capture.enter") and not listed and not delivery:
        return outbound
    capture = listed.select("*-cidrs", "*-ports", "*-loopbackPorts")
    cidrs = capture.select("*-cidrs")
    senders = capture or rules.select("nat.out.dns-capture")
    ports = delivery or capture
    port = _first_port(ports.over("tcp").listeners()) or outbound.port
    udp_port = _first_port(ports.over("udp").listeners())
    if udp_port is None and capture.over("udp"):
        udp_port = port
    return replace(
        outbound,
        mode="tproxy" if delivery else "redirect",
        port=port,
        udp_port=udp_port,
        cidrs=ALL if cidrs and not cidrs.cidrs() else cidrs.matched_cidrs(),
        ports=capture.select("*-ports").ports(),
        loopback_ports=capture.select("*-loopbackPorts").ports(),
        users=tuple(IdRange(first, last) for first, last in senders.owners("uid")) or ALL,
        groups=_ids(senders.owners("gid")) or ALL,
    )


def _intercepted_groups(rules: Selection) -> Groups:
    others = rules.select("*.out.groups.others")
    if not others:
        return ALL
    if gaps := rules.select("*.out.groups.between").owners("gid"):
        return _ids(subtract_ranges(merge_ranges(others.owners("gid")), merge_ranges(gaps)))
    return _ids(others.owners("gid"))


def _user_exclusions(rules: Selection) -> Iterator[UserExclusion]:
    for name in unique(entry.id.removesuffix("-tcp").removesuffix("-udp") for entry in rules.rules):
        exclusion = rules.select(name, f"{name}-???")
        protocols = {match.name for match in exclusion.parts(Protocol)}
        transport: Transports = "all"
        if len(protocols) == 1:
            transport = "tcp" if "tcp" in protocols else "udp"
        uids = tuple(IdRange(first, last) for first, last in exclusion.owners("uid"))
        yield UserExclusion(uids, exclusion.ports() or ALL, transport)


def _dns(rules: Selection) -> Dns:
    queries = rules.select("nat.*.dns.udp", "nat.*.dns.tcp", "raw.out.dns.query*", "nat.*.dns-capture")
    if not queries:
        return Dns()
    resolvers = queries.cidrs()
    if not all(cidr.is_single for cidr in resolvers):  # all resolvers, in the ranges around the exclusions
        resolvers = ()
    port = _first_port(queries.listeners()) or names.DNS_PROXY_PORT
    return Dns("resolvers" if resolvers else "all", port, resolvers)


def _interfaces(rules: Selection, is_istio: bool) -> Interfaces:
    excluded = rules.select("*.guard.*", "*.interface.*").interfaces()
    excluded = tuple(name for name in excluded if name != "lo")
    guests = rules.select("*.in.guest.*").interfaces()
    guests += tuple(name for name in rules.select("nat.in.skipped").interfaces() if name not in (*guests, *excluded))
    networks: dict[str, InterfaceNetwork] = {}
    for single in rules.select("*.in.network.*-done").each():
        for name in single.interfaces():
            earlier = networks[name].cidrs if name in networks else ()
            networks[name] = InterfaceNetwork(name, unique(earlier + single.cidrs()))
    # istio-iptables inserts the guests' rules at the top, which reverses them.
    return Interfaces(excluded, guests[::-1] if is_istio else guests, tuple(networks.values()))


def _passthrough(rules: Selection) -> Passthrough:
    addresses = {cidr.family: cidr for cidr in rules.select("*.out.passthrough*", "*-passthrough").cidrs()}
    default = Passthrough()
    return Passthrough(addresses.get(4, default.ipv4), addresses.get(6, default.ipv6))


def _marks(rules: Selection) -> Marks:
    carriers = {
        "inbound": rules.select("*.in.tproxy", "*.in.tproxy.[cm]a*", "*source.*", "*.divert.*", "*.udp.[cr]*"),
        "outbound": rules.select(
            "*.own-pod.[ugs]id*", "*.tproxy.loopback", "*.guard.itself", "*.clash.mark", "*.otherwise.*"
        ),
        "connection": rules.select("*.gateway.reroute", "*.select.out.*", "*.closed-port.*"),
    }
    mask = next((mask for _, mask in _mark_values(rules)), Marks().mask)
    numbers = {
        field: number for field, selection in carriers.items() for number, _ in islice(_mark_values(selection), 1)
    }
    for target in rules.select("*.gateway.reroute").parts(SetMark):
        numbers["inbound"] = target.number
    # A mark that no rule uses still needs a valid value.
    taken = {number for number, _ in _mark_values(rules)}
    lowest_bit = mask & -mask
    for field in filterfalse(numbers.__contains__, carriers):
        candidates = [getattr(Marks(), field), *(lowest_bit * factor for factor in range(1, 256))]
        fitting = (number for number in candidates if number not in taken and not number & ~mask)
        numbers[field] = next(fitting, getattr(Marks(), field))  # an unused default needn't fit
        taken.add(numbers[field])
    return Marks(mask=mask, **numbers)


def _mark_values(rules: Selection) -> Iterator[tuple[int, int]]:
    """Yield the number and the mask of each mark that the rules match or set."""
    for part in rules.parts(object):
        if isinstance(part, HasMark | HasConnectionMark):
            yield part.numbers[0], part.mask
        elif isinstance(part, SetMark | SetConnectionMark):
            yield part.number, part.mask
        elif isinstance(part, Tproxy) and part.mark:
            yield part.mark, part.mask


def _ids(ranges: Ranges) -> tuple[int, ...]:
    numbers = (number for first, last in ranges for number in range(first, last + 1))
    return unique(islice(numbers, MAX_IDS))


def _first_port(ports: Sequence[PortRange]) -> int | None:
    return ports[0].first if ports else None
