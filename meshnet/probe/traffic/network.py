"""Set up a temporary network for probes (test packets): veth pairs between the pod and a peer namespace, and routes.

Unless the caller provides a peer, an unnamed namespace is created. The kernel deletes it, together with its veth pairs,
when this process exits. After ``kill -9``, the probes' policy rules stay until the next run. They match only probes.
"""

from __future__ import annotations

import errno
import secrets
import socket
import string
from collections.abc import Iterator
from dataclasses import replace

from meshnet.core.kernel import debug, links, netns
from meshnet.core.kernel.netlink import conntrack, flow_routes, link_state
from meshnet.core.kernel.netlink.interfaces import read_interfaces
from meshnet.core.kernel.netlink.rtnetlink import read_routing
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.cidr import ADDRESS_BITS, LOOPBACK, Family, format_address, parse_address
from meshnet.core.model.errors import MeshnetError, ToolError, UsageError
from meshnet.core.model.flow import Flow
from meshnet.core.model.names import PROBE_NETWORKS, matches_interface
from meshnet.core.model.routing import PolicyRule
from meshnet.core.model.spec import Spec
from meshnet.core.model.text import printable
from meshnet.probe.cases.flows import Probe
from meshnet.probe.cases.layout import NetworkLayout, PodLink
from meshnet.probe.listen import ADDRESS_FAMILY
from meshnet.probe.traffic.cgroup_socket import own_cgroup
from meshnet.probe.traffic.veths import OUTSIDE4 as OUTSIDE4
from meshnet.probe.traffic.veths import OUTSIDE6 as OUTSIDE6
from meshnet.probe.traffic.veths import VethPair as VethPair
from meshnet.probe.traffic.veths import find_existing_veth
from meshnet.probe.traffic.veths import first_outside_address as first_outside_address

VETH_BASES = {family: text.partition("/")[0] for family, text in PROBE_NETWORKS.items()}
"""Base addresses for temporary veth pairs: the benchmarking range (RFC 2544) and a unique local range."""

INTERFACE_NAMES = ("mnprobe0", "xnprobe0", "qprobe0")
STRICT_RP_FILTER = 1
CLIENT_PORTS = range(20000, 65535)  # above those of the usual proxies. A policy rule can't name 65535
PROBE_PROTOCOLS = (socket.IPPROTO_TCP, socket.IPPROTO_UDP, socket.IPPROTO_ICMP, socket.IPPROTO_ICMPV6)


def has_strict_rp_filter(pod: Namespace, interface: str) -> bool:
    """Return whether an interface filters strictly. The kernel uses the larger of its own value and that of "all"."""
    values = (int(links.read_sysctl(pod, f"net/ipv4/conf/{key}/rp_filter")) for key in ("all", interface))
    return max(values) == STRICT_RP_FILTER


def forget_killed_run(families: tuple[Family, ...]) -> None:
    """Delete a killed run's policy rules, and the conntrack entries of its probes, which look like real traffic."""
    for family in families:
        rules = [rule for rule in read_routing(family, flow_routes.PROTOCOL).rules if rule.table in flow_routes.TABLES]
        if not rules:
            continue
        entries = conntrack.list_entries(family, (conntrack.TCP,))
        conntrack.delete_entries(entry for entry in entries if any(_is_rule_for(rule, entry) for rule in rules))
    flow_routes.clear()


def _is_rule_for(rule: PolicyRule, entry: conntrack.Entry) -> bool:
    """Return whether a probe's policy rule is for either direction of a connection."""
    if rule.source is None or rule.destination is None:
        return False
    for (source, source_port), (destination, port) in (entry.original, entry.original[::-1]):
        has_addresses = (source, destination) == (rule.source.network, rule.destination.network)
        has_ports = rule.source_ports in (None, (source_port, source_port)) and rule.ports in (None, (port, port))
        if has_addresses and has_ports:
            return True
    return False


def _example_name(wildcard: str, patterns: tuple[str, ...]) -> str:
    """Return a name such as tap0 for ``tap+``. If possible, no narrower pattern matches it."""
    prefix = wildcard[:-1]
    narrower = [pattern for pattern in patterns if pattern != wildcard and pattern.startswith(prefix)]
    names = [prefix + character for character in string.digits + string.ascii_letters]
    return next((name for name in names if not matches_interface(narrower, name)), names[0])


def _is_free(flow: Flow, port: int) -> bool:
    """Return whether none of the current namespace's own connections uses a port."""
    socket_type = socket.SOCK_STREAM if flow.transport == "tcp" else socket.SOCK_DGRAM
    with socket.socket(ADDRESS_FAMILY[flow.family], socket_type) as sock:
        try:
            sock.bind(("", port))
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            return False
    return True


class ProbeTestbed:
    """A context manager that connects a pod to a peer namespace for probing, and undoes its changes on exit.

    ``clients`` are interfaces on which probes arrive, besides the spec's, and ``exits`` those to which they are routed.
    Their probes must end in a ``sink``. ``unrouted`` has each (family, exit) that can't have a route.
    """

    def __init__(
        self,
        pod: Namespace,
        spec: Spec,
        families: tuple[Family, ...],
        peer: Namespace | None,
        clients: tuple[str, ...] = (),
        exits: tuple[str, ...] = (),
    ) -> None:
        self._clients = (*clients, *exits)
        self._exits = exits
        self._guests = (*spec.interfaces.all_guests, *self._clients)
        self.unrouted: list[tuple[Family, str]] = []
        self.pod = pod
        self.spec = spec
        self.families = families
        self._existing_peer = peer
        self.peer = peer if peer is not None else netns.create_anonymous()
        self.veths: list[VethPair] = []
        self._policy_rules: set[tuple[Family, int, int, int, bytes]] = set()
        self._priorities: dict[Family, int] = {}
        self._senders: set[tuple[Family, tuple[int, int], int]] = set()  # each probe's source, and its destination

    @links.shared_handles()
    def __enter__(self) -> ProbeTestbed:
        try:
            if self._existing_peer is None and 6 in self.families:
                with debug.suppress(ToolError):  # a container's /proc/sys is read-only, and this only saves noise
                    links.disable_ipv6_autoconf(self.peer)
            if self._existing_peer is None:
                main_veth = self._create_veth(self.unused_interface_name(), index=0)
            else:
                main_veth = find_existing_veth(self.pod, self.peer, self.families)
            self.veths.append(main_veth)
            skipped = tuple(self._create_spec_interfaces())
            self.layout = self._read_layout(skipped)
            self.reset_routes()
        except BaseException:
            self.__exit__(None, None, None)
            raise
        return self

    def __exit__(self, *_: object) -> None:
        with self.pod.entered():
            flow_routes.clear()
        for veth in self.veths:
            if veth.temporary:
                links.delete_link(self.pod, veth.device)
        with self.pod.entered():
            for family in self.families:
                conntrack.delete_entries(self._probe_entries(family))
        self._policy_rules = set()
        self.veths = []
        if self._existing_peer is None:
            self.peer.close()

    def _read_layout(self, skipped: tuple[tuple[str, str], ...]) -> NetworkLayout:
        own = links.addresses(self.pod)
        used = set()
        for address in (*own, *links.addresses(self.peer)):
            # Both ends of a subnet may be broadcast or anycast addresses.
            for number in (address.number, address.subnet.network, address.subnet.last):
                used.add((address.family, number))
        own_addresses = frozenset((address.family, address.number) for address in own if address.is_global)
        pod_links = tuple(veth.link for veth in self.veths)
        return NetworkLayout(self.families, pod_links, skipped, frozenset(used), own_cgroup(), own_addresses)

    def reset_routes(self) -> None:
        """Give each link its table, and forget the flows that were prepared."""
        self._policy_rules = set()
        self.unrouted = []
        with self.pod.entered():
            flow_routes.clear()
            for table, veth in zip(flow_routes.TABLES, self.veths, strict=False):
                for family in self.families:
                    self._add_table(family, table, veth)

    def _add_table(self, family: Family, table: int, veth: VethPair) -> None:
        interface = veth.link.interface
        if (veth.is_strict and family == 4) or (veth.stand_in and matches_interface(self._exits, interface)):
            try:
                flow_routes.add_table(family, table, interface, None)
            except MeshnetError:  # many VPNs have no IPv6
                self.unrouted.append((family, interface))
            else:
                return
        flow_routes.add_table(family, table, veth.device, veth.link.peer[family])

    def can_route(self, probe: Probe) -> bool:
        flow = probe.flow
        way_out = flow.exit if flow.direction == "in" else flow.interface
        return (flow.family, way_out) not in self.unrouted

    def _probe_entries(self, family: Family) -> list[conntrack.Entry]:
        addresses: list[int] = []
        for veth in self.veths:
            if veth.temporary:
                addresses += (veth.link.pod[family], veth.link.peer[family], veth.link.remote_address[family])
        ports = {port for _, (_, port), _ in self._senders}
        candidates = conntrack.iter_entries(family, PROBE_PROTOCOLS, conntrack.mentioning(family, addresses, ports))
        return list(filter(self._is_from_probe, candidates))

    def _is_from_probe(self, entry: conntrack.Entry) -> bool:
        family = entry.family
        source, destination = entry.original
        if (family, source, destination[0]) in self._senders or (family, destination, source[0]) in self._senders:
            return True
        for veth in self.veths:
            if not veth.temporary:
                continue
            link = veth.link
            made_up = link.pod[family], link.peer[family]
            if source[0] == link.remote_address[family]:
                return destination[0] in made_up or LOOPBACK[family].contains(family, destination[0])
            if source[0] in made_up:
                return True
        return False

    def client_ports(self) -> Iterator[int]:
        """Yield source ports, first those that the kernel won't give to a real connection while the probes run."""
        first, last = map(int, links.read_sysctl(self.pod, "net.ipv4.ip_local_port_range").split())
        first = max(first, CLIENT_PORTS.start)
        after = min(max(last + 1, first), CLIENT_PORTS.stop)
        for ports in (range(after, CLIENT_PORTS.stop), range(CLIENT_PORTS.start, first), range(first, after)):
            start = secrets.randbelow(len(ports) + 1)  # a killed run may have left conntrack entries
            yield from ports[start:]
            yield from ports[:start]

    def reserve(self, flow: Flow, ports: Iterator[int]) -> int:
        """Return a free source port for a flow, whose conntrack entry is then deleted on exit."""
        with self.pod.entered():
            port = next((port for port in ports if _is_free(flow, port)), None)
        if port is None:
            raise UsageError("the namespace has no free source port for a probe", hint="try again when it is less busy")
        self._senders.add((flow.family, (flow.source, port), flow.destination))
        return port

    def prepare(self, probe: Probe, ports: Iterator[int]) -> int:
        """Return a free source port for a probe, and route that flow alone through the peer."""
        port = self.reserve(probe.flow, ports)
        with self.pod.entered():
            for rule in set(self._required_rules(probe, port)) - self._policy_rules:
                flow_routes.add_rule(*rule, self._priority(probe.flow.family))
                self._policy_rules.add(rule)
        return port

    def _priority(self, family: Family) -> int:
        """In a pod, another program's early policy rule would take the probes away from the temporary interface."""
        if family not in self._priorities:
            is_pod = self.spec.intercepts_anything
            self._priorities[family] = flow_routes.early_priority(family) if is_pod else flow_routes.PRIORITY
        return self._priorities[family]

    def routes_stray(self, probe: Probe) -> bool:
        """Return whether a stray segment would take a probe's route. The route lookup of a raw socket has no ports."""
        veth = self.veths[probe.link_index]
        return probe.flow.direction == "in" or (veth.temporary and probe.flow.source in veth.link.pod.values())

    def _required_rules(self, probe: Probe, port: int) -> Iterator[tuple[Family, int, int, int, bytes]]:
        """Yield the arguments of ``flow_routes.add_rule`` for the packets that a probe makes the pod send."""
        flow = probe.flow
        family = probe.flow.family
        veth = self.veths[probe.link_index]
        table = flow_routes.TABLES[probe.link_index]
        own_port = (port, port)
        if flow.direction == "out":
            routes = [(table, flow.source, flow.destination, [(own_port, flow.port)])]
        else:
            proxy_ports = self.spec.inbound.port  # a redirected probe's reply is routed before NAT is undone
            reply_ports = [((flow.port, flow.port), port), ((proxy_ports.first, proxy_ports.last), port)]
            exit_table = flow_routes.TABLES[self.layout.index_of(flow.exit)]
            routes = [
                (exit_table, flow.source, flow.destination, [(own_port, flow.port)]),  # forwarded
                (table, flow.destination, flow.source, reply_ports),
            ]
        made_up = (veth.link.pod[family], veth.link.peer[family]) if veth.temporary else ()
        if flow.interface == "lo":
            return
        for route_table, source, destination, port_pairs in routes:
            if not (self._is_remote(family, destination) or (veth.is_strict and destination == flow.source)):
                continue
            if source in made_up or destination in made_up:  # only probes use this pair of addresses
                yield family, route_table, source, destination, b""
                continue
            for pair in port_pairs:
                selector = flow_routes.transport_selector(family, flow.transport, *pair)
                yield family, route_table, source, destination, selector

    def _is_remote(self, family: Family, address: int) -> bool:
        is_on_link = any(address in (link.pod[family], link.peer[family]) for link in self.layout.links)
        return not is_on_link and not LOOPBACK[family].contains(family, address)

    def unused_interface_name(self) -> str:
        """Return an interface name that is unused in the pod and matches no interface pattern in the spec."""
        patterns = (*self.spec.interfaces.exclude, *self._guests)
        existing = links.interface_names(self.pod)
        for name in (*INTERFACE_NAMES, *(f"{letter}probe1" for letter in string.ascii_letters)):
            if name not in existing and not matches_interface(patterns, name):
                return name
        raise UsageError("the spec's interface patterns match every name for a test interface", hint="pass --peer")

    def _create_spec_interfaces(self) -> Iterator[tuple[str, str]]:
        """Create a veth pair for each interface listed in the spec. Yield (pattern, reason) for each one skipped."""
        existing = links.interface_names(self.pod)
        patterns = (*self.spec.interfaces.exclude, *self._guests)
        for pattern in dict.fromkeys(patterns):
            is_wildcard = pattern.endswith("+")
            name = _example_name(pattern, patterns) if is_wildcard else pattern
            main_interface = self.veths[0].link.interface
            matches_main_interface = is_wildcard and matches_interface([pattern], main_interface)
            is_guest = pattern in self._guests
            if is_guest and (name == main_interface or matches_main_interface):
                continue  # the peer is a guest
            if is_guest and name in existing and not matches_interface(self.spec.interfaces.exclude, name):
                if reason := self._attach_to_guest_interface(name):
                    yield pattern, reason
                continue
            if name in existing or matches_main_interface:
                yield (
                    pattern,
                    "it already exists in the namespace, and meshnet can only test interfaces that it creates itself",
                )
                continue
            if all(veth.link.interface != name for veth in self.veths):
                self.veths.append(self._create_veth(name, len(self.veths)))

    def _attach_to_guest_interface(self, name: str) -> str:
        """Let probes arrive on an interface in use, without sending on its link. Return any obstacle, or ""."""
        if any(veth.link.interface == name for veth in self.veths):
            return ""
        with self.pod.entered():
            interfaces = {interface.name: interface for interface in read_interfaces()}
        if name not in interfaces or not interfaces[name].is_up:
            return "it is down"
        master = interfaces.get(interfaces[name].master)
        if master and master.kind in ("bridge", "bond"):  # a bridge would also learn the probes' MAC addresses
            return f"it is a port of {printable(master.name)}, which gets its packets"
        is_strict = 4 in self.families and has_strict_rp_filter(self.pod, name)
        if is_strict and not matches_interface(self._clients, name):
            return "its strict rp_filter would drop the probes; pass a namespace on its link as --peer"
        stand_in = self.unused_interface_name()
        veth = self._create_veth(stand_in, len(self.veths))
        try:
            links.pass_on_ingress(self.pod, stand_in, name)
        except ToolError as error:
            links.delete_link(self.pod, stand_in)
            return f"{error.message}; pass a namespace on its link as --peer"
        link = self._on_interface(veth.link, name)
        self.veths.append(replace(veth, link=link, stand_in=stand_in, is_strict=is_strict))
        return ""

    def _on_interface(self, link: PodLink, name: str) -> PodLink:
        """Return a stand-in's link as it is on the real interface."""
        addresses = [address for address in links.addresses(self.pod) if address.link == name and address.is_global]
        taken = {address.number for address in addresses}
        neighbour = {
            address.family: number
            for address in addresses
            for number in (address.subnet.last - 2, address.subnet.last - 1)
            if number > address.subnet.network and number not in taken
        }
        families = {address.family for address in addresses}
        unaddressed = tuple(family for family in self.families if family not in families)
        return replace(link, interface=name, neighbour=neighbour, unaddressed=unaddressed)

    def _create_veth(self, name: str, index: int) -> VethPair:
        """Create and configure a veth pair whose pod end is called ``name``.

        ``index`` selects the pair's /30 subnet (/126 for IPv6), and an address that represents an outside host.
        """
        peer_interface = f"probe{index}"
        links.add_veth(self.pod, name, self.peer, peer_interface)
        try:
            pod_addresses = {}
            peer_addresses = {}
            outside_addresses = {}
            for family in self.families:
                _, veth_base = parse_address(VETH_BASES[family])
                subnet = veth_base + 4 * index
                pod_addresses[family] = subnet + 1
                peer_addresses[family] = subnet + 2
                outside_addresses[family] = first_outside_address(family) + index
                prefix_length = ADDRESS_BITS[family] - 2
                links.add_address(self.pod, name, f"{format_address(family, subnet + 1)}/{prefix_length}")
                links.add_address(self.peer, peer_interface, f"{format_address(family, subnet + 2)}/{prefix_length}")
            links.bring_up(self.pod, name)
            links.bring_up(self.peer, peer_interface)
            for namespace, end in ((self.pod, name), (self.peer, peer_interface)):
                with namespace.entered():
                    link_state.wait_until_running(end)
            pod_mac = links.mac_address(self.pod, name)
            peer_mac = links.mac_address(self.peer, peer_interface)
            link = PodLink(name, pod_addresses, peer_addresses, outside_addresses)
            for family in self.families:
                links.add_neighbour(self.pod, name, link.format_address(family, "peer"), peer_mac)
                links.add_neighbour(self.peer, peer_interface, link.format_address(family, "pod"), pod_mac)
        except BaseException:
            links.delete_link(self.pod, name)
            raise
        return VethPair(link, peer_interface, pod_mac, peer_mac, temporary=True)
