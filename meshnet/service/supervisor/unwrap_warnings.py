"""Warn about targets of ``meshnet unwrap`` that lose the client's address, or whose replies the kernel drops."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from meshnet.core.kernel import debug
from meshnet.core.kernel.link_settings import is_sysctl_enabled, read_link
from meshnet.core.kernel.netlink.interfaces import read_interfaces
from meshnet.core.kernel.netlink.rtnetlink import route_to
from meshnet.core.kernel.netlink.sockets import listening_sockets
from meshnet.core.kernel.netns import Namespace
from meshnet.core.kernel.tproxy_settings import source_validation_remedy
from meshnet.core.model.errors import MeshnetError, describe_error
from meshnet.core.model.observed.application import PORT_HOLDERS, PORT_RELAYS, Application
from meshnet.core.model.ports import Transport
from meshnet.core.model.text import printable
from meshnet.core.rules.stops import Stop
from meshnet.proxy.original_destination import Endpoint
from meshnet.service.watch.readings import VALID_MARK_SYSCTL
from meshnet.service.watch.valid_mark import turn_off_valid_mark
from meshnet.simulate.tproxy_path import tproxy_stops

USE_CONTAINER = "use --container NAME, with --to 127.0.0.1 and the port inside the container"


def target_warnings(namespace: Namespace, transport: Transport, targets: Sequence[Endpoint]) -> list[str]:
    """Return the warnings for targets that are reached from ``namespace``."""
    return TargetChecks().start(namespace, transport, targets)


class TargetChecks:
    """Checks the targets at the start, and src_valid_mark again later, because a VPN may set it at any time.

    ``problems`` describes the targets whose replies the kernel drops.
    """

    def __init__(self) -> None:
        self.problems: list[str] = []
        self._programs: dict[Endpoint, str] = {}  # found only once, because that searches all processes
        self._was_valid_mark_off = False

    def start(self, namespace: Namespace, transport: Transport, targets: Sequence[Endpoint]) -> list[str]:
        """Take new targets, and return their warnings."""
        self._programs = dict.fromkeys(targets, "")
        try:
            sockets = listening_sockets(namespace)
            for target in targets:
                application = Application(transport, target.family, int.from_bytes(target.packed), target.port)
                self._programs[target] = application.program(sockets)
            self._read(namespace)
        except (MeshnetError, OSError) as error:
            return [f"cannot check the way to the application: {describe_error(error)}"]
        relayed = [
            f"{target} is a published port, and {program} replaces the client's address again. "
            f"To keep it, {USE_CONTAINER}"
            for target, program in self._programs.items()
            if program in PORT_RELAYS and target.is_loopback
        ]
        return relayed + self.problems

    def repeat(self, namespace: Namespace, log: Callable[[str], None]) -> None:
        """Update ``problems``, and put src_valid_mark back as the watcher does."""
        with debug.suppress(MeshnetError, OSError):  # /proc/sys is read-only in most containers
            self._read(namespace)
            has_changed = self._was_valid_mark_off and is_sysctl_enabled(namespace, VALID_MARK_SYSCTL)
            if self.problems and has_changed and turn_off_valid_mark(namespace):
                log(f"set {VALID_MARK_SYSCTL} back to 0, after another program turned it on")
                self._read(namespace)

    def _read(self, namespace: Namespace) -> None:
        self._was_valid_mark_off |= not is_sysctl_enabled(namespace, VALID_MARK_SYSCTL)
        self.problems = [
            f"src_valid_mark makes the kernel drop the replies from {target} on {printable(', '.join(names))}, so "
            f"clients time out. {source_validation_remedy(namespace, names)}. For a container, {USE_CONTAINER} "
            "instead, which works with either value"
            for target, program in self._programs.items()
            if (names := _interfaces_dropping_replies(namespace, target, program))
        ]


def _interfaces_dropping_replies(namespace: Namespace, target: Endpoint, program: str) -> list[str]:
    if target.family != 4 or target.is_loopback:
        return []
    with namespace.entered():
        route = route_to(4, int.from_bytes(target.packed))
        interfaces = read_interfaces()
    if route is None:
        return []
    if route.kind == "local" and program in PORT_HOLDERS:  # DNAT then leads to one of the bridges
        entries = [interface for interface in interfaces if interface.kind == "bridge"]
    else:
        entries = [interface for interface in interfaces if interface.name == route.device]
    links = (read_link(namespace, interface) for interface in entries if interface.name != "lo")
    return [link.name for link in links if link.src_valid_mark and Stop.SOURCE_CHECK in tproxy_stops(link, 4)]
