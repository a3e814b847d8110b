"""Check both ends of a tunnel that keeps its clients' addresses: ``action: forward``, and the way back.

These checks serve both doctor and the warnings of ``apply`` (``checks/tunnels.py``).
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import islice, product

from meshnet.core.model.captures import Addresses
from meshnet.core.model.cidr import Cidr, parse_cidr
from meshnet.core.model.flow import Flow, FlowTransport
from meshnet.core.model.names import LINK_TABLES
from meshnet.core.model.observed.network import FORWARDING_SYSCTLS, is_tailscale
from meshnet.core.model.reply_links import GUESS_METRIC, Slot
from meshnet.core.model.rule_id import RuleId
from meshnet.core.rules.extensions.addresses import Address
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.extensions.ports import Port
from meshnet.core.rules.stops import Stop
from meshnet.core.rules.trace import Trace
from meshnet.core.rules.walk import targets
from meshnet.diagnosis.conversations.capture_rules import is_own, of_kind, source_nat
from meshnet.diagnosis.conversations.system import System
from meshnet.diagnosis.doctor.findings import tailscale
from meshnet.diagnosis.doctor.fixes import commands, owner_terms
from meshnet.diagnosis.doctor.fixes.advice import APPLY_AGAIN
from meshnet.diagnosis.doctor.fixes.owners import place_owner
from meshnet.diagnosis.doctor.report import CheckedPath, Finding, Severity
from meshnet.diagnosis.snapshot import Unseen
from meshnet.simulate.classes import contains
from meshnet.simulate.conversation import simulate_connection

REPLY_SLOTS = {f"mangle.in.reply-link.{number}.remember": number for number in range(len(LINK_TABLES))}
FORWARD_RULE = "nat.in.forward"
INTERNET = {4: parse_cidr("0.0.0.0/0"), 6: parse_cidr("2000::/3")}
TRANSPORTS: tuple[FlowTransport, ...] = ("tcp", "udp")
MAX_LINKS = 8
MAX_PORTS = 12
MAX_CLIENTS = 3
ALLOWED_IPS = "allowed-ips"
REPLY_VIA = "reply-via-tunnel"
REPLY_INTERFACE = "reply-interface"
Results = Iterator[Finding | Unseen]


def check_tunnels(system: System) -> Results:
    slots = ((Slot(REPLY_SLOTS[rule.id]), rule) for rule in system.general_rules if rule.id in REPLY_SLOTS)
    links = {match.names[0]: slot for slot, rule in slots for match in of_kind(rule.matches, Interface)}
    for name, slot in links.items():
        yield from _reply_link(system, name, slot)
    for route in system.reply_routes:
        yield from _visitors_allowed(system, route.device)
        if route.gateway and route.table not in LINK_TABLES and route.device in system.snapshot.tunnels:
            yield from _reply_via(system, route.device, route.table)
    forwards = any(rule.id.is_within(FORWARD_RULE) for rule in system.general_rules)
    if entries := [*links, *(system.addresses if forwards else ())]:
        for flow in _visits(system, entries, [*_nat_ports(system), 8765]):
            yield from _forwarded(system, flow, is_reply_link=flow.interface in links)


def check_client(system: System, flow: Flow) -> Results:
    """Check what the simulator can't for the user's connection: that the interface lets this client's packets pass."""
    name = flow.interface
    client = system.format(flow.source)
    allowed = _allowed(system, name)
    if is_tailscale(name):
        yield from tailscale.check_sender(system, name, flow.source)
    elif isinstance(allowed, Unseen):
        yield allowed
    elif allowed is not None and not contains(allowed.ranges(system.family), flow.source):
        summary = f"WireGuard drops {client}, because no peer of {name} has it in AllowedIPs"
        yield Finding(ALLOWED_IPS, system.family, summary, (), "add it to the AllowedIPs of the peer that forwards it")
    if system.egress(flow.source) != name:
        yield from _missing_gateway(system, name, "error")


def check_server(system: System, flow: Flow, first: Trace) -> Results:
    """Check that WireGuard has a peer for the server of the user's connection."""
    if first.link and not is_tailscale(first.link):
        yield from of_kind(_server_allowed(system, flow, first), Finding)


def _missing_gateway(system: System, name: str, severity: Severity) -> Results:
    if any(route.device == name and route.metric == GUESS_METRIC for route in system.reply_routes):
        family = system.family
        summary = f"the reply interface {name} has no IPv{family} gateway, so only clients on its link get replies"
        command = f"{system.snapshot.command_prefix}ip -{family} route add default via GATEWAY dev {shlex.quote(name)}"
        fix = f"name one with `{command} metric 5000`, and apply the spec again"
        yield Finding(REPLY_INTERFACE, family, summary, (), fix, severity=severity)


def merge_findings(general: list[Finding], tunnels: list[Finding]) -> list[Finding]:
    """Report a blocked connection once. A forwarded one is an error, because a spec asks for it."""

    def is_forwarded(finding: Finding) -> bool:
        hops = (hop for step in finding.steps[:1] for hop in step.hops)
        return finding.kind == "dropped" and any(
            RuleId.from_comment(hop.comment).is_within(FORWARD_RULE) for hop in hops
        )

    if any(finding.kind in ("dropped", "not-forwarded") and finding.severity == "error" for finding in tunnels):
        general = [finding for finding in general if not is_forwarded(finding)]
    known = {(finding.kind, finding.culprit) for finding in general if finding.severity != "note"}
    additional = (
        finding for finding in tunnels if finding.severity == "error" or (finding.kind, finding.culprit) not in known
    )
    return [*general, *additional]


def correct_paths(
    paths: Sequence[CheckedPath], findings: Sequence[Finding], *, is_symptom: bool = False
) -> tuple[CheckedPath, ...]:
    """The simulator ends at the interface, so it takes a reply that is lost there for a success."""
    kinds = (ALLOWED_IPS, REPLY_VIA, REPLY_INTERFACE)
    broken = {finding.family for finding in findings if finding.kind in kinds and finding.severity == "error"}

    def is_lost(path: CheckedPath) -> bool:
        return bool((path.reply_via or is_symptom) and broken & {None, path.family})

    return tuple(replace(path, result="fails", remark="", app_sees=None) if is_lost(path) else path for path in paths)


def _reply_link(system: System, name: str, slot: Slot) -> Results:
    link = system.network.link(name)
    family = system.family
    if link is None:
        summary = f"the reply interface {name} does not exist"
        yield Finding(REPLY_INTERFACE, family, summary, (), f"bring it up, and {APPLY_AGAIN}", severity="warning")
    if link is None or name not in system.addresses:
        return
    yield from _missing_gateway(system, name, "note")  # its clients may all be on the link
    own = system.addresses[name].number
    mark = slot.packet_mark.number
    route = system.routing.find(system.remote, own, mark, "lo")
    if route is None or (route.link != name and route.kind != "undecided"):
        summary = f"replies to connections from {name} don't leave through it"
        yield Finding("no-policy-rule", family, summary, (), APPLY_AGAIN)
    back = system.routing.find(system.remote, own, 0, "lo")
    if back is not None and back.link not in (name, ""):
        yield from _udp_servers(system, name, back.link)


def _udp_servers(system: System, name: str, uplink: str) -> Results:
    """Name the servers whose replies miss the reply interface, unless they choose their source address."""
    ports = sorted({socket.port for socket in system.sockets if socket.transport == "udp" and socket.address is None})
    flows = (system.inbound_flow("udp", system.remote, None, port, name) for port in ports[:MAX_PORTS])
    traces = map(system.pod.walk, flows)
    if exposed := [str(trace.port) for trace in traces if trace.end == "delivered" and not trace.redirected]:
        summary = f"a server on UDP port {', '.join(exposed)} may answer the clients of {name} through {uplink}"
        details = ("it listens on all addresses, so the route chooses a reply's source unless the server does",)
        fix = f"bind it to {system.format(system.addresses[name].number)}"
        yield Finding(REPLY_INTERFACE, system.family, summary, details, fix, severity="note")


def _sysctl(system: System, kind: str, summary: str, setting: str) -> Finding:
    fix = f"run `{system.snapshot.command_prefix}sysctl -w {shlex.quote(setting)}`, and keep it in /etc/sysctl.d"
    return Finding(kind, system.family, summary, (), fix)


def _allowed(system: System, name: str) -> Addresses | Unseen | None:
    """Return None for an interface that isn't WireGuard's."""
    tunnel = next((device for device in system.snapshot.wireguard if device.name == name), None)
    if tunnel and tunnel.allowed_ips is None:
        return Unseen("wireguard", f"the AllowedIPs of {name}", f"check them with `wg show {name} allowed-ips`")
    return Addresses.of(tunnel.allowed_ips or ()) if tunnel else None


def _visitors_allowed(system: System, name: str) -> Results:
    if is_tailscale(name):
        yield from tailscale.check_reply_interface(system, name)
        return
    allowed = _allowed(system, name)
    family = system.family
    if not isinstance(allowed, Addresses):
        yield from [allowed] if allowed else ()
        return
    internet = INTERNET[family]
    missing = sum(last - first for first, last in (Addresses.of([internet]) - allowed).ranges(family))
    if missing < (internet.last - internet.network) // 2:
        return
    subnet = Addresses.of([system.subnet(name)])
    has_other_clients = any(first < last for first, last in (allowed - subnet).ranges(family))
    yield Finding(
        ALLOWED_IPS,
        family,
        f"WireGuard drops IPv{family} clients from the internet on {name}, because no peer's AllowedIPs has them",
        (),
        f"add {Cidr(family, 0, 0)} to the AllowedIPs of the peer that forwards them, and for wg-quick set Table = off",
        severity="note" if has_other_clients else "error",
    )


def _reply_via(system: System, name: str, table: int) -> Results:
    """``replyVia`` selects this host's own replies by their port, whoever the client is."""
    fix = f"replace routing.replyVia with routing: {{replyInterfaces: [{name}]}} in a spec of kind: Host"
    ranges = tuple(rule.source_ports for rule in system.policy_rules if rule.table == table and rule.source_ports)
    ports = [port for port in _nat_ports(system) if contains(ranges, port)]
    if any(system.pod.walk(flow).end == "forwarded" for flow in _visits(system, [name], ports)):
        summary = f"replies from a published port don't return through {name}, so its clients time out"
        yield Finding(REPLY_VIA, system.family, summary, ("routing.replyVia covers only this host's sockets",), fix)
    served = (socket for socket in system.sockets if contains(ranges, socket.port))
    if len(system.addresses) > 1 and any(socket.address != system.addresses[name].number for socket in served):
        summary = f"routing.replyVia sends the replies to direct and LAN clients through {name} too"
        yield Finding(REPLY_VIA, system.family, summary, (), fix, severity="warning")


def _is_inbound_nat_rule(rule_id: RuleId) -> bool:
    return rule_id.is_host_rule and (rule_id.table, rule_id.direction) == ("nat", "in")


def _nat_ports(system: System) -> list[int]:
    """Return the destination ports that meshnet's rules and any DNAT name."""
    rules = (
        rule for rule in system.general_rules if _is_inbound_nat_rule(rule.id) or of_kind(targets(rule), Translate)
    )
    matches = (match for rule in rules for match in of_kind(rule.matches, Port))
    return list(dict.fromkeys(first for match in matches for first, _ in match.ranges[:2]))


def _visits(system: System, links: list[str], ports: Sequence[int]) -> Iterator[Flow]:
    own_rules = (rule for rule in system.general_rules if _is_inbound_nat_rule(rule.id))
    sources = (match for rule in own_rules for match in of_kind(rule.matches, Address) if match.side == "source")
    named = (min(first + 9, last) for match in sources for first, last in match.ranges[:1] if first)
    clients = list(islice(dict.fromkeys((system.remote, *named)), MAX_CLIENTS))
    for link in [name for name in dict.fromkeys(links) if name in system.addresses][:MAX_LINKS]:
        for client, port, transport in product(clients, ports[:MAX_PORTS], TRANSPORTS):
            yield system.inbound_flow(transport, client, None, port, link)


def _forwarded(system: System, flow: Flow, *, is_reply_link: bool) -> Results:
    """Follow a connection that ``action: forward`` takes, or that enters a published port from a reply interface."""
    first = system.pod.walk(flow)
    is_stated = any(hop.rule and hop.rule.id.is_within(FORWARD_RULE) for hop in first.hops)
    if is_reply_link and flow.source == system.remote and _fails_strict_check(system, first, flow.interface):
        yield _rp_filter(system, flow.interface, f"clients from the internet that arrive on {flow.interface}")
    elif first.redirected and not system.routing.is_local(first.destination) and (is_stated or is_reply_link):
        yield from filter(None, [_obstacle(system, flow, first, is_stated=is_stated)])
        yield from _server_allowed(system, flow, first) if is_stated else ()


def _fails_strict_check(system: System, trace: Trace, name: str) -> bool:
    link = system.network.link(name)
    return trace.stop is Stop.SOURCE_CHECK and link is not None and link.rp_filter == 1


def _rp_filter(system: System, name: str, packets: str) -> Finding:
    setting = f"net.ipv4.conf.{name.replace('.', '/')}.rp_filter=2"
    return _sysctl(system, "rp-filter", f"rp_filter drops the {packets}", setting)


def _obstacle(system: System, flow: Flow, first: Trace, *, is_stated: bool) -> Finding | None:
    server = system.format(first.destination)
    family = system.family
    last = simulate_connection(system.pod, flow, None).steps[-1].trace
    if last.stop is Stop.NOT_FORWARDED:
        summary = f"IPv{family} forwarding is off, so connections to {server} are dropped"
        finding = _sysctl(system, "not-forwarded", summary, f"{FORWARDING_SYSCTLS[family]}=1")
        caution = ". If the uplink gets its route from router advertisements, first set its accept_ra to 2"
        return replace(finding, fix=finding.fix + caution) if family == 6 else finding
    if _fails_strict_check(system, last, first.link):
        return _rp_filter(system, first.link, f"replies from {first.link} to the clients of {flow.interface}")
    if last.stop is Stop.RULE and not is_own(last.hops[-1].rule):
        return _firewall(system, last, first.destination, "error" if is_stated else "warning")
    if is_stated and (first.stop is Stop.NO_ROUTE or _takes_default_route(system, first, flow)):
        summary = f"connections to {server} have no route, or leave where they came in"
        return Finding("no-route", family, summary, (), "", severity="warning")
    if first.end == "forwarded" and first.source != flow.source:
        summary = f"another program's NAT rule comes before meshnet's, so {server} doesn't see its clients"
        culprit = system.locate(source_nat(first))
        return Finding("masqueraded", family, summary, (), "", culprit)
    return None


def _server_allowed(system: System, flow: Flow, first: Trace) -> Results:
    allowed = _allowed(system, first.link)
    server = system.format(first.destination)
    if is_tailscale(first.link):
        yield from [tailscale.unseen_server(server)] if first.source == flow.source else ()
    elif isinstance(allowed, Unseen):
        yield allowed
    elif allowed and not contains(allowed.ranges(system.family), first.destination):
        summary = f"WireGuard drops connections to {server}, because no peer of {first.link} has it in AllowedIPs"
        yield Finding(ALLOWED_IPS, system.family, summary, (), f"add {server} to the AllowedIPs of the server's peer")


def _takes_default_route(system: System, trace: Trace, flow: Flow) -> bool:
    route = system.routing.find(system.remote, 0, 0, "lo")
    return route is not None and trace.link == flow.interface == route.link and trace.gateway == route.gateway


def _firewall(system: System, trace: Trace, server: int, severity: Severity) -> Finding:
    hop = trace.hops[-1]
    place = owner_terms.lasting_place(system, hop)
    start = commands.start_of(hop.table, hop.chain) if place is hop else place
    rules = ([commands.REDIRECTED, commands.address_clause(system, side, server), commands.ACCEPT] for side in "ds")
    to, back = (commands.insert_rule(system, start, rule, "allow them") for rule in rules)
    both = to.then(back)
    fix = f"allow them: `{'; '.join(both.commands)}`" if both.commands else ""
    owner = place_owner(system.rules, hop)
    details = (f"{owner.value} regenerates that chain",) if owner else ()
    summary = f"the firewall stops connections to {system.format(server)}: a packet {trace.reason}"
    return Finding("dropped", system.family, summary, details, fix, system.locate(hop), severity=severity)
