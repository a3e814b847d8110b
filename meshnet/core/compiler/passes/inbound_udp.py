"""Intercept UDP datagrams to the pod's own addresses (``inbound.udpPort``), with TPROXY or REDIRECT."""

from collections.abc import Iterator

from meshnet.core.compiler.common import TO_THIS_HOST, sidecar_identities
from meshnet.core.compiler.draft import OUTPUT_CHAIN, PREROUTING_CHAIN, UDP_CHAIN, Draft
from meshnet.core.model.cidr import LOCALHOST
from meshnet.core.model.hooks import TableName
from meshnet.core.model.names import ZONE_INBOUND_UDP
from meshnet.core.model.ports import PortRange
from meshnet.core.model.spec import Inbound, port
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.addresses import source
from meshnet.core.rules.extensions.conntrack import in_direction
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.nat import redirect_to
from meshnet.core.rules.extensions.ports import destination_ports, source_ports
from meshnet.core.rules.extensions.protocol import UDP
from meshnet.core.rules.extensions.tproxy import tproxy_to
from meshnet.core.rules.extensions.track import zone
from meshnet.core.rules.extensions.verdicts import Jump, Return
from meshnet.core.rules.match import Match

FIELD = "inbound.udpPorts"
EPHEMERAL_PORTS = PortRange(32768, 60999)
"""The default of net.ipv4.ip_local_port_range."""


def intercept(draft: Draft) -> None:
    """Send inbound datagrams to the sidecar's UDP listeners."""
    inbound = draft.spec.inbound
    if not inbound.udp_active:
        return
    if inbound.mode == "tproxy":
        _intercept_with_tproxy(draft)
    else:
        _intercept_with_redirect(draft)


def _intercept_with_tproxy(draft: Draft) -> None:
    # Unlike nat, mangle also sees the replies to the pod's own datagrams.
    _enter_chain(draft, "mangle", [in_direction("ORIGINAL")])
    rule_id = "in.udp.capture"
    mark = draft.spec.marks.inbound_mark
    if draft.intent.avoids_marks:
        rule_id += "-unmarked"
        mark = replace(mark, number=0)
    for listener, matches in _listener_matches(draft.spec.inbound):
        for family in draft.families:
            target = tproxy_to(listener, mark, LOCALHOST[family].network)
            draft.add(("mangle", UDP_CHAIN), rule_id, matches, target, FIELD, family)


def _intercept_with_redirect(draft: Draft) -> None:
    _enter_chain(draft, "nat", [])
    for listener, matches in _listener_matches(draft.spec.inbound):
        draft.add(("nat", UDP_CHAIN), f"in.udp.capture-{listener}", matches, redirect_to(port(listener)), FIELD)


def _listener_matches(inbound: Inbound) -> Iterator[tuple[int, list[Match]]]:
    """Yield the port of each UDP listener, and the matches for the datagrams that it gets."""
    for listener, ports in inbound.udp_listeners:
        if ports == "*":
            yield listener, [UDP]
        else:
            yield listener, [UDP, destination_ports(ports)]


def assign_zone(draft: Draft) -> None:
    """Track intercepted flows and the proxy's answers separately from what the application itself sends."""
    inbound = draft.spec.inbound
    ports = server_ports(inbound)
    if not ports:
        return
    _enter_chain(draft, "raw", [])
    draft.add(("raw", UDP_CHAIN), "in.udp.zone", [UDP, destination_ports(ports)], zone(ZONE_INBOUND_UDP), FIELD)
    listener_ports = tuple(port(listener) for listener, _ in inbound.udp_listeners)
    # After REDIRECT, the raw table sees an answer before NAT restores its source port.
    answer_ports = ports if inbound.mode == "tproxy" else listener_ports
    for suffix, field, from_sidecar in sidecar_identities(draft.spec):
        answer = [Interface("out", ("lo",), negated=True), UDP, source_ports(answer_ports), from_sidecar]
        draft.add(("raw", OUTPUT_CHAIN), f"out.udp.zone-{suffix}", answer, zone(ZONE_INBOUND_UDP), field)


def server_ports(inbound: Inbound) -> tuple[PortRange, ...]:
    """Return the intercepted ports if none of them can belong to a client, whose replies must reach it directly."""
    if not inbound.udp_active or inbound.udp_ports == "*":
        return ()
    for ports in inbound.udp_ports:
        has_ephemeral_ports = ports.first <= EPHEMERAL_PORTS.last and ports.last >= EPHEMERAL_PORTS.first
        if has_ephemeral_ports and not ports.is_single:
            return ()
    return inbound.udp_ports


def _enter_chain(draft: Draft, table: TableName, extra_matches: list[Match]) -> None:
    """Send datagrams to the UDP chain, and start that chain with the inbound exclusions."""
    inbound = draft.spec.inbound
    matches = [Interface("in", ("lo",), negated=True), UDP, *extra_matches, TO_THIS_HOST]
    draft.add((table, PREROUTING_CHAIN), "in.udp.enter", matches, Jump(UDP_CHAIN), "inbound.udpPort")
    for family, cidrs in draft.group_by_family(inbound.excluded_cidrs):
        draft.add((table, UDP_CHAIN), "in.udp.sources", [source(cidrs)], Return(), "inbound.excludeSources", family)
    if inbound.exclude_ports:
        matches = [UDP, destination_ports(inbound.exclude_ports)]
        draft.add((table, UDP_CHAIN), "in.udp.ports", matches, Return(), "inbound.excludePorts")
