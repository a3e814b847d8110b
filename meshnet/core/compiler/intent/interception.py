"""Translate the outbound and DNS settings of an ``Interception`` to captures, for local processes and for guests."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from meshnet.core.compiler.common import (
    captures_dns,
    captures_excluded_dns,
    captures_guest_dns,
    guest_ports,
    intercepted_loopback_cidrs,
    preserves_source,
)
from meshnet.core.model.captures import Action, Addresses, Capture, CaptureList, Destinations, Selector
from meshnet.core.model.cidr import LOCALHOST, MULTICAST, Cidr, Family
from meshnet.core.model.marks import Mark
from meshnet.core.model.ports import PortRange, Transport
from meshnet.core.model.ranges import Ranges, merge_ranges
from meshnet.core.model.spec import IdRange, Spec
from meshnet.core.model.value import replace

TCP_AND_UDP: tuple[Transport, ...] = ("udp", "tcp")
EVERYWHERE = Addresses.of((Cidr(4, 0, 0), Cidr(6, 0, 0)))
GROUP_ADDRESSES = Destinations(Addresses.of(MULTICAST.values()), broadcast=True)
LOCAL = Selector("out")
ON_LOOPBACK = Selector("out", ("lo",))


def outbound_captures(spec: Spec, families: tuple[Family, ...]) -> CaptureList:
    """Return the captures of a resolved spec, without its inbound ones."""
    return CaptureList(
        spec.name,
        families,
        tuple(_sidecar(spec)),
        (*_excluded_interfaces(spec), *_guests(spec), *_local(spec)),
        takes_open_connections=spec.enrol == "any-segment",
        tproxy_mark=spec.marks.connection_mark,
        is_sealed=spec.outbound.otherwise == "reject",
    )


def all_captures(spec: Spec, families: tuple[Family, ...]) -> CaptureList:
    """Describe a whole resolved spec, apart from the connections that the sidecar makes to its own pod."""
    captures = outbound_captures(spec, families)
    return replace(captures, captures=(*captures.captures, *_inbound(spec)))


def _sidecar(spec: Spec) -> Iterator[Capture]:
    """Yield a ``direct`` capture for each way to recognise the sidecar's own traffic."""
    sidecar = spec.sidecar
    inbound = spec.inbound
    marks = spec.marks
    if inbound.uses_passthrough:
        sources = Addresses.of((spec.passthrough.ipv4, spec.passthrough.ipv6))
        yield _direct(replace(ON_LOOPBACK, sources=sources), "passthrough")
    if preserves_source(spec):
        yield _direct(Selector("out", marks=(marks.inbound_mark,), transports=("tcp",)), "inbound.originalSource")
    if sidecar.mark is not None:
        own_marks = [Mark(sidecar.mark, marks.mask)]
        if inbound.mode == "tproxy" and inbound.active and inbound.own_pod:
            own_marks.append(marks.outbound_mark)  # it replaces the sidecar's mark on the way to its own pod
        yield _direct(Selector("out", marks=tuple(own_marks)), "sidecar.mark")
    if sidecar.uids:
        yield _direct(Selector("out", users=_numbers(sidecar.uids)), "sidecar.uids")
    if sidecar.gids:
        yield _direct(Selector("out", groups=_numbers(sidecar.gids)), "sidecar.gids")


def _local(spec: Spec) -> Iterator[Capture]:
    """Yield the captures for the connections of local processes, in their order of precedence."""
    outbound = spec.outbound
    if spec.interfaces.exclude:
        yield _direct(Selector("out", spec.interfaces.exclude), "interfaces.exclude")
    is_dns_first = captures_excluded_dns(spec)
    if not is_dns_first:
        yield from _exclusions(spec, LOCAL)
    yield from _excluded_owners(spec)
    service = Selector(
        "out",
        users=None if outbound.users == "*" else _ranges(ids for ids in outbound.users if isinstance(ids, IdRange)),
        cgroups=None if outbound.cgroups == "*" else outbound.cgroups,
    )
    application = replace(service, groups=None if outbound.groups == "*" else _numbers(outbound.groups))
    yield from _dns(spec, application)
    if is_dns_first:
        yield from _exclusions(spec, LOCAL)
    yield from _loopback(spec, replace(application, interfaces=("lo",)))
    yield _direct(ON_LOOPBACK, "outbound.loopbackCidr")
    yield from _group_addresses(spec, service, outbound.otherwise)
    yield from _proxied(spec, application, outbound.ports)
    if outbound.otherwise == "reject":
        yield Capture(service, "reject", "outbound.otherwise")


def _excluded_interfaces(spec: Spec) -> Iterator[Capture]:
    """Yield the captures for traffic that arrives on ``interfaces.exclude``."""
    interfaces = spec.interfaces
    if not interfaces.exclude:
        return
    if interfaces.guest and spec.has_guests_before_exclusions:
        yield from _proxied(spec, Selector("in", interfaces.guest), ())
    yield _direct(Selector("in", interfaces.exclude), "interfaces.exclude")


def _guests(spec: Spec) -> Iterator[Capture]:
    """Yield the captures for the connections of guests, such as a virtual machine in the pod.

    Each step covers all guests before the next one, because two entries may name the same interface.
    """
    interfaces = spec.interfaces
    guests = [Selector("in", interfaces.guest)] if interfaces.guest else []
    queries: list[Capture] = []
    for network in interfaces.networks:
        families = Addresses.of(Cidr(cidr.family, 0, 0) for cidr in network.cidrs)
        selector = Selector("in", (network.interface,))
        guests.append(_to(selector, families - Addresses.of(network.cidrs)))
        # A resolver may be inside the guests' network. A TCP connection there may be meant for a server in the pod.
        resolvers = _to(selector, families - Addresses.of(spec.outbound.exclude_cidrs))
        queries += _dns(spec, resolvers, ("udp",))
    if not spec.inbound.has_istio_proxy:
        for guest in guests:
            yield from _exclusions(spec, guest)
            yield from _dns(spec, guest)
    if captures_guest_dns(spec):
        yield from queries
    if guests and spec.outbound.mode == "tproxy":
        yield _direct(Selector("in", interfaces.all_guests, destinations=Destinations(own=True)), "outbound.mode")
        yield from _group_addresses(spec, Selector("in", interfaces.all_guests), "direct")
    for guest in guests:
        yield from _proxied(spec, guest, guest_ports(spec))
    for guest in guests:
        yield _direct(guest, "interfaces")


def _inbound(spec: Spec) -> Iterator[Capture]:
    inbound = spec.inbound
    if inbound.mode == "none":
        return
    if inbound.excluded_cidrs:
        yield _direct(Selector("in", sources=Addresses.of(inbound.excluded_cidrs)), "inbound.excludeSources")
    if inbound.tunnel_port is not None:
        yield _direct(Selector("in", transports=("tcp",), ports=_numbers([inbound.tunnel_port])), "inbound.tunnelPort")
    if inbound.exclude_ports:
        excluded = Selector("in", transports=TCP_AND_UDP, ports=_ranges(inbound.exclude_ports))
        yield _direct(excluded, "inbound.excludePorts")
    if inbound.active:
        selector = Selector("in", transports=("tcp",), ports=None if inbound.ports == "*" else _ranges(inbound.ports))
        yield Capture(selector, inbound.mode, "inbound.ports", inbound.port.first, "inbound-proxy")
    for listener, ports in inbound.udp_listeners:
        selector = Selector("in", transports=("udp",), destinations=Destinations(own=True))
        selector = replace(selector, ports=None if ports == "*" else _ranges(ports))
        yield Capture(selector, inbound.mode, "inbound.udpPorts", listener, "inbound-proxy")


def _exclusions(spec: Spec, senders: Selector) -> Iterator[Capture]:
    outbound = spec.outbound
    if outbound.exclude_ports:
        to_ports = replace(senders, transports=TCP_AND_UDP, ports=_ranges(outbound.exclude_ports))
        yield _direct(to_ports, "outbound.excludePorts")
    if outbound.exclude_cidrs:
        yield _direct(_to(senders, Addresses.of(outbound.exclude_cidrs)), "outbound.excludeCidrs")


def _excluded_owners(spec: Spec) -> Iterator[Capture]:
    if spec.outbound.exclude_groups:
        yield _direct(Selector("out", groups=_numbers(spec.outbound.exclude_groups)), "outbound.excludeGroups")
    for index, entry in enumerate(spec.outbound.exclude_users):
        selector = Selector("out", users=_ranges(entry.uids))
        if entry.ports != "*":
            selector = replace(selector, transports=TCP_AND_UDP, ports=_ranges(entry.ports))
        if entry.transport != "all":
            selector = replace(selector, transports=(entry.transport,))
        yield _direct(selector, f"outbound.excludeUsers[{index}]")


def _dns(spec: Spec, senders: Selector, transports: tuple[Transport, ...] = TCP_AND_UDP) -> Iterator[Capture]:
    if not captures_dns(spec):
        return
    queries = replace(senders, transports=transports, ports=((53, 53),))
    if spec.dns.capture == "resolvers":
        queries = _to(queries, Addresses.of(spec.dns.resolvers))
    yield Capture(queries, "redirect", "dns.capture", spec.dns.port, "dns-proxy")


def _loopback(spec: Spec, senders: Selector) -> Iterator[Capture]:
    outbound = spec.outbound
    if outbound.loopback_ports:
        selector = replace(_to(senders, Addresses.of(LOCALHOST.values())), ports=_ranges(outbound.loopback_ports))
        yield from _to_listeners(spec, selector, "outbound.loopbackPorts")
    if cidrs := intercepted_loopback_cidrs(spec):
        selector = _to(senders, Addresses.of(cidrs) - Addresses.of((outbound.loopback_cidr,)))
        yield from _to_listeners(spec, selector, "outbound.cidrs")


def _group_addresses(spec: Spec, senders: Selector, action: Action) -> Iterator[Capture]:
    """Yield the capture that keeps multicast and broadcast datagrams from the proxy.

    A proxy can't answer from a multicast or broadcast address.
    """
    if spec.outbound.mode == "tproxy" and spec.outbound.udp_port is not None:
        yield Capture(replace(senders, destinations=GROUP_ADDRESSES), action, "outbound.mode")


def _proxied(spec: Spec, senders: Selector, ports: tuple[PortRange, ...]) -> Iterator[Capture]:
    outbound = spec.outbound
    if ports:
        yield from _to_listeners(spec, replace(senders, ports=_ranges(ports)), "outbound.ports")
    if outbound.cidrs == "*":
        yield from _to_listeners(spec, senders, "outbound.cidrs")
    elif cidrs := set(outbound.cidrs) - set(intercepted_loopback_cidrs(spec)):
        yield from _to_listeners(spec, _to(senders, Addresses.of(cidrs)), "outbound.cidrs")


def _to_listeners(spec: Spec, selector: Selector, origin: str) -> Iterator[Capture]:
    action: Action = "tproxy" if spec.outbound.mode == "tproxy" else "redirect"
    for transport, port in spec.outbound.listeners:
        yield Capture(replace(selector, transports=(transport,)), action, origin, port)


def _to(selector: Selector, addresses: Addresses) -> Selector:
    """Narrow a selector's listed destinations."""
    if selector.destinations is not None:
        addresses -= EVERYWHERE - selector.destinations.listed
    return replace(selector, destinations=Destinations(addresses))


def _direct(selector: Selector, origin: str) -> Capture:
    return Capture(selector, "direct", origin)


def _ranges(entries: Iterable[PortRange | IdRange]) -> Ranges:
    return merge_ranges((entry.first, entry.last) for entry in entries)


def _numbers(numbers: Iterable[int]) -> Ranges:
    return merge_ranges((number, number) for number in numbers)
