"""Simulated NAT (the kernel's nf_nat_core.c).

A connection's first packet sets up the translation, which is stored in the connection's reply tuple. Every packet of
the connection is then rewritten to match it.
"""

from __future__ import annotations

from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.packet import NEW, RELATED, Connection, FiveTuple, Packet
from meshnet.simulate.stack.conntrack import Connections
from meshnet.simulate.stack.routing import LINK_LOCAL6, Routing, is_loopback

SNAT_HOOKS = frozenset(("INPUT", "POSTROUTING"))
LOCALHOST = {4: 0x7F000001, 6: 1}
FIRST_UNPRIVILEGED_PORT = 1024
NO_INTERFACE_ADDRESS = "the interface has no address"


def invert_tuple(five_tuple: FiveTuple) -> FiveTuple:
    """Return the tuple with its source and destination swapped."""
    protocol, source, source_port, destination, port = five_tuple
    return protocol, destination, port, source, source_port


def needs_rule_lookup(packet: Packet) -> bool:
    """Return whether the packet must go through the nat chains at its current hook.

    Only a connection's first packet does, once for destination NAT and once for source NAT.
    """
    connection = packet.connection
    if connection is None or packet.state not in (NEW, RELATED):
        return False
    return not (connection.snat_decided if packet.hook in SNAT_HOOKS else connection.dnat_decided)


def rewrite_packet(packet: Packet, connections: Connections) -> bool:
    """Rewrite the packet according to its connection's translation, and return whether it changed.

    Call this after the nat chains of a hook.
    """
    connection = packet.connection
    if connection is None:
        return False
    rewrites_source = packet.hook in SNAT_HOOKS
    if needs_rule_lookup(packet):  # this is still true after the nat chains only if no NAT rule matched
        _record_no_translation(packet, connection, connections)
    # Replies are translated in reverse: DNAT changes their source, and SNAT their destination.
    is_snat = rewrites_source != packet.reply
    if not (connection.source_translated if is_snat else connection.destination_translated):
        return False
    opposite_tuple = connection.original if packet.reply else connection.reply
    _, source, source_port, destination, port = invert_tuple(opposite_tuple)
    before = packet.five_tuple()
    if rewrites_source:
        packet.source = source
        packet.source_port = source_port
    else:
        packet.destination = destination
        packet.port = port
    return packet.five_tuple() != before


def _record_no_translation(packet: Packet, connection: Connection, connections: Connections) -> None:
    """Record that no NAT rule applies to the connection at this hook (nf_nat_alloc_null_binding).

    The source port is still changed if the tuple collides with another connection's.
    """
    if packet.hook not in SNAT_HOOKS:
        connection.dnat_decided = True
        return
    connection.snat_decided = True
    if connections.is_tuple_in_use(connection.reply, connection):
        _reassign_source_port(connection, connections)


def _reassign_source_port(connection: Connection, connections: Connections) -> None:
    """Translate the connection's source port to the first free port."""
    protocol, source, source_port, destination, port = invert_tuple(connection.reply)
    for candidate in range(FIRST_UNPRIVILEGED_PORT, 65536):
        reply = invert_tuple((protocol, source, candidate, destination, port))
        if candidate != source_port and not connections.is_tuple_in_use(reply, connection):
            connection.reply = reply
            connection.source_translated = True
            return


def translate(packet: Packet, target: Translate, routing: Routing, connections: Connections) -> str:
    """Set up the translation for a NAT target (DNAT, REDIRECT, SNAT or MASQUERADE).

    Returns "" on success, otherwise a message. The message NO_INTERFACE_ADDRESS means that the kernel drops the packet.
    The other messages explain why the new address or port cannot be predicted.
    """
    connection = packet.connection
    if connection is None:
        return ""
    if not packet.has_ports:  # an ICMP packet's port field is its type, which NAT leaves alone
        target = replace(target, ports=None)
    if target.changes_source:
        return _set_up_snat(packet, connection, target, routing, connections)
    address = target.addresses[0] if target.addresses else None
    if target.kind == "REDIRECT":
        address = _redirect_address(packet, routing)
        if address is None:
            return NO_INTERFACE_ADDRESS
    elif _has_multiple_values(target.addresses):
        return "the kernel chooses one of several addresses"
    _set_up_dnat(packet, connection, target, address, connections)
    return "the kernel chooses a port at random" if _uses_random_port(target) else ""


def _has_multiple_values(value_range: tuple[int, int] | None) -> bool:
    if value_range is None:
        return False
    first, last = value_range
    return first != last


def _uses_random_port(target: Translate) -> bool:
    return _has_multiple_values(target.ports) and target.is_random and target.base_port is None


def _redirect_address(packet: Packet, routing: Routing) -> int | None:
    """Return the destination address that REDIRECT uses, or None if there is none (nf_nat_redirect.c).

    Locally generated packets go to localhost. Others go to the first suitable address of the incoming interface.
    """
    if packet.hook == "OUTPUT":
        return LOCALHOST[packet.family]
    link = routing.links.get(packet.in_interface)
    if link is None:
        return None
    if packet.family == 4:
        return link.primary_address(4)
    addresses = [address.number for address in link.addresses if address.family == 6]
    # A described network may leave out its link-local addresses, which a real interface has.
    scopes = ("link", "global") if _is_link_multicast(packet.destination) else (_scope(packet.destination),)
    return next((address for scope in scopes for address in addresses if _scope(address) == scope), None)


def _is_link_multicast(address: int) -> bool:
    """Return whether an IPv6 address is in ff02::/16, with any flags."""
    return (address >> 112) & 0xFF0F == 0xFF02


def _scope(address: int) -> str:
    """Return the scope of an IPv6 unicast address: "node", "link" or "global" (ipv6_addr_scope)."""
    if is_loopback(6, address):
        return "node"
    return "link" if LINK_LOCAL6.contains(6, address) else "global"


def _set_up_dnat(
    packet: Packet, connection: Connection, target: Translate, address: int | None, connections: Connections
) -> None:
    """Set up destination NAT for the connection. If ``address`` is None, only the port changes."""
    protocol, source, source_port, destination, port = invert_tuple(connection.reply)
    if address is not None:
        destination = address
    if target.ports is not None:
        port = _choose_port(connection, (protocol, source, source_port, destination, port), target, connections)
    translated = (protocol, source, source_port, destination, port)
    if translated != invert_tuple(connection.reply):
        connection.reply = invert_tuple(translated)
        connection.destination_translated = True
    connection.dnat_decided = True
    packet.redirected = True


def _choose_port(connection: Connection, five_tuple: FiveTuple, target: Translate, connections: Connections) -> int:
    """Choose a destination port from the target's range (nf_nat_l4proto_unique_tuple).

    Unless the range is shifted, keep the current port if it is in range and free. Otherwise take the first free port.
    """
    assert target.ports is not None
    protocol, source, source_port, destination, current_port = five_tuple
    first, last = target.ports
    if first == last:
        return first

    def is_free(port: int) -> bool:
        return not connections.is_tuple_in_use(
            invert_tuple((protocol, source, source_port, destination, port)), connection
        )

    if target.base_port is None and first <= current_port <= last and is_free(current_port):
        return current_port
    size = last - first + 1
    # A shifted range maps ports one to one: with 5000-5010/80, port 80 becomes 5000 and port 81 becomes 5001.
    # The kernel's offset has 16 bits, so it wraps for a port below the base.
    offset = 0 if target.base_port is None else current_port - target.base_port
    for step in range(size):
        port = first + ((offset + step) & 0xFFFF) % size
        if is_free(port):
            return port
    return first  # every port is in use


def _set_up_snat(
    packet: Packet, connection: Connection, target: Translate, routing: Routing, connections: Connections
) -> str:
    """Set up source NAT for the connection. Return "" on success, or the reason why no address can be chosen.

    If the source port is outside the target's port range, it becomes the first port of that range. (The real kernel
    picks one at random.)
    """
    address = target.addresses[0] if target.addresses else None
    if target.kind == "MASQUERADE":
        gateway = packet.route.gateway if packet.route else None
        address = routing.select_source(packet.out_interface, packet.destination, gateway)
        if address is None:
            return NO_INTERFACE_ADDRESS
    elif _has_multiple_values(target.addresses):
        return "the kernel chooses one of several addresses"
    protocol, source, source_port, destination, port = invert_tuple(connection.reply)
    if address is not None:
        source = address
    if target.ports is not None:
        first_port, last_port = target.ports
        if not first_port <= source_port <= last_port:
            source_port = first_port
    translated = (protocol, source, source_port, destination, port)
    if translated != invert_tuple(connection.reply):
        connection.reply = invert_tuple(translated)
        connection.source_translated = True
    connection.snat_decided = True
    if connections.is_tuple_in_use(connection.reply, connection):
        _reassign_source_port(connection, connections)
    return ""
