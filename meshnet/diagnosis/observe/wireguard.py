"""Read the AllowedIPs of WireGuard interfaces. ``wg`` is never asked for a private key, and no key is kept."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator

from meshnet.core.kernel import debug
from meshnet.core.kernel.netlink.interfaces import read_interfaces
from meshnet.core.kernel.netns import Namespace
from meshnet.core.kernel.process.run import run
from meshnet.core.model.cidr import Cidr, parse_cidr
from meshnet.core.model.errors import MeshnetError
from meshnet.diagnosis.snapshot import WireGuard

MAX_INTERFACES = 16
MAX_ALLOWED_IPS = 100_000
TIMEOUT_SECONDS = 5
SAFE_NAME = re.compile(r"(?!all$|interfaces$)\w[\w=+.-]{0,14}", re.ASCII)


def read_wireguard(namespace: Namespace) -> tuple[WireGuard, ...]:
    with namespace.entered():
        return tuple(_interfaces())


def _interfaces() -> Iterator[WireGuard]:
    candidates = (link for link in read_interfaces() if link.kind in ("wireguard", "tun"))
    for interface in [link for link in candidates if SAFE_NAME.fullmatch(link.name)][:MAX_INTERFACES]:
        path = f"/run/wireguard/{interface.name}.sock"
        has_socket = os.path.exists(path)  # noqa: PTH110 (never raises)
        # wg prefers such a socket, but it may belong to an interface of the same name in another namespace.
        is_ours = _listens_here(path) if has_socket or interface.kind == "tun" else True
        if is_ours or has_socket:
            yield WireGuard(interface.name, _allowed_ips(interface.name) if is_ours else None)


def _listens_here(path: str) -> bool:
    with open("/proc/thread-self/net/unix", "rb") as sockets:
        return any(line.endswith(f"{path}\n".encode()) for line in sockets)


def _allowed_ips(name: str) -> tuple[Cidr, ...] | None:
    try:
        result = run(["wg", "show", name, "allowed-ips"], timeout=TIMEOUT_SECONDS)
        words = [word for line in result.out.splitlines() for word in line.split()[1:] if word != "(none)"]
        return tuple(map(parse_cidr, words)) if result.ok and len(words) <= MAX_ALLOWED_IPS else None
    except MeshnetError as error:
        debug.log_discarded(error)
        return None
