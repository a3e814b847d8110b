"""Find fields without effect. Each is yielded as (path, text). A field that has its default value is never reported."""

from __future__ import annotations

from collections.abc import Iterator

from meshnet.core.model.domains import with_ports
from meshnet.core.model.host_spec import HostRule, HostSpec, Targets
from meshnet.core.model.own_proxy import Names
from meshnet.core.model.ports import PortRange, parse_port_range
from meshnet.core.model.ranges import Ranges, merge_ranges
from meshnet.core.model.spec import ALL, Spec
from meshnet.core.spec.fields import FIELDS
from meshnet.core.spec.host import list_files
from meshnet.core.spec.shapes import Section

Note = tuple[str, str]
DNS_PORTS = (PortRange(53, 53),)

ATTRIBUTES = {
    f"{section.key}.{field.key}": (section.attribute, field.attribute)
    for section in FIELDS
    if isinstance(section.shape, Section)
    for field in section.shape.fields
}
INBOUND_SETTINGS = "port ports excludePorts excludeSources tunnelPort connectTo udpPort udpPorts validationPort"
OUTBOUND_TARGETS = "port udpPort cidrs ports loopbackCidr loopbackPorts"
OUTBOUND_EXCLUSIONS = "excludeCidrs excludePorts groups excludeGroups excludeUsers users cgroups"

OMISSIONS = {
    "subdomains": "looks like a list of sites, but an entry NAME doesn't match www.NAME",
    "parents": "looks like a list of sites, but an entry *.NAME doesn't match NAME itself",
}


def in_interception(spec: Spec) -> Iterator[Note]:
    reported = set()
    for section, keys, reason in _unused_settings(spec):
        for path in (f"{section}.{key}" for key in keys.split()):
            setting = _setting(spec, path)
            is_off = setting in ((), None)
            if setting != _setting(Spec(), path) and not is_off and path not in reported:
                reported.add(path)
                yield path, f"has no effect, because {reason}"
    inbound, outbound = spec.inbound, spec.outbound
    if outbound.active and outbound.ports and outbound.cidrs == ALL:
        text = 'has no effect: it adds to outbound.cidrs, which is "*", so every port is intercepted'
        yield "outbound.ports", f"{text}; set outbound.cidrs to [] to intercept only these ports"
    if inbound.active and inbound.ports != ALL:
        yield from _excluded_ports("inbound", inbound.ports, inbound.exclude_ports)
    if outbound.active:
        yield from _excluded_ports("outbound", outbound.ports, outbound.exclude_ports)
    if spec.dns.capture != "off" and any(ports.covers(53) for ports in outbound.exclude_ports):
        yield "dns.capture", "has no effect, because outbound.excludePorts has port 53; remove one of them"


def _unused_settings(spec: Spec) -> Iterator[tuple[str, str, str]]:
    """Yield (section, its keys, the reason and the fix) for each feature that is off."""
    inbound = spec.inbound
    outbound = spec.outbound
    dns = spec.dns
    if inbound.mode == "none":
        yield "inbound", INBOUND_SETTINGS, "inbound.mode is none; set it to tproxy or redirect, or remove the field"
    elif not (inbound.active or inbound.udp_active):
        keys = "port excludePorts excludeSources connectTo"
        yield "inbound", keys, "inbound.ports is empty; list the ports to intercept, or remove the field"
    if not inbound.active:
        yield "inbound", "refuseClosedPorts", "no inbound TCP is intercepted; remove the field"
    if outbound.mode == "none":
        yield "outbound", OUTBOUND_TARGETS, "outbound.mode is none; set it to redirect or tproxy, or remove the field"
    elif not outbound.active:
        yield "outbound", "port udpPort", "outbound.cidrs and outbound.ports are empty; fill one, or remove the field"
    if not outbound.active and dns.capture == "off" and outbound.otherwise == "direct":
        reason = "no outbound traffic is intercepted or rejected; set outbound.mode, or remove the field"
        yield "outbound", OUTBOUND_EXCLUSIONS, reason
    if dns.capture == "off":
        yield "dns", "port resolvers", "dns.capture is off; set it to resolvers or all, or remove the field"
    elif dns.capture == "all":
        yield "dns", "resolvers", "dns.capture is all; set it to resolvers, or remove the field"
    if not spec.routing.reply_via:
        yield "routing", "replyTable", "routing.replyVia is empty; set it, or remove the field"


def _setting(spec: Spec, path: str) -> object:
    section, field = ATTRIBUTES[path]
    return getattr(getattr(spec, section), field)


def _excluded_ports(section: str, ports: tuple[PortRange, ...], excluded: tuple[PortRange, ...]) -> Iterator[Note]:
    is_excluded = bytearray(1 << 16)
    for first, last in merge_ranges((entry.first, entry.last) for entry in excluded):
        is_excluded[first : last + 1] = b"\1" * (last + 1 - first)
    if hidden := [index for index, entry in enumerate(ports) if is_excluded.find(0, entry.first, entry.last + 1) < 0]:
        others = f" (and {len(hidden) - 1} more)" if hidden[1:] else ""
        text = f"{ports[hidden[0]]}{others} has no effect, because {section}.excludePorts takes precedence"
        yield f"{section}.ports[{hidden[0]}]", f"{text}; remove it from one of the two lists"


def in_host(spec: HostSpec) -> Iterator[Note]:
    for index, rule in enumerate(spec.rules):
        yield from _in_rule(rule, f"rules[{index}]")
        yield from _in_domains(rule, f"rules[{index}]")
    used_lists = {entry.key for _, entry in list_files(spec)}
    for path, entry in list_files(spec):
        if entry.is_mixed and (entry.path, not entry.of_domains) not in used_lists:
            kind, field = ("addresses", "to.files") if entry.of_domains else ("names", "to.domainFiles")
            yield path, f"{entry.path}: its {kind} are left out; to use them, add the file to {field} too"
        if entry.looks_failed:
            yield path, f"{entry.path} has no entries, so it matches nothing; fill it, or remove it from the rule"
        yield from ((path, f"{entry.path}: {note}") for note in entry.notes)
        if entry.omission and entry.subdomains is None:
            remedy = f"to match whole sites, write {{path: {entry.path}, subdomains: true}}, or else subdomains: false"
            yield path, f"{entry.path} {OMISSIONS[entry.omission]}; {remedy}"
    has_return_path = spec.routing.return_path or spec.proxy.original_source
    routes_replies = has_return_path or spec.routing.reply_via or spec.routing.reply_interfaces
    if all(rule.action == "direct" for rule in spec.rules) and not (routes_replies or spec.unwrap):
        yield "rules", "the spec captures and rejects nothing; add a rule with the action tproxy, redirect or reject"
    for upstream in spec.upstreams:
        if all(upstream.name not in rule.upstreams for rule in spec.rules):
            text = f"no rule uses it; add via: {upstream.name} to a rule with action: proxy"
            yield f"upstreams.{upstream.name}", text
    if spec.proxy.original_port and all(rule.action != "tproxy" for rule in spec.rules):
        yield "proxy.originalPort", "has no effect, because no rule has action: tproxy; use tproxy, or remove the field"
    yield from _for_own_proxy(spec)
    for index, unwrap in enumerate(spec.unwrap):
        if (unwrap.workers or 1) > 1 and "tcp" not in unwrap.transports:
            yield f"unwrap[{index}].workers", "has no effect, because one process relays all UDP; remove the field"


def _for_own_proxy(spec: HostSpec) -> Iterator[Note]:
    actions = {rule.action for rule in spec.rules}
    if spec.proxy.original_source and spec.uses_own_proxy and actions.isdisjoint(("tproxy", "redirect")):
        text = "has no effect on meshnet's own proxy, which connects from this host's address"
        yield "proxy.originalSource", f"{text}; remove the field, or set routing.returnPath for another proxy"
    if spec.proxy.ports and not spec.uses_own_proxy:
        text = "has no effect, because no rule has action: proxy or domains"
        yield "proxy.ports", f"{text}; remove the field, and give another proxy's port in each rule"
    takes_names = any(rule.to.has_domains or (rule.action == "proxy" and _is_for_any(rule.to)) for rule in spec.rules)
    if spec.names != Names() and not takes_names:
        text = "has no effect, because no rule has domains, or action: proxy for any address"
        yield "names", f"{text}; move it to the spec with those rules, or remove it"
    elif spec.names.has_real_addresses and not any(
        rule.action == "direct" and rule.to.has_domains for rule in spec.rules
    ):
        text = "has no effect, because only the domains of a rule with action: direct keep their real addresses"
        yield "names.addresses", f"{text}; use that action, or remove the field"
    elif spec.names.resolver and not spec.names.has_real_addresses and not any(rule.via for rule in spec.rules):
        text = "has no effect, because it is only asked through an upstream, and no rule has via"
        yield "names.resolver", f"{text}; move it to the spec with the upstream, or remove it"


def _is_for_any(to: Targets) -> bool:
    """Return whether a rule without domains takes every address of a family."""
    lists_all = any(cidr == "any" if isinstance(cidr, str) else cidr.covers_all for cidr in to.cidrs)
    return lists_all or any(file.any_families for file in to.files) or not (to.cidrs or to.files)


def _in_domains(rule: HostRule, path: str) -> Iterator[Note]:
    to = rule.to
    if to.has_domains and "any" in to.cidrs and rule.action != "reject":  # a reject's domains also stop the lookups
        text = "domains add to cidrs, so with any the rule takes every name"
        yield f"{path}.to.cidrs", f"{text}; remove any to take only the listed ones"
    entries = [(f"domains[{index}]", (domain,)) for index, domain in enumerate(to.domains)]
    files = [(f"domainFiles[{index}]", file.domains or ()) for index, file in enumerate(to.domain_files)]
    ports = merge_ranges((entry.first, entry.last) for entry in to.ports)
    if not ports:
        return
    for field, domains in (*entries, *files):
        if domain := next((domain for domain in with_ports(domains) if not _has_port_in(domain, ports)), None):
            text = f"{domain} can never match, because to.ports doesn't have its port"
            yield f"{path}.to.{field}", f"{text}; add the port there, or give the name a rule of its own"


def _has_port_in(domain: str, ports: Ranges) -> bool:
    named = parse_port_range(domain.partition(":")[2])
    return any(first <= named.last and named.first <= last for first, last in ports)


def _in_rule(rule: HostRule, path: str) -> Iterator[Note]:
    senders = rule.senders
    if senders.names_arriving and senders.names_local:
        text = "interfaces, cidrs and macs select arriving traffic, but users, groups and cgroups select local traffic"
        text += ", and the host doesn't know a container's users" if senders.containers else ""
        yield f"{path}.from", f"the rule can never match: {text}; write a rule for each"
    for index, mac in enumerate(senders.macs):
        if int(mac[:2], 16) & 1:
            yield (
                f"{path}.from.macs[{index}]",
                f"{mac} is a group address, which no device sends from; check for a typo",
            )
    if rule.action == "redirect" and rule.transport in ("udp", "all") and rule.to.ports != DNS_PORTS:
        text = "redirect loses the destination of a UDP datagram, so the proxy cannot pass it on"
        yield f"{path}.transport", f"{text}; use action: tproxy, or limit the rule to DNS with to: {{ports: [53]}}"
