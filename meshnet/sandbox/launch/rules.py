"""The sandbox's netfilter rules, which are compiled from an ordinary spec."""

from __future__ import annotations

from meshnet.core.model.cidr import Family, parse_cidr
from meshnet.core.model.spec import Dns, Inbound, Outbound, Sidecar, Spec

TCP_PORT = 15001
UDP_PORT = 15002
DNS_PORT = 15053
RESERVED_PORTS = frozenset((TCP_PORT, UDP_PORT, DNS_PORT))

UNUSED_MARK = 0x53B
"""A spec must identify the proxy's traffic somehow. This mark never matches, because nothing inside can set marks."""


def sandbox_spec(families: tuple[Family, ...], *, udp: bool = False) -> Spec:
    """Return a spec that redirects TCP, DNS and optionally UDP to the proxy, and rejects all other traffic."""
    outbound = Outbound(
        port=TCP_PORT, otherwise="reject", udp_port=UDP_PORT if udp else None, loopback_cidr=parse_cidr("127.0.0.0/8")
    )
    return Spec(
        name="sandbox",
        families=families,
        sidecar=Sidecar(uids=(), gids=(), mark=UNUSED_MARK),  # the proxy runs outside, so no traffic is exempt
        inbound=Inbound(mode="none"),
        outbound=outbound,
        dns=Dns(capture="all", port=DNS_PORT),
    )
