"""Find services that a spec cuts off, because it rejects their new connections or sends them to a missing proxy."""

import json
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import cache, partial
from itertools import islice

from meshnet.core.compiler.meaning import predict_intent, selects
from meshnet.core.kernel.netlink.rtnetlink import InterfaceAddress
from meshnet.core.model.captures import Capture, CaptureList, Selector
from meshnet.core.model.cidr import LOCALHOST, LOOPBACK, Family, parse_address
from meshnet.core.model.flow import Flow, Prediction
from meshnet.core.model.intent import Intent
from meshnet.core.model.observed.relay_sockets import is_relay_socket
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.model.ports import Transport
from meshnet.core.model.spec import Spec
from meshnet.core.model.text import printable
from meshnet.core.model.value import replace
from meshnet.host.combined_specs import CombinedSpecs
from meshnet.host.proxy_listeners import NO_PROXY, listener_problem, may_match, serves
from meshnet.host.proxy_listeners import proxy_problem as proxy_problem

SSH_PORT = 22
SSH_SERVERS = ("sshd", "dropbear")
TUNNEL_PROGRAMS = (
    *("wireguard-go", "wireguard", "boringtun", "boringtun-cli", "tailscaled", "openvpn", "charon", "charon-systemd"),
    *("zerotier-one", "nebula", "netbird", "tincd", "frps", "rathole"),
)
MAX_LISTED_PORTS = 12
MAX_NAMED_CLIENTS = 16
MAX_FLOWS = 20_000
"""A pod can open any number of sockets. Low TCP ports are checked first."""

REMOTE_CLIENTS: dict[Family, int] = {4: parse_address("192.0.2.1")[1], 6: parse_address("2001:db8::1")[1]}
FUTURE_ADDRESSES = (
    InterfaceAddress("eth0", 4, REMOTE_CLIENTS[4] + 1, 24, is_global=True, on_loopback=False),
    InterfaceAddress("eth0", 6, REMOTE_CLIENTS[6] + 1, 64, is_global=True, on_loopback=False),
)
"""Assumed in a namespace whose network is not configured yet."""

Service = tuple[str, int]
"""A transport and a port."""


@dataclass(frozen=True, slots=True, order=True)
class ProxyPort:
    """Where the rules deliver a connection. ``section`` is the part of the spec that sends it there."""

    transport: Transport
    port: int
    section: str
    transparent: bool


def lockout_warnings(combined: CombinedSpecs) -> Iterator[str]:
    """Yield a message for each missing listener of an Interception, and each rule of a Host that cuts off a service."""
    if not any(capture.selector.direction == "in" and capture.action != "direct" for _, capture in combined.captures()):
        return
    spec = combined.interception
    proxies = {listener for listener in combined.listeners if spec and _belongs_to_proxy(spec, listener)}
    # Clients reach meshnet's own proxy only through its redirects, which a rule for this host's ports doesn't stop.
    own_ports = {port for proxy in combined.policy.proxies.values() for port in proxy.ports()}
    others = (listener for listener in combined.listeners - proxies if listener.port not in own_ports)
    services = [listener for listener in others if _is_service(combined, listener)]
    services.sort(key=lambda listener: (listener.transport, listener.port))
    addresses = [own for own in combined.addresses or FUTURE_ADDRESSES if own.family in combined.intent.families]
    cut_off: dict[ProxyPort, set[tuple[int, Family]]] = {}
    taken: dict[tuple[str, str], set[Service]] = {}
    by_address = cache(partial(_for_address, combined.intent))
    by_service = cache(lambda family, address, port: _for_port(by_address(family, address), port))
    for flow, interface_address in islice(_incoming_flows(combined, services, addresses), MAX_FLOWS):
        prediction = predict_intent(by_service(flow.family, flow.destination, flow.port), flow)
        if prediction.spec in combined.hosts:
            is_for_proxy = prediction.port == flow.port and prediction.address is None
            if prediction.disposition != "direct" and not is_for_proxy:
                taken.setdefault((prediction.spec, prediction.reason), set()).add((flow.transport, flow.port))
        elif spec:
            for proxy in _proxy_ports(spec, flow, prediction):
                if not any(_accepts(listener, proxy, interface_address) for listener in proxies):
                    cut_off.setdefault(proxy, set()).add((flow.port, flow.family))
    in_use = {address.family for address in addresses if address.family in combined.families}
    yield from (_describe(proxy, cut_off[proxy], combined.owned_listeners, in_use) for proxy in sorted(cut_off))
    for captures, capture in combined.captures():
        if capture.selector.direction == "in" and (ports := taken.get((captures.name, capture.origin))):
            yield from _describe_taken(combined, captures, capture, ports)


def _is_service(combined: CombinedSpecs, listener: ListeningSocket) -> bool:
    """Return whether a socket waits for clients, unlike those from which a UDP proxy sends or answers."""
    if listener.transport == "udp" and listener.transparent and listener.address is not None:
        return any((own.family, own.number) == (listener.family, listener.address) for own in combined.addresses)
    return not is_relay_socket(listener)


def lost_ssh_ports(combined: CombinedSpecs) -> list[int]:
    """Return the ports of the SSH servers whose new connections the Interception sends to a missing proxy."""
    spec = combined.interception
    if spec is None:
        return []
    addresses = [own for own in combined.addresses or FUTURE_ADDRESSES if own.family in combined.intent.families]
    ports = set()
    for flow, interface_address in _incoming_flows(combined, filter(_is_ssh, combined.owned_listeners), addresses):
        prediction = combined.predict(flow)
        if prediction.spec in combined.hosts:
            continue
        for proxy in _proxy_ports(spec, flow, prediction):
            if not any(_accepts(listener, proxy, interface_address) for listener in combined.listeners):
                ports.add(flow.port)
    return sorted(ports)


def _for_address(intent: Intent, family: Family, address: int) -> Intent:
    """Return the intent without the captures that miss an address of this host, so that each prediction is quick."""
    flow = Flow("in", family, "tcp", REMOTE_CLIENTS[family], address, port=SSH_PORT, interface="eth0")
    return _narrowed(
        intent, lambda selector: selects(Selector(selector.direction, destinations=selector.destinations), flow)
    )


def _for_port(intent: Intent, port: int) -> Intent:
    return _narrowed(
        intent, lambda selector: not selector.ports or any(first <= port <= last for first, last in selector.ports)
    )


def _narrowed(intent: Intent, keeps: Callable[[Selector], bool]) -> Intent:
    specs = (
        replace(spec, captures=tuple(capture for capture in spec.captures if keeps(capture.selector)))
        for spec in intent.captures
    )
    return replace(intent, captures=tuple(specs))


def _incoming_flows(
    combined: CombinedSpecs, listeners: Iterable[ListeningSocket], addresses: list[InterfaceAddress]
) -> Iterator[tuple[Flow, InterfaceAddress]]:
    """Yield connections from a neighbour, from afar and from the clients that rules name.

    Each comes with the first address of the interface that it enters.
    """
    first_addresses = {(address.link, address.family): address for address in reversed(addresses)}
    named = {family: list(islice(_named_clients(combined, family), MAX_NAMED_CLIENTS)) for family in REMOTE_CLIENTS}
    for listener in listeners:
        if listener.address is not None and LOOPBACK[listener.family].contains(listener.family, listener.address):
            continue
        links_with_address = {address.link for address in addresses if address.number == listener.address}
        for (link, family), address in first_addresses.items():
            if family in listener.families and (link in links_with_address or not links_with_address):
                target = listener.address or address.number
                for source, mac in ((REMOTE_CLIENTS[family], None), (address.subnet.last, None), *named[family]):
                    flow = Flow(
                        "in", family, listener.transport, source, target, port=listener.port, interface=link, mac=mac
                    )
                    yield flow, address


def _named_clients(combined: CombinedSpecs, family: Family) -> Iterator[tuple[int, str | None]]:
    for _, capture in combined.captures():
        selector = capture.selector
        if capture.action != "direct" and (selector.sources or selector.macs):
            ranges = selector.sources.ranges(family) if selector.sources else ()
            yield ranges[0][0] if ranges else REMOTE_CLIENTS[family], selector.macs[0] if selector.macs else None


def _describe_taken(
    combined: CombinedSpecs, captures: CaptureList, capture: Capture, services: set[Service]
) -> Iterator[str]:
    """A rule that names a port means to take it. Still, losing SSH or a tunnel is worth a warning."""
    names: dict[Service, str] = {
        (socket.transport, socket.port): socket.process.name for socket in combined.owned_listeners if socket.process
    }
    ssh = sorted(key for key in services if key == ("tcp", SSH_PORT) or names.get(key) in SSH_SERVERS)
    # The kernel's own UDP sockets, as for WireGuard and VXLAN, belong to no process.
    tunnels = sorted(
        key for key in services if names.get(key) in TUNNEL_PROGRAMS or (key[0] == "udp" and key not in names)
    )
    named = capture.selector.ports
    if named and capture.action != "forward":
        tunnels = [key for key in tunnels if (key[1], key[1]) not in named]
    listed = list(dict.fromkeys((*ssh, *tunnels, *(() if named else sorted(services)))))
    if not listed:
        return
    labels = []
    for transport, port in listed[:MAX_LISTED_PORTS]:
        label = f"{transport.upper()} port {port}"
        name = "SSH" if (transport, port) in ssh else names.get((transport, port))
        if name:
            label += f" ({printable(name)})"
        labels.append(label)
    more = f" and {len(listed) - len(labels)} more" if len(listed) > len(labels) else ""
    effects = {"reject": "rejects", "forward": f"forwards to {capture.target} all"}
    effect = effects.get(capture.action, f"gives the proxy on port {capture.port}")
    ports = list(dict.fromkeys(port for _, port in [*ssh, *tunnels] or listed))[:MAX_LISTED_PORTS]
    interfaces = capture.selector.interfaces
    senders = f"from: {{interfaces: {json.dumps(interfaces)}}}, " if interfaces else ""
    yield (
        f"{capture.origin} of {captures.name} {effect} new connections to this host's {', '.join(labels)}{more}. "
        + (f"Only clients on {', '.join(interfaces)} are affected. " if interfaces else "")
        + ("You may not be able to log in again with SSH. " if ssh else "")
        + ("A tunnel on such a port may work until it reconnects, and then stay down. " if tunnels else "")
        + f"Before it, add `{{{senders}to: {{cidrs: [host], ports: {ports}}}, action: direct}}`"
        + " if its clients may reach these ports"
    )


def reply_warnings(combined: CombinedSpecs) -> Iterator[str]:
    """Yield a message for each new spec whose ``routing`` sends the replies of SSH away from its clients."""
    specs = [spec for spec in combined.new if spec.routing.reply_via or spec.routing.reply_interfaces]
    listeners = [listener for listener in combined.owned_listeners if _is_ssh(listener)] if specs else []
    for spec in specs:
        routing = spec.routing
        families = {proxy.family for proxy in spec.routing.reply_via}
        ports = {
            listener.port for listener in listeners if families & set(listener.families) and not routing.reply_macs
        }
        for port in sorted(port for port in ports if any(entry.covers(port) for entry in routing.reply_ports)):
            yield (
                f"routing.replyPorts of {spec.name} includes port {port} (SSH), so all of its replies go to the front "
                "proxy. Open logins may hang, and you may not be able to log in again with SSH. Leave that port out, "
                "or set routing.replyMacs to route only the proxy's connections"
            )
        for link in combined.facts.reply_links:
            is_cut_off = any(set(link.without_gateway) & set(listener.families) for listener in listeners)
            if is_cut_off and link.name in routing.reply_interfaces:
                yield (
                    f"routing.replyInterfaces of {spec.name} also answers SSH on {printable(link.name)}, which lacks a "
                    "gateway, so you may not be able to log in through it from afar. Add one, or leave it out"
                )


def _is_ssh(listener: ListeningSocket) -> bool:
    is_local = listener.address is not None and LOOPBACK[listener.family].contains(listener.family, listener.address)
    is_server = listener.port == SSH_PORT or (listener.process is not None and listener.process.name in SSH_SERVERS)
    return listener.transport == "tcp" and is_server and not is_local


def missing_proxies(combined: CombinedSpecs) -> Iterator[str]:
    """Yield a message for each port of a new Host on which no suitable proxy listens."""
    in_use = {address.family for address in combined.addresses} or {4}
    reported = set()
    for captures, capture in combined.captures(only_new=True):
        if not capture.is_proxied or capture.is_own_proxy or captures.name not in combined.hosts:
            continue
        families = {family for family in in_use if may_match(capture, family)}
        problems: dict[str, list[str]] = {}
        for transport in capture.selector.transports or ():
            listeners = [
                socket for socket in combined.listeners if (socket.transport, socket.port) == (transport, capture.port)
            ]
            missing = {
                family for family in families if not any(serves(listener, capture, family) for listener in listeners)
            }
            if missing and (transport, capture.port) not in reported:
                reported.add((transport, capture.port))
                only_family = f"IPv{min(missing)} " if missing != families else ""
                problem = listener_problem(listeners, missing, transparent=capture.action == "tproxy")
                problems.setdefault(problem, []).append(only_family + transport.upper())
        for problem, kinds in problems.items():
            yield (
                f"{capture.origin} of {captures.name} sends {' and '.join(kinds)} to port {capture.port}, "
                f"but {problem}, so that traffic will fail. {'Start' if problem == NO_PROXY else 'Fix'} the proxy"
            )


def _proxy_ports(spec: Spec, flow: Flow, prediction: Prediction) -> list[ProxyPort]:
    inbound, outbound = spec.inbound, spec.outbound
    transport: Transport = "udp" if flow.transport == "udp" else "tcp"
    match prediction.disposition, transport:
        case "inbound-proxy", "tcp":
            ports = list(range(inbound.port.first, inbound.port.last + 1))
        case "inbound-proxy", "udp":
            ports = [
                listener
                for listener, served in inbound.udp_listeners
                if served == "*" or any(entry.covers(flow.port) for entry in served)
            ]
        case "outbound-proxy", _:
            return [ProxyPort(transport, dict(outbound.listeners)[transport], "outbound", outbound.mode == "tproxy")]
        case "dns-proxy", _:
            return [ProxyPort(transport, spec.dns.port, "outbound", transparent=False)]
        case _:
            return []
    return [ProxyPort(transport, port, "inbound", inbound.mode == "tproxy") for port in ports[:MAX_LISTED_PORTS]]


def _belongs_to_proxy(spec: Spec, listener: ListeningSocket) -> bool:
    inbound_ports = spec.inbound.port if listener.transport == "tcp" else spec.inbound.udp_port
    return (
        (inbound_ports is not None and inbound_ports.covers(listener.port))
        or listener.port in (spec.outbound.port, spec.outbound.udp_port)
        or (spec.dns.capture != "off" and listener.port == spec.dns.port)
    )


def _accepts(listener: ListeningSocket, proxy: ProxyPort, interface_address: InterfaceAddress) -> bool:
    family = interface_address.family
    uses_localhost = proxy.transparent and (proxy.transport, proxy.section) != ("tcp", "inbound")
    target = LOCALHOST[family].network if uses_localhost else interface_address.number
    return (
        (listener.transport, listener.port) == (proxy.transport, proxy.port)
        and family in listener.families
        and listener.address in (None, target)
        and (listener.may_be_transparent or not proxy.transparent)
    )


def _describe(
    proxy: ProxyPort, cut_off: set[tuple[int, Family]], listeners: Iterable[ListeningSocket], in_use: set[Family]
) -> str:
    listeners = [listener for listener in listeners if listener.transport == proxy.transport]
    names = {listener.port: listener.process.name for listener in listeners if listener.process}
    ports = sorted({port for port, _ in cut_off})
    is_tcp = proxy.transport == "tcp"
    ssh_ports = [port for port in ports if is_tcp and (port == SSH_PORT or names.get(port) in SSH_SERVERS)]
    names |= dict.fromkeys(ssh_ports, "SSH")
    listed = list(dict.fromkeys((*ssh_ports, *ports)))[:MAX_LISTED_PORTS]
    labels = ", ".join(f"{port} ({names[port]})" if port in names else str(port) for port in listed)
    labels += f" and {len(ports) - len(listed)} more" if len(ports) > len(listed) else ""
    families = {family for _, family in cut_off}
    only_family = f"IPv{min(families)} " if len(families) < len(in_use) else ""
    problem = listener_problem(
        (listener for listener in listeners if listener.port == proxy.port), families, transparent=proxy.transparent
    )
    return (
        f"new {only_family}{proxy.transport.upper()} {'connections' if is_tcp else 'datagrams'} to "
        f"port{'s' if len(ports) > 1 else ''} {labels} will fail: they go to port {proxy.port}, but {problem}. "
        + ("You won't be able to log in again with SSH. " if ssh_ports else "")
        + f"{'Start' if problem == NO_PROXY else 'Fix'} the proxy, "
        + f"or add {ssh_ports or listed} to {proxy.section}.excludePorts"
    )
