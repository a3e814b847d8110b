"""Turn early demux off where it would bring the port clash back.

NAT resolves a clash by changing a source port, but early demux has by then chosen the socket of the other connection.
Linux 6.7 corrects that choice, and so do the older kernels to which a distribution has backported the fix.

meshnet therefore first makes two datagrams clash in a temporary namespace, and changes nothing if both arrive. Without
CAP_SYS_ADMIN and CAP_NET_RAW it can't run this test, and decides by the kernel's version.
"""

from __future__ import annotations

import select
import socket
import struct

from meshnet.core.kernel import debug, early_demux, netns
from meshnet.core.kernel.netlink.routes import apply_changes, enable_loopback
from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.errors import MeshnetError
from meshnet.core.model.names import CHAIN_PREFIX, EARLY_DEMUX
from meshnet.core.model.plan import Plan
from meshnet.core.model.routing import LOCAL_TABLE, Route, RoutingChange, early_demux_marker, unicast_route
from meshnet.core.model.rule_id import RuleId
from meshnet.core.model.value import replace
from meshnet.core.reconciler.kernel_access import KernelAccess
from meshnet.core.reconciler.reconcile import steps_for_empty_namespace
from meshnet.core.render.plan import render
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.extensions.protocol import UDP
from meshnet.core.rules.extensions.verdicts import Jump
from meshnet.core.rules.program import Entry, Program, SpecChain, SpecRule

REMEDY = (
    f"set the sysctl {EARLY_DEMUX}=0 for this network namespace: in a pod under securityContext.sysctls, "
    "which the kubelet must allow with --allowed-unsafe-sysctls, or with `docker run --sysctl`"
)
WARNING = (
    "this kernel may lose a connection whose source port clashes with another's, and meshnet may not change "
    f"/proc/sys here; {REMEDY}"
)

SERVER = "192.0.2.1"
CLIENT = "192.0.2.2"
SERVER_PORT = 9
CLIENT_PORT = 2000
ETH_P_IP = 0x0800
IP_HEADER = bytes.fromhex("4500 001c 0000 0000 4011 f6cd c0000202 c0000201")
"""For an empty datagram from CLIENT to SERVER."""

TRIAL_CHAIN = f"{CHAIN_PREFIX}TRIAL"
TIMEOUT_MILLISECONDS = 1000

_has_fix: bool | None = None
"""The result of the first trial that worked."""


def with_cure(plan: Plan, kernel: KernelAccess, backend: str) -> tuple[Plan, tuple[str, ...]]:
    """Add the route that stands for the sysctl, unless the kernel has the fix. Return the plan, and any warning."""
    if early_demux.is_enabled():
        if kernel_has_fix(kernel, backend):
            return plan, ()
        if not early_demux.is_writable():
            return plan, (WARNING,)
    return replace(plan, routing=(*plan.routing, early_demux_marker())), ()


def kernel_has_fix(kernel: KernelAccess, backend: str) -> bool | None:
    """Make two datagrams clash in a temporary namespace, and return whether both arrive. None means unknown."""
    global _has_fix
    if _has_fix is None and not netns.missing_capabilities(("CAP_SYS_ADMIN", "CAP_NET_RAW")):
        try:
            with netns.create_anonymous() as namespace, namespace.entered():
                _translate_all_datagrams(KernelAccess(kernel.adapters), backend)
                _has_fix = _send_clashing_datagrams()
        except (MeshnetError, OSError) as error:
            debug.log_discarded(error)
            return None
    return _has_fix


def _translate_all_datagrams(kernel: KernelAccess, backend: str) -> None:
    enable_loopback()
    routes = (Route(parse_cidr(SERVER), LOCAL_TABLE), unicast_route(parse_cidr(CLIENT), "lo"))
    apply_changes(RoutingChange("add", route) for route in routes)
    to_server = SpecRule(RuleId("nat.trial.port"), (UDP,), Translate("DNAT", ports=(SERVER_PORT, SERVER_PORT)), "")
    entry = Entry("nat", "PREROUTING", SpecRule(RuleId("nat.trial.entry"), (), Jump(TRIAL_CHAIN), ""))
    program = Program("trial", (4,), (SpecChain("nat", TRIAL_CHAIN, (to_server,)),), (entry,))
    kernel.run_steps(steps_for_empty_namespace(render(program, backend)))


def _send_clashing_datagrams() -> bool | None:
    """Send from one port to two that NAT merges, and return whether the second datagram avoids the first's socket."""
    with (
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as listener,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as connected,
        socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as link,  # a packet that is routed to lo skips early demux
    ):
        for sock, address in ((listener, ""), (connected, SERVER)):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind((address, SERVER_PORT))
        connected.connect((CLIENT, CLIENT_PORT))
        poller = select.poll()
        for sock in (listener, connected):
            poller.register(sock, select.POLLIN)
        receivers = []
        for port in (SERVER_PORT + 1, SERVER_PORT + 2):
            link.sendto(IP_HEADER + struct.pack("!4H", CLIENT_PORT, port, 8, 0), ("lo", ETH_P_IP, 0, 0, bytes(6)))
            for descriptor, _ in poller.poll(TIMEOUT_MILLISECONDS):
                receivers.append(listener if descriptor == listener.fileno() else connected)
                receivers[-1].recv(1)
        has_worked = len(receivers) == 2 and receivers[0] is connected
        return receivers[1] is listener if has_worked else None
