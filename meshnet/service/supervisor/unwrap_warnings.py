"""Warn about targets of ``meshnet unwrap`` that lose the client's address, or whose replies the kernel drops."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from meshnet.core.kernel.link_settings import read_link
from meshnet.core.kernel.netlink.interfaces import read_interfaces
from meshnet.core.kernel.netlink.rtnetlink import route_to
from meshnet.core.kernel.netlink.sockets import listening_sockets
from meshnet.core.kernel.netns import Namespace
from meshnet.core.kernel.tproxy_settings import source_validation_remedy
from meshnet.core.model.errors import MeshnetError, describe_error
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.model.ports import Transport
from meshnet.core.model.text import printable
from meshnet.core.rules.stops import Stop
from meshnet.proxy.original_destination import Endpoint
from meshnet.simulate.tproxy_path import tproxy_stops

PORT_RELAYS = ("docker-proxy", "rootlesskit", "rootlessport")
"""They open their own connection to the container. DNAT rules take the other addresses' connections first."""

PORT_HOLDERS = (*PORT_RELAYS, "dockerd", "conmon", "podman")
USE_CONTAINER = "use --container NAME, with --to 127.0.0.1 and the port inside the container"


def target_warnings(namespace: Namespace, transport: Transport, targets: Sequence[Endpoint]) -> list[str]:
    """Return the warnings for targets that are reached from ``namespace``."""
    try:
        sockets = [listener for listener in listening_sockets(namespace) if listener.transport == transport]
        warnings = dict.fromkeys(text for target in targets for text in _check(namespace, target, sockets))
        return list(warnings)
    except (MeshnetError, OSError) as error:
        return [f"cannot check the way to the application: {describe_error(error)}"]


def _check(namespace: Namespace, target: Endpoint, sockets: Sequence[ListeningSocket]) -> Iterator[str]:
    address = int.from_bytes(target.packed)
    with namespace.entered():
        route = route_to(target.family, address)
        interfaces = read_interfaces()
    if route is None:
        return
    program = _listening_program(target, sockets) if route.kind == "local" else ""
    if program in PORT_RELAYS and target.is_loopback:
        yield (
            f"{target} is a published port, and {program} replaces the client's address again. "
            f"To keep it, {USE_CONTAINER}"
        )
    elif target.family == 4 and not target.is_loopback:
        is_published = program in PORT_HOLDERS  # DNAT then leads to one of the bridges
        entries = (
            interface
            for interface in interfaces
            if (interface.kind == "bridge" if is_published else interface.name == route.device)
        )
        links = (read_link(namespace, interface) for interface in entries if interface.name != "lo")
        if names := [link.name for link in links if link.src_valid_mark and Stop.SOURCE_CHECK in tproxy_stops(link, 4)]:
            yield (
                f"src_valid_mark makes the kernel drop the replies from {target} on {printable(', '.join(names))}, so "
                f"clients time out. {source_validation_remedy(namespace, names)}. For a container, {USE_CONTAINER} "
                "instead, which works with either value"
            )


def _listening_program(target: Endpoint, sockets: Sequence[ListeningSocket]) -> str:
    addresses = (None, int.from_bytes(target.packed))
    for sock in sockets:
        if sock.process and sock.port == target.port and target.family in sock.families and sock.address in addresses:
            return sock.process.name
    return ""
