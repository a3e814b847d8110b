"""Docker's embedded resolver, which sends a container's queries from the host, past the container's rules."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from meshnet.core.model.cidr import LOOPBACK, Cidr, Family
from meshnet.core.model.observed.containers import Container, Engine

# Major versions. Before 28, only a server on loopback is asked from the host.
SPARES_INTERNAL_NETWORKS = 26
ASKS_ALL_FROM_HOST = 28

REMEDY = (
    "Give each container a name server of its own, with `dns: [ADDRESS]` in its Compose service or `--dns ADDRESS`. "
    "Its queries then meet the rules"
)


def major_version(engine: Engine) -> int:
    """Return the version's first number. An unknown version counts as one that leaks."""
    number = engine.version.lstrip("v").partition(".")[0]
    return int(number) if number.isdecimal() else ASKS_ALL_FROM_HOST


def servers_asked_from_host(engine: Engine, container: Container, resolvers: Sequence[Cidr]) -> tuple[Cidr, ...]:
    """Return those of the host's ``resolvers`` that Docker asks for the container, from the host's namespace."""
    has_embedded_dns = engine.name == "docker" and any(joined.network != "bridge" for joined in container.networks)
    is_internal = not any(attachment.gateways for attachment in container.networks)
    is_cut_off = is_internal and major_version(engine) >= SPARES_INTERNAL_NETWORKS
    if container.has_own_dns or is_cut_off or not has_embedded_dns:
        return ()
    return reached_from_host(engine, resolvers)


def reached_from_host(engine: Engine, resolvers: Sequence[Cidr]) -> tuple[Cidr, ...]:
    """Return the servers that this version asks from the host's namespace, for a container on an ordinary network."""
    asks_all = major_version(engine) >= ASKS_ALL_FROM_HOST
    return tuple(resolver for resolver in resolvers if asks_all or LOOPBACK[resolver.family].covers(resolver))


def own_queries(addresses: Sequence[Cidr], server: Cidr, remote: Mapping[Family, int]) -> list[tuple[Cidr, int]]:
    """Return the sources and targets if a container asked ``server`` itself, or ``remote`` if it can't reach that."""
    is_local = LOOPBACK[server.family].covers(server)
    direct = [(source, server.network) for source in addresses if source.family == server.family and not is_local]
    return direct or [(source, remote[source.family]) for source in addresses if source.family in remote]


def describe_leak(names: Sequence[str]) -> str:
    others = f" and {len(names) - 3} more" if names[3:] else ""
    subject = f"container{'s' if names[1:] else ''} {', '.join(names[:3])}{others}"
    return f"DNS leak: the {subject} can still send names out through Docker, which asks this host's name servers"
