"""Warn about traffic that the rules for containers miss."""

from __future__ import annotations

from collections.abc import Iterator

from meshnet.checks.lockout import REMOTE_CLIENTS
from meshnet.core.kernel.container_senders import TIMEOUT_SECONDS
from meshnet.core.kernel.engines import read_engine
from meshnet.core.kernel.facts import gather_facts
from meshnet.core.kernel.netlink.interfaces import read_interfaces
from meshnet.core.kernel.netns import CURRENT_NAMESPACE
from meshnet.core.model.captures import Capture
from meshnet.core.model.cidr import Cidr
from meshnet.core.model.flow import Flow, FlowTransport
from meshnet.core.model.names import matches_interface
from meshnet.core.model.observed.containers import Container, ContainerLink, NamedSender
from meshnet.core.model.observed.docker_dns import (
    REMEDY,
    describe_leak,
    own_queries,
    reached_from_host,
    servers_asked_from_host,
)
from meshnet.core.model.value import replace
from meshnet.host.combined_specs import CombinedSpecs

DNS_PORT = 53
DEFAULT_BRIDGE = "docker0"  # it has no embedded resolver


def container_warnings(combined: CombinedSpecs) -> Iterator[str]:
    names = {name for spec in combined.new for name in spec.container_names}
    for sender in combined.facts.containers:
        if sender.name in names:
            yield from _forgery(combined, sender)
            for link in sender.links:
                yield from _dns_leak(combined, sender, link)


def _forgery(combined: CombinedSpecs, sender: NamedSender) -> Iterator[str]:
    """A container that takes another MAC address gains nothing if that is confined too."""
    links = [link for link in sender.links if link.addresses]
    if sender.can_forge and any(
        _is_confined(combined, link, link.mac) > _is_confined(combined, link) for link in links
    ):
        yield (
            f"the container {sender.name} has NET_RAW or NET_ADMIN, so it can evade its rules with another MAC "
            "address. Drop these capabilities, or also reject its bridge with from.interfaces"
        )


def _is_confined(combined: CombinedSpecs, link: ContainerLink, mac: str | None = None, port: int = 443) -> bool:
    source = link.addresses[0]
    transport: FlowTransport = "udp" if port == DNS_PORT else "tcp"
    flow = Flow(
        "in",
        source.family,
        transport,
        source.network,
        REMOTE_CLIENTS[source.family],
        port=port,
        interface=link.bridge,
        mac=mac,
        forwarded=True,
    )
    return combined.predict(flow).disposition != "direct"


def _dns_leak(combined: CombinedSpecs, sender: NamedSender, link: ContainerLink) -> Iterator[str]:
    """A resolver on the bridge, such as podman's, asks from the host, where no rule for the container applies."""
    if not (link.addresses and _is_confined(combined, link, link.mac, DNS_PORT)):
        return
    leak = f"DNS leak: the container {sender.name} can still send names out through"
    source = link.addresses[0]
    for own in combined.addresses:
        query = Flow(
            "in", own.family, "udp", source.network, own.number, port=DNS_PORT, interface=link.bridge, mac=link.mac
        )
        is_served = any(
            listener.port == DNS_PORT and listener.address in (None, own.number) for listener in combined.listeners
        )
        is_gateway = (own.link, own.family) == (link.bridge, source.family)
        if is_gateway and is_served and combined.predict(query).disposition == "direct":
            yield f"{leak} the resolver on its bridge. Add a rule with `to: {{cidrs: [host], ports: [53]}}`"


def docker_dns_warnings(combined: CombinedSpecs) -> Iterator[str]:
    """Rules select containers by name, bridge, subnet or address, so ask what they do with each one's queries."""
    arriving = [capture for _, capture in combined.captures(only_new=True) if _confines_arriving_dns(capture)]
    if not (arriving and combined.hosts) or (engine := read_engine("docker", TIMEOUT_SECONDS)).state != "ready":
        return
    resolvers = gather_facts(CURRENT_NAMESPACE).resolvers
    names = [
        container.name
        for container in engine.containers
        if any(
            _stops_query(combined, container, server)
            for server in servers_asked_from_host(engine, container, resolvers)
        )
    ]
    if names:
        yield f"{describe_leak(names)}. {REMEDY}"
    if reached_from_host(engine, resolvers):
        for name in _unused_bridges(arriving):
            yield (
                f"DNS leak: if {name} is a Docker network, its containers can still send names out through Docker, "
                f"which asks this host's name servers. {REMEDY}"
            )


def _confines_arriving_dns(capture: Capture) -> bool:
    selector = capture.selector
    has_port = selector.ports is None or any(first <= DNS_PORT <= last for first, last in selector.ports)
    has_udp = selector.transports is None or "udp" in selector.transports
    return selector.direction == "in" and capture.action != "direct" and has_port and has_udp


def _stops_query(combined: CombinedSpecs, container: Container, server: Cidr) -> bool:
    """Return whether the rules would capture or reject a query that the container sent itself."""
    for network in container.networks:
        if not network.bridge:
            continue
        for source, target in own_queries(network.addresses, server, REMOTE_CLIENTS):
            query = Flow(
                "in",
                source.family,
                "udp",
                source.network,
                target,
                port=DNS_PORT,
                interface=network.bridge,
                mac=network.mac,
            )
            if combined.predict(replace(query, forwarded=True)).disposition != "direct":
                return True
    return False


def _unused_bridges(captures: list[Capture]) -> list[str]:
    """Return the selected interfaces that may get containers later: empty bridges, and missing ones named like one."""
    interfaces = read_interfaces()
    masters = {link.master for link in interfaces}
    unused = []
    for pattern in dict.fromkeys(
        name for capture in captures if not capture.selector.macs for name in capture.selector.interfaces or ()
    ):
        existing = [link for link in interfaces if matches_interface([pattern], link.name)]
        is_empty = all(link.kind == "bridge" and link.name not in masters for link in existing)
        if pattern != DEFAULT_BRIDGE and is_empty and (existing or pattern.startswith("br")):
            unused.append(pattern)
    return unused
