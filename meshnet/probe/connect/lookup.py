"""Send one query from a made-up application through the DNS proxy, and answer it in place of the proxy's resolver.

The name is a random number under ``.invalid``. The rules recognise each datagram that has this name, whichever resolver
the proxy asks, and leave all other queries alone. Digits survive a resolver that changes the case of letters.
"""

from __future__ import annotations

import secrets
import socket
from contextlib import ExitStack, suppress

from meshnet.core.kernel.netlink import conntrack
from meshnet.core.kernel.packet_headers import UDP_HEADER_BYTES, Segment
from meshnet.core.model.cidr import LOOPBACK, Family, format_address
from meshnet.core.model.flow import Flow
from meshnet.probe.connect.diversion import HELD, IP, LOOPED, attach_servers, diverting, has_counted
from meshnet.probe.connect.outbound_verdict import RCODES as RCODES
from meshnet.probe.connect.outbound_verdict import RESOLVED, QueryEvidence, judge_query
from meshnet.probe.connect.outbound_verdict import SERVFAIL as SERVFAIL
from meshnet.probe.stage_results import ConnectionResult
from meshnet.probe.traffic import craft, sink
from meshnet.probe.traffic.client import open_as_sender
from meshnet.probe.traffic.connections import readable
from meshnet.probe.traffic.frames import parse_frame
from meshnet.probe.traffic.network import ProbeTestbed
from meshnet.proxy.wire import dns_message

LABEL_DIGITS = 15
"""With its length, the label then has the 128 bits that one nft match can compare."""

TRY_SECONDS = 2.5
TRIES = 2
ALL_PROTOCOLS = 3
MAX_DATAGRAM_BYTES = 4096
ANSWERED_ADDRESS = "192.0.2.1"
DOCKER_RESOLVER = "127.0.0.11"
"""It may pass queries on from outside the pod, where no rule of ours can hold them."""

ONWARD = "onward"
"""The chain that counts the queries which the DNS proxy sends, wherever they go."""


def look_up(testbed: ProbeTestbed, flow: Flow, uplink: str) -> ConnectionResult:
    """Send the flow's query, and return the verdict. Replies arrive on ``uplink``. Call this in the pod."""
    attach_servers(testbed, uplink)
    label = "".join(secrets.choice("0123456789") for _ in range(LABEL_DIGITS))
    source_port = testbed.reserve(flow, testbed.client_ports())
    evidence = QueryEvidence([])
    with ExitStack() as stack:
        for family in testbed.families:
            _divert(testbed, family, label, source_port, stack)
        _converse(testbed, flow, label, source_port, evidence)
        if evidence.rcode not in RESOLVED:
            evidence.has_looped = any(has_counted(family, LOOPED) for family in testbed.families)
            evidence.is_held = any(has_counted(family, HELD) for family in testbed.families)
            evidence.is_sent_on = any(has_counted(family, ONWARD) for family in testbed.families)
    _forget(evidence.forwarded)
    return judge_query(flow, evidence, source_port, testbed.spec.dns.port)


def _divert(testbed: ProbeTestbed, family: Family, label: str, source_port: int, stack: ExitStack) -> None:
    name = bytes([len(label)]) + label.encode()
    offset = UDP_HEADER_BYTES + dns_message.HEADER.size
    ours = f"meta l4proto udp @th,{8 * offset},{8 * len(name)} 0x{name.hex()}"
    loopback = LOOPBACK[family]
    own = [
        address for address in testbed.layout.own_addresses if address[0] == family and not loopback.contains(*address)
    ]
    pod = ", ".join([str(loopback), *(format_address(*address) for address in own)])
    leaving = f"{IP[family]} daddr != {{ {pod} }}"
    looping = f"udp dport {testbed.spec.dns.port} udp sport != {source_port} {IP[family]} daddr {{ {pod} }}"
    onward = f"{ours} udp sport != {{ {source_port}, {testbed.spec.dns.port} }}"
    counting = f"chain {ONWARD} {{ type filter hook output priority {sink.AFTER_CONNTRACK}; {onward} counter; }}"
    held = f"ip daddr {DOCKER_RESOLVER}" if family == 4 else ""
    stack.enter_context(diverting(testbed, family, ours, leaving=leaving, looping=looping, held=held, extra=counting))


def _converse(testbed: ProbeTestbed, flow: Flow, label: str, source_port: int, evidence: QueryEvidence) -> None:
    query = dns_message.build_query(f"{label}.invalid", dns_message.A)
    with testbed.peer.entered():
        resolver = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ALL_PROTOCOLS))
    with resolver, open_as_sender(flow) as client:
        resolver.bind((testbed.veths[0].peer_interface, ALL_PROTOCOLS))
        client.bind((format_address(flow.family, flow.source), source_port))
        try:
            client.connect((format_address(flow.family, flow.destination), flow.port))
            for _ in range(TRIES):
                with suppress(PermissionError):  # a rule has dropped it
                    client.send(query)
                for sock in readable(resolver, client, seconds=TRY_SECONDS):
                    if sock is resolver:
                        _answer(testbed, resolver, evidence)
                    elif len(reply := client.recv(MAX_DATAGRAM_BYTES)) >= dns_message.HEADER.size:
                        evidence.rcode = reply[3] & dns_message.RCODE_MASK
                        return
        except OSError:
            evidence.is_refused = True


def _answer(testbed: ProbeTestbed, resolver: socket.socket, evidence: QueryEvidence) -> None:
    """Answer a frame on the temporary link. Frames, unlike a socket, serve any address and port."""
    segment = parse_frame(resolver.recv(MAX_DATAGRAM_BYTES))
    query = dns_message.parse_query(segment.payload) if segment and segment.transport == "udp" else None
    if segment is None or query is None:
        return
    evidence.forwarded.append(segment)
    records = (
        dns_message.address_records(dns_message.A, [ANSWERED_ADDRESS]) if query.record_type == dns_message.A else []
    )
    veth = testbed.veths[0]
    resolver.send(craft.datagram_reply(segment, dns_message.build_reply(query, records), (veth.peer_mac, veth.pod_mac)))


def _forget(forwarded: list[Segment]) -> None:
    for segment in forwarded:
        ends = (segment.source, segment.source_port), (segment.destination, segment.port)
        may_match = conntrack.mentioning(segment.family, (), [segment.source_port])
        entries = conntrack.iter_entries(segment.family, (socket.IPPROTO_UDP,), may_match)
        conntrack.delete_entries([entry for entry in entries if entry.original == ends])
