"""Warn if IP forwarding is off on a gateway, or on where an Interception expects a pod."""

from collections.abc import Iterator
from itertools import islice, product

from meshnet.checks.lockout import REMOTE_CLIENTS
from meshnet.core.compiler.common import uses_outbound_tproxy
from meshnet.core.kernel import links
from meshnet.core.kernel.netlink import rtnetlink
from meshnet.core.kernel.release import kernel_has_ipv6
from meshnet.core.model.captures import Addresses, Capture
from meshnet.core.model.cidr import Family, format_address
from meshnet.core.model.flow import Flow, FlowTransport
from meshnet.core.model.names import matches_interface
from meshnet.core.model.observed.network import FORWARDING_SYSCTLS
from meshnet.host.combined_specs import CombinedSpecs

TRANSPORTS: tuple[FlowTransport, ...] = ("tcp", "udp")
WEB_PORT = 443
MAX_SAMPLES = 4


def forwarding_warnings(combined: CombinedSpecs) -> Iterator[str]:
    """Yield a message for each family in which a new Host leaves a client's connection direct, but can't forward it."""
    captures = [
        capture
        for spec, capture in combined.captures(only_new=True)
        if spec.name in combined.hosts and capture.selector.direction == "in"
    ]
    gateways = [capture for capture in captures if capture.is_proxied]
    gateways = list(islice((capture for capture in gateways if _is_for_others(combined, capture)), MAX_SAMPLES))
    exemptions = [capture for capture in captures if capture.action == "direct"][:MAX_SAMPLES]
    for family, sysctl in FORWARDING_SYSCTLS.items():
        is_missing = family == 6 and not kernel_has_ipv6()
        if is_missing or links.read_sysctl(combined.namespace, sysctl) != "0":
            continue
        flows = (flow for capture in gateways for flow in _flows(combined, capture, exemptions, family))
        if flow := next((flow for flow in flows if _is_lost(combined, flow)), None):
            caution = ". If the uplink gets its route from router advertisements, first set its accept_ra to 2"
            yield (
                f"IPv{family} forwarding is off, so the clients' traffic that the rules leave direct is dropped, such "
                f"as {flow.transport.upper()} to {format_address(family, flow.destination)}. "
                f"Run `sysctl -w {sysctl}=1`, and add that setting to /etc/sysctl.d" + (caution if family == 6 else "")
            )


def _is_for_others(combined: CombinedSpecs, capture: Capture) -> bool:
    """Return whether a rule treats this host as its senders' router."""
    targets = capture.selector.destinations
    return targets is None or bool(targets.remote) or targets.listed - combined.own != Addresses()


def _flows(combined: CombinedSpecs, gateway: Capture, exemptions: list[Capture], family: Family) -> Iterator[Flow]:
    """Yield connections from the clients of a rule, first to what is exempt."""
    selector = gateway.selector
    addresses = (
        address
        for address in combined.addresses
        if address.family == family and matches_interface(selector.interfaces or ("+",), address.link)
    )
    lists = (
        capture.selector.destinations.listed.ranges(family) for capture in exemptions if capture.selector.destinations
    )
    targets = [*(ranges[0][1] for ranges in lists if ranges), REMOTE_CLIENTS[family]]
    ports = [*(capture.selector.ports[0][0] for capture in exemptions if capture.selector.ports), WEB_PORT]
    mac = selector.macs[0] if selector.macs else None
    for address in islice(addresses, MAX_SAMPLES):
        sources = selector.sources.ranges(family) if selector.sources else ((0, address.subnet.last),)
        for (_, source), transport, target, port in product(sources[:1], TRANSPORTS, targets, ports):
            yield Flow(
                "in", family, transport, source, target, port=port, interface=address.link, forwarded=True, mac=mac
            )


def _is_lost(combined: CombinedSpecs, flow: Flow) -> bool:
    """Without a route, forwarding wouldn't help. In IPv4, one interface can forward while the others don't."""
    route = rtnetlink.route_to(flow.family, flow.destination)
    if route is None or route.kind != "unicast" or combined.predict(flow).disposition != "direct":
        return False
    return (
        flow.family == 6 or links.read_sysctl(combined.namespace, f"net/ipv4/conf/{flow.interface}/forwarding") == "0"
    )


def router_warnings(combined: CombinedSpecs) -> Iterator[str]:
    """Yield a message if a new Interception treats this router as if it were a pod."""
    spec = combined.new_interception
    if spec is None or spec.interfaces.all_guests or spec.profile == "istio":
        return
    inbound, outbound = spec.inbound, spec.outbound
    routed = [
        {address.link for address in combined.addresses if address.family == family}
        for family in combined.families
        if links.read_sysctl(combined.namespace, FORWARDING_SYSCTLS[family]) != "0"
    ]
    hint = "For a gateway, use kind: Host, or list the clients' interfaces in interfaces.guest"
    if inbound.active:
        # A pod inherits forwarding from its node, but has a single interface.
        is_router = any(len(names) > 1 for names in routed)
        if is_router and "tproxy" in (inbound.mode, outbound.mode):
            yield f"this host forwards packets, and forwarded connections count as inbound ones. {hint}"
    elif any(routed) and uses_outbound_tproxy(spec) and outbound.users == outbound.cgroups == "*":
        yield f"this host forwards packets, but only its own connections are intercepted. {hint}"
