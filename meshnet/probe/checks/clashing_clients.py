"""Open two real connections that clash, so that NAT must change the second one's source port as it arrives.

They use ports of their own, so they work beside a running proxy. A pair whose first connection fails, as behind a
firewall, proves nothing and has no result.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable
from contextlib import ExitStack

from meshnet.core.compiler.meaning import predict_intent
from meshnet.core.kernel.netns import Namespace
from meshnet.core.kernel.tproxy_settings import receives_tproxy
from meshnet.core.model.cidr import Family
from meshnet.core.model.flow import Flow
from meshnet.core.model.intent import Intent
from meshnet.core.model.value import replace
from meshnet.probe.cases.samples import FIRST_APP_ID, return_path_senders
from meshnet.probe.results import ProbeResult
from meshnet.probe.traffic import sink
from meshnet.probe.traffic.cgroup_socket import own_cgroup
from meshnet.probe.traffic.client import ProbeClient
from meshnet.probe.traffic.connections import open_socket, readable
from meshnet.probe.traffic.network import ProbeTestbed

BACKEND_PROBE = "port clash: direct client from the proxy's port"
REDIRECT_PROBE = "port clash: one source port redirected twice"
BEFORE_OTHER_NAT = -150


def check_backend_clash(pod: Namespace, intent: Intent, families: tuple[Family, ...]) -> list[ProbeResult]:
    """Connect to a local backend from the very port that a front proxy already uses in the client's name."""
    path = intent.return_path
    if path is None or not path.from_localhost:
        return []
    identity = next(iter(return_path_senders(intent).values()), {})

    def probe(pair: _Pair) -> ProbeResult | None:
        borrowed = replace(pair.flow, direction="out", interface="lo", uid=FIRST_APP_ID, gid=FIRST_APP_ID)
        borrowed = replace(borrowed, transparent=True, **identity)
        reaches_no_proxy = predict_intent(intent, pair.flow).disposition == "direct" and is_left_alone(intent, borrowed)
        if not reaches_no_proxy or not (control_port := pair.connect()):
            return None
        port = control_port ^ 1
        with contextlib.closing(ProbeClient(borrowed, port)) as proxy:
            if proxy.error or not pair.accepts():
                return None
            return pair.clash(BACKEND_PROBE, path.origin, port)

    return _probe_families(pod, intent, tuple(family for family in families if family in path.families), probe)


def is_left_alone(intent: Intent, flow: Flow) -> bool:
    """Return whether no spec captures a connection of a proxy. One that is captured would go to a real proxy."""
    return predict_intent(intent, replace(flow, cgroup=own_cgroup())).disposition == "direct"


def check_redirect_clash(pod: Namespace, intent: Intent, families: tuple[Family, ...], field: str) -> list[ProbeResult]:
    """Connect from one port to two that a temporary rule sends to one listener. Raises ToolError if nft fails."""

    def probe(pair: _Pair) -> ProbeResult | None:
        flow = pair.flow
        if receives_tproxy(intent, flow.interface, flow.family):
            return None  # that comes before NAT, so a real proxy might get the connections
        ip = "ip" if flow.family == 4 else "ip6"
        other_port = flow.port ^ 1
        match = f"{ip} saddr {pair.client} {ip} daddr {pair.server} tcp dport {{ {flow.port}, {other_port} }}"
        chain = f"type nat hook prerouting priority {BEFORE_OTHER_NAT}; {match} dnat to :{flow.port};"
        with sink.probe_table(flow.family, f"chain prerouting {{ {chain} }}"):
            source_port = pair.connect(port=other_port)
            return pair.clash(REDIRECT_PROBE, field, source_port) if source_port else None

    return _probe_families(pod, intent, families, probe)


def _probe_families(
    pod: Namespace, intent: Intent, families: tuple[Family, ...], probe: Callable[[_Pair], ProbeResult | None]
) -> list[ProbeResult]:
    with ProbeTestbed(pod, intent.sidecar, families, peer=None) as testbed, pod.entered(), ExitStack() as sockets:
        results = []
        for family in families:
            pair = _Pair(testbed, family, sockets)
            if result := probe(pair):
                results.append(result)
        return results


class _Pair:
    """A server in the pod, and its clients in the peer namespace."""

    def __init__(self, testbed: ProbeTestbed, family: Family, sockets: ExitStack) -> None:
        link = testbed.layout.main
        self._peer = testbed.peer
        self._family = family
        self._sockets = sockets
        self.client = link.format_address(family, "peer")
        self.server = link.format_address(family, "pod")
        self._listener = self._bind(testbed.pod, self.server, 0)
        self._listener.listen()
        port = self._listener.getsockname()[1]
        self.flow = Flow("in", family, "tcp", link.peer[family], link.pod[family], port=port, interface=link.interface)

    def connect(self, source_port: int = 0, port: int = 0) -> int:
        """Connect from the peer, and return the source port if the server gets the connection, or else 0."""
        sock = self._bind(self._peer, self.client, source_port)
        sock.connect_ex((self.server, port or self.flow.port))
        return int(sock.getsockname()[1]) if self.accepts() else 0

    def clash(self, name: str, spec_field: str, source_port: int) -> ProbeResult:
        outcome = "direct" if self.connect(source_port) else "dropped"
        return ProbeResult(name, replace(self.flow, source_port=source_port), "direct", spec_field, outcome)

    def accepts(self) -> bool:
        for listener in readable(self._listener):
            self._sockets.enter_context(listener.accept()[0])
            return True
        return False

    def _bind(self, namespace: Namespace, address: str, port: int) -> socket.socket:
        sock = open_socket(namespace, self._family, self._sockets)
        sock.bind((address, port))
        return sock
