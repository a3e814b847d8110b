"""Cross-field checks for inbound UDP, gateways and backends."""

from collections.abc import Iterator

from meshnet.core.model.cidr import LOOPBACK, MULTICAST
from meshnet.core.model.spec import Routing, Spec
from meshnet.core.spec.conflict import Conflict

MAX_UDP_LISTENERS = 64


def _check_inbound_udp(spec: Spec) -> Iterator[Conflict]:
    inbound = spec.inbound
    involved = ("inbound.udpPort", "inbound.udpPorts", "inbound.mode")
    if inbound.udp_port is None:
        if inbound.udp_ports not in ("*", ()):
            hint = "set inbound.udpPort to the proxy's UDP port, such as 15006"
            yield Conflict("inbound.udpPorts", "has no effect without inbound.udpPort", hint, involved)
        return
    if inbound.connect_to == "loopback" and inbound.udp_ports == "*":
        message = '"loopback" with inbound.udpPorts set to "*" would expose every localhost-only service'
        hint = "list the application's ports in inbound.udpPorts, such as [443]"
        yield Conflict("inbound.connectTo", message, hint, (*involved, "inbound.connectTo"))
    if inbound.udp_port.is_single:
        return
    listener_count = inbound.udp_port.last - inbound.udp_port.first + 1
    ports = () if inbound.udp_ports == "*" else inbound.udp_ports
    hint = f"use a single port, such as {inbound.udp_port.first}"
    if inbound.mode != "redirect":
        yield Conflict("inbound.udpPort", f"mode {inbound.mode} does not support a port range", hint, involved)
    elif listener_count > MAX_UDP_LISTENERS:
        yield Conflict("inbound.udpPort", f"the range has more than {MAX_UDP_LISTENERS} ports", hint, involved)
    elif listener_count != sum(entry.last - entry.first + 1 for entry in ports):
        message = f"the range has {listener_count} ports, but needs one for each port in inbound.udpPorts"
        yield Conflict("inbound.udpPort", message, f"list {listener_count} ports there, or {hint}", involved)


def _check_udp_listeners(spec: Spec) -> Iterator[Conflict]:
    """Report UDP listeners that share a port with each other or with the application."""
    inbound = spec.inbound
    if inbound.udp_port is None or not inbound.udp_active:
        return
    others = {
        "outbound.udpPort": dict(spec.outbound.listeners).get("udp"),
        "dns.port": spec.dns.port if spec.dns.capture != "off" else None,
    }
    for path, port in others.items():
        if port is not None and inbound.udp_port.covers(port):
            message = f"port {port} is already used by {path}"
            yield Conflict("inbound.udpPort", message, "use a different port", ("inbound.udpPort", path))
    if inbound.udp_ports == "*":
        return
    for ports in inbound.udp_ports:
        if ports.is_single and inbound.udp_port.covers(ports.first):
            message = f"port {ports} is also the application's port in inbound.udpPorts"
            yield Conflict("inbound.udpPort", message, "use a different port", ("inbound.udpPort", "inbound.udpPorts"))


def _check_outbound_source(spec: Spec) -> Iterator[Conflict]:
    outbound = spec.outbound
    involved = ("outbound.originalSource", "outbound.originalPort", "outbound.mode", "interfaces")
    if outbound.original_source and not (outbound.active and spec.interfaces.all_guests):
        message = "has no effect, because no forwarded traffic is intercepted"
        hint = "list the clients' interfaces in interfaces.guest"
        yield Conflict("outbound.originalSource", message, hint, involved)
    if outbound.original_port and not (outbound.original_source and outbound.mode == "tproxy"):
        message = "the client's port can only be kept together with its address, and without NAT"
        hint = "set outbound.originalSource to true and outbound.mode to tproxy"
        yield Conflict("outbound.originalPort", message, hint, involved)


def check_replies(routing: Routing) -> Iterator[Conflict]:
    if not routing.reply_via:
        for path, entries in (("routing.replyPorts", routing.reply_ports), ("routing.replyMacs", routing.reply_macs)):
            if entries:
                hint = "set routing.replyVia to the front proxy's address"
                yield Conflict(path, "has no effect without routing.replyVia", hint, ("routing",))
        return
    if not routing.reply_ports:
        hint = "list the backend server's ports in routing.replyPorts, such as [8080]"
        yield Conflict("routing.replyVia", "no ports are selected", hint, ("routing",))
    if any(ports.covers(65535) for ports in routing.reply_ports):
        yield Conflict("routing.replyPorts", "the kernel cannot route by port 65535", "end at 65534", ("routing",))
    if len({address.family for address in routing.reply_via}) < len(routing.reply_via):
        yield Conflict("routing.replyVia", "two addresses of one family", "use one for each family", ("routing",))
    for address in routing.reply_via:
        if not address.network or any(cidrs[address.family].covers(address) for cidrs in (LOOPBACK, MULTICAST)):
            message = f"{address.address} is not the address of another host"
            yield Conflict("routing.replyVia", message, "on the proxy's own host, use routing.returnPath", ("routing",))
    if routing.reply_table == routing.table:
        message = f"table {routing.table} is already used by routing.table"
        yield Conflict("routing.replyTable", message, "use a different table", ("routing",))


def _check_backend(spec: Spec) -> Iterator[Conflict]:
    routing = spec.routing
    yield from check_replies(routing)
    if routing.reply_via and routing.reply_macs and (spec.intercepts_anything or spec.outbound.otherwise == "reject"):
        message = "cannot be combined with interception, which uses the same connection mark bits"
        hint = "remove routing.replyMacs, and give the front proxy its own port in routing.replyPorts"
        yield Conflict("routing.replyMacs", message, hint, ("routing", "inbound", "outbound", "dns"))


HOST_CHECKS = (_check_inbound_udp, _check_udp_listeners, _check_outbound_source, _check_backend)
