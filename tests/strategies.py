"""Hypothesis strategies for valid specs and their parts."""

from __future__ import annotations

import ipaddress
from typing import TYPE_CHECKING, Any

from hypothesis import settings
from hypothesis import strategies as st

from meshnet.core.model.cidr import ADDRESS_BITS, Cidr, enclosing_cidr
from meshnet.core.model.marks import FULL_MASK
from meshnet.core.model.ports import PortRange
from meshnet.core.model.spec import (
    MAX_ID,
    Dns,
    IdRange,
    Inbound,
    InterfaceNetwork,
    Interfaces,
    Marks,
    Nftables,
    Outbound,
    Passthrough,
    Routing,
    Sidecar,
    Spec,
    UserExclusion,
)
from meshnet.core.model.value import replace
from meshnet.core.spec.scalars import KERNEL_TABLES
from tests.built_specs import find_problems

if TYPE_CHECKING:
    from meshnet.core.model.cidr import Family

SLOW = settings(max_examples=settings().max_examples // 10)
"""Settings for tests that take 0.1 seconds or more per example."""

MAX_LIST_SIZE = 6
LETTERS = "abcdefghijklmnopqrstuvwxyz0123456789"

ports = st.integers(1, 65535)
ids = st.one_of(st.sampled_from((0, 1, 1000, 1337, MAX_ID)), st.integers(0, MAX_ID))
names = st.one_of(
    st.sampled_from(("on", "null", "no", "0", "1e3", "0x1f", "a-b", "y")),
    st.from_regex(r"[a-z0-9]([-a-z0-9]{0,20}[a-z0-9])?", fullmatch=True),
)


@st.composite
def port_ranges(draw: st.DrawFn) -> PortRange:
    first = draw(ports)
    if draw(st.booleans()):
        return PortRange(first, first)
    return PortRange(first, draw(st.integers(first, 65535)))


@st.composite
def cidrs(draw: st.DrawFn, families: tuple[Family, ...] = (4, 6)) -> Cidr:
    """Generate a CIDR with any prefix length."""
    family = draw(st.sampled_from(families))
    bits = ADDRESS_BITS[family]
    prefix = draw(st.one_of(st.sampled_from((0, 8, bits - 1, bits)), st.integers(0, bits)))
    typical_address = int(ipaddress.ip_address("10.0.0.0" if family == 4 else "2001:db8::"))
    address = draw(st.one_of(st.integers(0, (1 << bits) - 1), st.integers(typical_address, typical_address + 0xFFFF)))
    return enclosing_cidr(family, address, prefix)


@st.composite
def addresses(draw: st.DrawFn, families: tuple[Family, ...] = (4, 6)) -> Cidr:
    """Generate a unicast host address, as a /32 or /128."""
    family = draw(st.sampled_from(families))
    low, high = ("1.0.0.0", "126.255.255.255") if family == 4 else ("2001:db8::", "2001:db8:ffff::")
    number = draw(st.integers(int(ipaddress.ip_address(low)), int(ipaddress.ip_address(high))))
    return Cidr(family, number, ADDRESS_BITS[family])


@st.composite
def interfaces(draw: st.DrawFn) -> str:
    """Generate an interface name of up to 15 characters, possibly ending in the wildcard ``+``."""
    first = draw(st.sampled_from(("eth", "net", "tap", "vnet", "k6t-", "br_", "wg.", "e@")))
    name = first + draw(st.text(LETTERS, max_size=14 - len(first)))
    return name + draw(st.sampled_from(("", "+", "x")))


def tuples_of(entries: st.SearchStrategy[Any]) -> st.SearchStrategy[tuple[Any, ...]]:
    """Generate a tuple of zero to six distinct entries."""
    return st.lists(entries, max_size=MAX_LIST_SIZE, unique=True).map(tuple)


def tuples_or_wildcard(entries: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    return st.one_of(st.just("*"), tuples_of(entries))


@st.composite
def marks(draw: st.DrawFn) -> tuple[Marks, int]:
    """Generate (Marks, sidecar mark). All four marks are distinct and fit in the mask."""
    mask = draw(st.sampled_from((0xFFF, 0xFFF, FULL_MASK, 0xFF0000, 0x80000007)))
    numbers = draw(st.lists(st.integers(1, FULL_MASK).map(lambda number: number & mask), min_size=4, max_size=4))
    bits = [1 << shift for shift in range(32) if mask >> shift & 1]
    distinct: list[int] = []
    for number, bit in zip(numbers, bits, strict=False):
        distinct.append(
            number if number and number not in distinct else next(b for b in (bit, *bits) if b not in distinct)
        )
    return Marks(distinct[0], distinct[1], mask, distinct[3]), distinct[2]


@st.composite
def sidecars(draw: st.DrawFn, mark: int) -> Sidecar:
    """Generate a sidecar identified by any combination of uids, gids and ``mark``."""
    identified_by = draw(st.sets(st.sampled_from(("uids", "gids", "mark")), min_size=1))
    identities = st.lists(ids, min_size=1, max_size=3, unique=True).map(tuple)
    uids: tuple[int, ...] = draw(identities) if "uids" in identified_by else ()
    gids: tuple[int, ...] = draw(identities) if "gids" in identified_by else ()
    return Sidecar(uids, gids, mark if "mark" in identified_by else None)


@st.composite
def inbounds(draw: st.DrawFn, families: tuple[Family, ...], listeners: list[int]) -> Inbound:
    mode = draw(st.sampled_from(("redirect", "tproxy", "tproxy", "none")))
    listener = PortRange(listeners[0], listeners[0])
    if mode == "redirect" and draw(st.booleans()):
        listener = PortRange(listeners[0], listeners[0] + draw(st.integers(0, 9)))
    intercepted_ports = draw(tuples_or_wildcard(port_ranges()))
    inbound = Inbound(
        mode=mode,  # type: ignore[arg-type]
        port=listener,
        ports=intercepted_ports,
        exclude_ports=draw(tuples_of(port_ranges())),
        exclude_sources=draw(tuples_of(cidrs(families))),  # without "node", which only a namespace can resolve
        tunnel_port=draw(st.sampled_from((None, listeners[1]))),
        original_source=draw(st.booleans()),
        connect_to="original" if intercepted_ports == "*" else draw(st.sampled_from(("original", "loopback"))),
        own_pod=draw(st.sampled_from((True, True, False))),
    )
    if draw(st.booleans()):
        udp_ports = tuple(ports for ports in draw(tuples_of(port_ranges())) if _avoids_listeners(ports, listeners))
        everything = inbound.connect_to == "original" and draw(st.booleans())
        udp_port = PortRange(listeners[0], listeners[0])
        if mode == "redirect" and not everything and len(udp_ports) > 1 and draw(st.booleans()):
            udp_ports = tuple(dict.fromkeys(PortRange(ports.first, ports.first) for ports in udp_ports))
            udp_port = PortRange(listeners[0], listeners[0] + len(udp_ports) - 1)
        inbound = replace(inbound, udp_port=udp_port, udp_ports="*" if everything else udp_ports)
    if inbound.active and draw(st.booleans()):
        peers = draw(st.lists(cidrs(families).filter(lambda cidr: not cidr.covers_all), min_size=1, max_size=3))
        client_address = draw(st.sampled_from(("proxy-protocol", "x-forwarded-for")))
        inbound = replace(inbound, client_address=client_address, trusted_peers=tuple(dict.fromkeys(peers)))
    return inbound


@st.composite
def outbounds(draw: st.DrawFn, families: tuple[Family, ...], listeners: list[int], proxy_ports: list[int]) -> Outbound:
    """Generate outbound settings. ``proxy_ports`` are kept out of ``loopback_ports``."""
    exclude = draw(tuples_of(cidrs(families)))
    loopback = enclosing_cidr(4, 127 << 24 | draw(st.integers(0, 0xFFFFFF)), draw(st.sampled_from((8, 16, 24, 32, 32))))
    included = draw(tuples_or_wildcard(cidrs(families)))
    if included != "*":  # excluded and loopback entries would fail validation
        ineffective = (*exclude, Cidr(6, 1, 128))
        included = tuple(cidr for cidr in included if cidr not in ineffective and not loopback.covers(cidr))
    return Outbound(
        mode=draw(st.sampled_from(("redirect", "redirect", "tproxy", "tproxy", "none"))),
        port=listeners[0],
        udp_port=draw(st.sampled_from((None, *listeners))),
        cidrs=included,
        exclude_cidrs=exclude,
        ports=draw(tuples_of(port_ranges())),
        exclude_ports=draw(tuples_of(port_ranges())),
        groups=draw(tuples_or_wildcard(ids)),
        exclude_groups=draw(tuples_of(ids)),
        exclude_users=draw(tuples_of(user_exclusions())),
        loopback_cidr=loopback,
        loopback_ports=tuple(
            ports for ports in draw(tuples_of(port_ranges())) if _avoids_listeners(ports, proxy_ports)
        ),
        otherwise=draw(st.sampled_from(("direct", "reject"))),
        users=draw(st.one_of(st.just("*"), tuples_or_wildcard(id_ranges()))),
    )


@st.composite
def id_ranges(draw: st.DrawFn) -> IdRange:
    first = draw(ids)
    return IdRange(first, draw(st.one_of(st.just(first), st.integers(first, min(first + 3, MAX_ID)))))


@st.composite
def user_exclusions(draw: st.DrawFn) -> UserExclusion:
    uids = tuple(draw(st.lists(id_ranges(), min_size=1, max_size=2, unique=True)))
    some_ports = st.lists(st.one_of(st.just(PortRange(53, 53)), port_ranges()), min_size=1, max_size=3, unique=True)
    ports = draw(st.one_of(st.just("*"), some_ports.map(tuple)))
    return UserExclusion(uids, ports, draw(st.sampled_from(("tcp", "udp", "all"))))  # type: ignore[arg-type]


@st.composite
def networks(
    draw: st.DrawFn, families: tuple[Family, ...], used_names: tuple[str, ...]
) -> tuple[InterfaceNetwork, ...]:
    """Generate interface networks whose names overlap neither each other nor ``used_names``."""
    entries: list[InterfaceNetwork] = []
    for name in draw(st.lists(interfaces(), max_size=3)):
        if any(
            _covers(other, name) or _covers(name, other)
            for other in (*used_names, *(network.interface for network in entries))
        ):
            continue
        subnets = [draw(cidrs((family,)).filter(lambda cidr: not cidr.covers_all)) for family in families]
        entries.append(InterfaceNetwork(name, tuple(subnets[: draw(st.integers(1, len(subnets)))])))
    return tuple(entries)


@st.composite
def specs(draw: st.DrawFn) -> Spec:
    """Generate a valid Spec."""
    families = draw(st.sampled_from(("auto", (4,), (6,), (4, 6), (6, 4))))
    allowed: tuple[Family, ...] = (4, 6) if families == "auto" else families  # type: ignore[assignment]
    # Space the listeners ten ports apart, so that an inbound port range cannot overlap another listener.
    tens = draw(st.lists(st.integers(1, 6552), min_size=5, max_size=5, unique=True))
    listeners = [ten * 10 for ten in tens]
    spec_marks, sidecar_mark = draw(marks())
    exclude = draw(tuples_of(interfaces()))
    guest = tuple(
        name for name in draw(tuples_of(interfaces())) if not any(_covers(pattern, name) for pattern in exclude)
    )
    spec = Spec(
        name=draw(names),
        families=families,  # type: ignore[arg-type]
        sidecar=draw(sidecars(sidecar_mark)),
        inbound=draw(inbounds(allowed, listeners[:2])),
        outbound=draw(outbounds(allowed, listeners[2:4], listeners)),
        dns=Dns(draw(st.sampled_from(("off", "resolvers", "all"))), listeners[4], draw(tuples_of(addresses(allowed)))),
        interfaces=Interfaces(exclude, guest, draw(networks(allowed, (*exclude, *guest)))),
        passthrough=draw(passthroughs()),
        marks=spec_marks,
        routing=Routing(draw(st.integers(1, 0xFFFFFFFF).filter(lambda table: table not in (0, *KERNEL_TABLES)))),
        drop_invalid=draw(st.booleans()),
        enrol=draw(st.sampled_from(("new-connections", "any-segment"))),  # type: ignore[arg-type]
        nftables=Nftables(draw(st.sampled_from(("meshnet", "pod-1", "a_b")))),
    )
    spec = replace(spec, routing=replace(spec.routing, return_path=draw(st.sampled_from((False, False, True)))))
    if spec.outbound.active and spec.interfaces.all_guests and draw(st.booleans()):
        keeps_port = spec.outbound.mode == "tproxy" and draw(st.booleans())
        spec = replace(spec, outbound=replace(spec.outbound, original_source=True, original_port=keeps_port))
    needs_identity = spec.outbound.mode != "none" or spec.dns.capture != "off" or spec.inbound.udp_active
    if not needs_identity and draw(st.booleans()):
        spec = replace(spec, sidecar=Sidecar((), (), None))
    if spec.interfaces.all_guests:
        spec = replace(spec, outbound=replace(spec.outbound, otherwise="direct"))
    elif spec.inbound.connect_to == "original" and draw(st.booleans()):
        spec = replace(spec, inbound=replace(spec.inbound, refuse_closed_ports=True))
    assert find_problems(spec) == []
    return spec


@st.composite
def passthroughs(draw: st.DrawFn) -> Passthrough:
    low, high = int(ipaddress.ip_address("127.0.0.2")), int(ipaddress.ip_address("127.255.255.254"))
    ipv4 = draw(st.one_of(st.just(low + 4), st.integers(low, high)))
    ipv6 = draw(st.one_of(st.just(6), st.integers(2, 0xFFFF), st.integers(0xFD << 120, (0xFE << 120) - 1)))
    return Passthrough(Cidr(4, ipv4, 32), Cidr(6, ipv6, 128))


def _avoids_listeners(ports: PortRange, listeners: list[int]) -> bool:
    """Return whether ``ports`` avoids every listener and the nine ports after it, which an inbound range may use."""
    return all(ports.last < listener or listener + 9 < ports.first for listener in listeners)


def _covers(pattern: str, name: str) -> bool:
    return name == pattern or (pattern.endswith("+") and name.startswith(pattern[:-1]))
