"""Find fields without effect. Each is yielded as (path, text). A field that has its default value is never reported."""

from __future__ import annotations

from collections.abc import Iterator

from meshnet.model.host_spec import HostRule, HostSpec
from meshnet.model.ports import PortRange
from meshnet.model.ranges import merge_ranges
from meshnet.model.spec import ALL, Spec
from meshnet.spec.fields import FIELDS
from meshnet.spec.host import list_files
from meshnet.spec.shapes import Section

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
    inbound, outbound, dns = spec.inbound, spec.outbound, spec.dns
    if inbound.mode == "none":
        yield "inbound", INBOUND_SETTINGS, "inbound.mode is none; set it to tproxy or redirect, or remove the field"
    elif not (inbound.active or inbound.udp_active):
        keys = "port excludePorts excludeSources connectTo"
        yield "inbound", keys, "inbound.ports is empty; list the ports to intercept, or remove the field"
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
    for path, entry in list_files(spec):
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
        if all(rule.via != upstream.name for rule in spec.rules):
            text = f"no rule uses it; add via: {upstream.name} to a rule with action: proxy"
            yield f"upstreams.{upstream.name}", text
    if spec.proxy.original_port and all(rule.action != "tproxy" for rule in spec.rules):
        yield "proxy.originalPort", "has no effect, because no rule has action: tproxy; use tproxy, or remove the field"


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
