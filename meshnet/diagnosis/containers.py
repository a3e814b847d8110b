"""The containers of a Docker or podman host, and the programs that relay connections to them."""

from __future__ import annotations

from dataclasses import dataclass

from meshnet.core.model.cidr import Cidr, Family
from meshnet.core.model.observed.network import Address
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.model.ports import Transport


@dataclass(frozen=True, slots=True)
class PublishedPort:
    """A port of the host that is published for a container. ``address`` is None for all of the host's addresses."""

    transport: Transport
    family: Family
    address: int | None
    port: int


@dataclass(frozen=True, slots=True)
class Device:
    """A container's interface on a bridge. Packets from ``addresses`` arrive on this bridge, with this MAC address."""

    bridge: str
    mac: str
    addresses: tuple[Cidr, ...]


@dataclass(frozen=True, slots=True)
class Container:
    """A Docker or podman container.

    ``netns`` is the inode of its namespace. ``sockets`` is None if its listeners could not be read.
    """

    name: str
    engine: str
    addresses: tuple[Address, ...]
    ports: tuple[PublishedPort, ...]
    sockets: tuple[ListeningSocket, ...] | None = None
    netns: int = 0
    devices: tuple[Device, ...] = ()
    host_resolvers: tuple[Cidr, ...] = ()  # the name servers that the engine asks for it from the host


@dataclass(frozen=True, slots=True)
class Relay:
    """A program that opens its own connection to ``address`` and ``port`` for each client.

    It ``listens`` on a port of this host, or else gets its clients through a tunnel.
    ``sends_header``: it passes the client's address on in a PROXY header.
    """

    program: str
    transport: Transport
    family: Family
    address: int
    port: int
    uid: int = 0
    listens: PublishedPort | None = None
    sends_header: bool = False


@dataclass(frozen=True, slots=True)
class ContainerHost:
    containers: tuple[Container, ...] = ()
    relays: tuple[Relay, ...] = ()

    def owner(self, family: Family, address: int) -> Container | None:
        owners = (
            container
            for container in self.containers
            for own in container.addresses
            if (own.family, own.number) == (family, address)
        )
        return next(owners, None)
