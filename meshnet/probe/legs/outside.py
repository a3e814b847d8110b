"""Play the other hosts of a leg, without sending anything on a real link."""

from __future__ import annotations

import socket
from contextlib import AbstractContextManager, ExitStack
from typing import NamedTuple

from meshnet.core.kernel import links
from meshnet.core.kernel.netlink import conntrack, flow_routes, link_state
from meshnet.core.kernel.packet_headers import Segment
from meshnet.core.model.cidr import format_address
from meshnet.core.model.errors import MeshnetError
from meshnet.core.model.flow import Flow
from meshnet.probe.cases.flows import MAIN_LINK
from meshnet.probe.traffic import craft, sink
from meshnet.probe.traffic.network import ProbeTestbed

NOBODYS_MAC = "02:6d:6e:00:00:01"
FIRST_NAT_PRIORITY = -199


class Untestable(Exception):
    """A leg can't be tested, which says nothing about the rules."""


class _Inlet(NamedTuple):
    """A packet socket in the peer namespace, and the MAC address at the other end of its link."""

    sock: socket.socket
    pod_mac: str


class Outside:
    """Makes packets arrive on any of the pod's interfaces, and lets them leave by the temporary ``outlet``.

    The testbed's peer must be temporary. ``cleanup`` must end before the testbed does.
    """

    def __init__(self, testbed: ProbeTestbed, cleanup: ExitStack) -> None:
        self._testbed = testbed
        self._cleanup = cleanup
        self._inlets: dict[str, _Inlet] = {}
        main = testbed.layout.main
        self.outlet = main.interface
        # The peer's kernel would reset the connections, so it gets frames that it ignores.
        for family in testbed.families:
            links.add_neighbour(testbed.pod, self.outlet, main.format_address(family, "peer"), NOBODYS_MAC)

    def inject(self, interface: str, segment: Segment, mac: str | None = None) -> None:
        """Make a packet arrive on an interface, optionally from a MAC address. Raises Untestable."""
        if interface not in self._inlets:
            try:
                self._inlets[interface] = self._open_inlet(interface)
            except MeshnetError as error:
                raise Untestable(error.message) from error
        inlet = self._inlets[interface]
        inlet.sock.send(craft.segment_frame(segment, (mac or NOBODYS_MAC, inlet.pod_mac)))

    def detour(self, flow: Flow, port: int) -> AbstractContextManager[None]:
        """Route the flow from one source port to the outlet."""
        selector = flow_routes.transport_selector(flow.family, flow.transport, (port, port), flow.port)
        table = flow_routes.TABLES[MAIN_LINK]
        return flow_routes.first_rule(flow.family, table, flow.source, flow.destination, selector)

    def keep_source(self, opening: Segment, source: int) -> None:
        """Give a connection the source that it has on its real interface, also on the outlet. Raises Untestable.

        The rule goes into the checkpoints' table, and ends with it.
        """
        family = opening.family
        ip = "ip" if family == 4 else "ip6"
        ours = f'oifname "{self.outlet}" {opening.transport} sport {opening.source_port}'
        hook = f"type nat hook postrouting priority {FIRST_NAT_PRIORITY}"
        rule = f"{ours} snat to {format_address(family, source)}"
        try:
            sink.run_nft(f"table {ip} {sink.TABLE_NAME} {{ chain sources {{ {hook}; {rule}; }}; }}")
        except MeshnetError as error:
            raise Untestable("a NAT rule treats the temporary interface differently") from error
        ends = (opening.source, opening.source_port), (opening.destination, opening.port)
        may_match = conntrack.mentioning(family, (), [opening.source_port])
        entries = conntrack.iter_entries(family, (conntrack.TCP, conntrack.UDP), may_match)
        conntrack.delete_entries([entry for entry in entries if entry.original == ends])

    def _open_inlet(self, interface: str) -> _Inlet:
        for veth in self._testbed.veths:
            if veth.link.interface == interface:
                return _Inlet(self._open_socket(veth.peer_interface), veth.pod_mac)
        pod = self._testbed.pod
        peer = self._testbed.peer
        name = self._testbed.unused_interface_name()
        peer_name = f"inlet{len(self._inlets)}"
        with ExitStack() as on_failure:
            links.add_veth(pod, name, peer, peer_name)
            on_failure.callback(links.delete_link, pod, name)
            links.pass_on_ingress(pod, name, interface)
            links.bring_up(pod, name)
            links.bring_up(peer, peer_name)
            with peer.entered():
                link_state.wait_until_running(peer_name)
            self._cleanup.push(on_failure.pop_all())
        return _Inlet(self._open_socket(peer_name), links.mac_address(pod, name))

    def _open_socket(self, peer_interface: str) -> socket.socket:
        with self._testbed.peer.entered():
            sock = self._cleanup.enter_context(socket.socket(socket.AF_PACKET, socket.SOCK_RAW))
            sock.bind((peer_interface, 0))
        return sock
