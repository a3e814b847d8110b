"""Choose the ports, the user and the surroundings that a test leaves open, so that they fit the spec."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, count

from meshnet.core.kernel.host_facts import with_users
from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.facts import Facts
from meshnet.core.model.host_spec import AnySpec
from meshnet.core.model.ports import PortRange
from meshnet.core.model.spec import ALL, Inbound, Spec
from meshnet.core.model.value import replace
from meshnet.lab.testbed.topology import ADDRESSES, APPLICATION_UID
from meshnet.proxy.envoy.bootstrap import DeclaredPort
from meshnet.proxy.settings import Settings


class Default(int):
    """A port or uid that the user didn't choose, and that may therefore give way to the spec's."""


DEFAULT_PORT = Default(80)
DEFAULT_UID = Default(APPLICATION_UID)


def each_port(ranges: Iterable[PortRange]) -> Iterator[int]:
    for ports in ranges:
        yield from range(ports.first, ports.last + 1)


def proxy_ports(spec: Spec) -> set[int]:
    """Return the TCP ports that the proxy needs for itself."""
    ports: set[int] = set()
    if spec.inbound.active:
        ports.update(each_port([spec.inbound.port]))
    if spec.outbound.active:
        ports.add(spec.outbound.port)
    if spec.dns.capture != "off":
        ports.add(spec.dns.port)
    return ports


def replaces_default_port(spec: Spec) -> bool:
    """Return whether a test without a port means an intercepted one. If 80 is only excluded, it may be testing that."""
    return spec.inbound.ports != ALL or DEFAULT_PORT in proxy_ports(spec)


def intercepted_port(spec: Spec) -> int:
    """Return a port of the application that the spec intercepts, preferably 80. If there is none, return 80 too."""
    inbound = spec.inbound
    unfit = {*proxy_ports(spec), *each_port(inbound.exclude_ports), inbound.tunnel_port}
    candidates: Iterable[int]
    if inbound.ports == ALL:
        candidates = chain((80, 8080), range(1, 65536))
    else:
        candidates = sorted(each_port(inbound.ports), key=lambda port: port != 80)
    return next((port for port in candidates if port not in unfit), 80)


def application_ports(spec: Spec) -> tuple[PortRange, ...]:
    """Return the application's TCP ports that the spec names, whether it intercepts or excludes them."""
    inbound = spec.inbound
    intercepted = () if inbound.ports == ALL else inbound.ports
    excluded = [ports for ports in inbound.exclude_ports if ports not in Inbound().exclude_ports]
    return (*intercepted, *excluded, *spec.outbound.loopback_ports)


def application_uid(spec: Spec) -> int:
    """Return a user whom the rules don't take for the proxy. In the lab, a process's group has the id of its user."""
    proxy_ids = {*spec.sidecar.uids, *spec.sidecar.gids}
    return next(uid for uid in count(APPLICATION_UID) if uid not in proxy_ids)


def declared_ports(
    settings: Settings, served_ports: Iterable[int], chosen: tuple[DeclaredPort, ...] = ()
) -> tuple[DeclaredPort, ...]:
    """Return the ports for Envoy's configuration: the ``chosen`` ones, and those that it needs to follow the spec."""
    if settings.client_address == "x-forwarded-for" and not chosen:
        chosen = tuple(DeclaredPort(port, "http") for port in served_ports)
    missing = set(each_port(settings.loopback_ports)) - {declared.port for declared in chosen}
    return (*chosen, *(DeclaredPort(port, "tcp") for port in sorted(missing)))


def lab_facts(spec: AnySpec, facts: Facts | None = None) -> Facts:
    """Return facts in which the node and the name server are the lab's, and not this machine's."""
    return replace(
        with_users(facts or Facts(), spec),
        node=tuple(map(parse_cidr, ADDRESSES["node"].values())),
        resolvers=tuple(map(parse_cidr, ADDRESSES["resolver"].values())),
    )
