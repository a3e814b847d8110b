"""Follow every class of connection that each kind of sender can make. The map, findings and fixes all start here."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import product

from meshnet.core.model.flow import Flow
from meshnet.core.model.ranges import Ranges, merge_ranges
from meshnet.core.model.routing import LOCAL_TABLE
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.addresses import Address
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.mac import FromMac
from meshnet.core.rules.extensions.ports import Port
from meshnet.core.rules.fields import InterfaceNames
from meshnet.core.rules.match import PacketTest
from meshnet.diagnosis.containers import Container
from meshnet.diagnosis.conversations.answers import Answer, answer
from meshnet.diagnosis.conversations.capture_rules import Capture, of_kind, required
from meshnet.diagnosis.conversations.questions import FIRST_EPHEMERAL_PORT, ask_about
from meshnet.diagnosis.conversations.system import System
from meshnet.simulate.chains import MIN_RULES_TO_INDEX, is_single_destination
from meshnet.simulate.classes import FlowClass, Test, contains, divide, explore
from meshnet.simulate.world import compile_matches

UNICAST = {4: ((1 << 24, (127 << 24) - 1), (128 << 24, 0xDFFFFFFF)), 6: ((1 << 125, (0xFE << 120) - 1),)}
ALL_PORTS = ((1, 65535),)
TRAFFIC = {"tcp": ALL_PORTS, "udp": ((1, 52), (54, 65535)), "dns": ((53, 53),)}
SPARE_PORT = 28765
MAX_DEVICES = 4
MAX_LISTED_PORTS = 16
MAX_INTERFACES = 8
MAX_CLIENT_CLASSES = 32
OTHER_MAC = "02:ff:ff:ff:ff:fe"
MAX_CLASSES = 1500
"""For each family. They are shared evenly between the senders."""


@dataclass(frozen=True, slots=True)
class Sender:
    """A source of traffic in the survey, such as local users or the clients on an interface.

    ``flow`` goes from one of the addresses ``sources`` to one of the other hosts ``servers``.
    """

    name: str
    flow: Flow
    sources: Ranges
    servers: Ranges


@dataclass(frozen=True, slots=True)
class Group:
    """A sender's ``traffic`` (tcp, udp or dns) to this host or to others."""

    sender: Sender
    target: str
    traffic: str
    flows: FlowClass


class Survey:
    def __init__(self, system: System) -> None:
        self.system = system
        self._answers: dict[Flow, tuple[Answer, list[Test]]] = {}
        self._conditions: dict[int, tuple[Capture, PacketTest | None]] = {}

    @cached_property
    def cost(self) -> int:
        """How much longer a simulation takes than with few rules, roughly."""
        return 1 + self.system.rule_count // 2000

    @cached_property
    def senders(self) -> list[Sender]:
        return find_senders(self.system) if self.system.addresses else []

    @cached_property
    def groups(self) -> list[Group]:
        return find_groups(self.system, self.senders)

    @cached_property
    def servers(self) -> list[Server]:
        """The listeners, the public ones first, and the published ports."""
        system = self.system
        sockets = system.sockets if system.is_live and self.senders else []
        servers = (
            Server(socket.transport, socket.address, socket.port, socket.process.name if socket.process else "")
            for socket in sorted(sockets, key=lambda socket: (system.is_on_loopback(socket), socket.port))
            if socket.transport == "tcp" or socket.port < FIRST_EPHEMERAL_PORT or socket.port in system.proxy_ports
        )
        return list(dict.fromkeys(servers))

    def add_published(self, answers: Sequence[Answer]) -> None:
        for entry in (entry for entry in answers if entry.question.purpose == "publish" and entry.first.redirected):
            flow = entry.flow
            names_server = any(match.side == "destination" for match in entry.question.capture.requires(Address))
            if not (entry.question.is_for_host or names_server):
                continue  # the rule is for any address, and this one is only a sample
            address = flow.destination if names_server else None
            matches = (match for match in entry.question.capture.requires(Port) if match.side == "destination")
            ports = [first for match in matches for first, last in match.ranges if not first <= flow.port <= last]
            for port in (flow.port, *ports[:MAX_LISTED_PORTS]):
                trace = self.ask(replace(flow, port=port)).first
                name = f"to {self.system.endpoint(trace.destination, trace.port)}"
                server = Server(flow.transport, address, port, name, True)
                if trace.redirected and server not in self.servers:
                    self.servers.append(server)

    @cached_property
    def named_addresses(self) -> list[int]:
        """The addresses of this host that a rule names as a destination."""
        matches = [match for match in of_kind(self.system.matches, Address) if match.side == "destination"]
        own = [address.number for address in self.system.addresses.values()][:MAX_INTERFACES]
        return [address for address in own if any(contains(match.ranges, address) for match in matches)]

    @cached_property
    def links(self) -> dict[str, tuple[FlowClass, FlowClass]]:
        """All that arrives on each interface: for this host, and for others."""
        links = {}
        for link in self.system.network.links:
            if senders := [
                sender for sender in self.senders if (sender.flow.direction, sender.flow.interface) == ("in", link.name)
            ]:
                flow = replace(senders[0].flow, destination=self.system.remote, port=80, mac=None)
                sources = merge_ranges(span for sender in senders for span in sender.sources)
                own = merge_ranges(
                    (address.number, address.number) for address in link.addresses if address.family == flow.family
                )
                to_host = replace(flow, destination=self.system.own_address(link.name))
                inbound = FlowClass(to_host, sources, divide(own, UNICAST[flow.family])[0] or own, ALL_PORTS)
                links[link.name] = inbound, FlowClass(flow, sources, senders[0].servers, ALL_PORTS)
        return links

    @cached_property
    def _destinations(self) -> list[Ranges]:
        """The destinations that differ without a test: by their route, or by a long chain's index."""
        system = self.system
        routed: dict[object, list[tuple[int, int]]] = {}
        for route in sorted(system.routes, key=lambda route: route.kind == "unicast"):
            cidr = route.destination
            if route.table != LOCAL_TABLE and not cidr.covers_all:
                routed.setdefault((route.kind, route.device, route.table), []).append((cidr.network, cidr.last))
        if system.network.assume_subnet_routes:
            for link in system.addresses:
                cidr = system.subnet(link)
                routed[link] = [(cidr.network, cidr.last)]
        chains = (chain for _, chain in system.chains if not chain.name.startswith("KUBE-"))
        rules = (rule for chain in chains if len(chain.rules) >= MIN_RULES_TO_INDEX for rule in chain.rules)
        listed = [match.ranges[0] for rule in rules for match in rule.matches if is_single_destination(match)]
        return [tuple(spans) for spans in (listed, *routed.values())][:MAX_INTERFACES]

    def ask(self, flow: Flow) -> Answer:
        return self._simulate(flow)[0]

    def _simulate(self, flow: Flow) -> tuple[Answer, list[Test]]:
        if flow not in self._answers:
            system = self.system
            system.pod.tests.clear()
            self._answers[flow] = answer(system, ask_about(system, _routed(system, flow))), system.pod.tests.copy()
        return self._answers[flow]

    def _route_tests(self, flow: Flow) -> list[Test]:
        return [Test(("destination",), flow.destination, ranges) for ranges in self._destinations]

    def meets(self, capture: Capture, flow: Flow) -> bool:
        """Return whether a first packet matches every rule on the way to a capture, whatever other rules do to it."""
        system = self.system
        flow = _routed(self.system, flow)
        if id(capture) not in self._conditions:
            kernel = system.pod.make_kernel(system.network, system.family, system.routing)
            self._conditions[id(capture)] = capture, compile_matches(capture.matches, kernel)
        packet = system.unfiltered_packet(flow)
        packet.hook = capture.last.hook
        if packet.hook == "POSTROUTING":
            packet.out_interface = system.egress(flow.destination)
        test = self._conditions[id(capture)][1]
        return test is None or bool(test(packet))

    def matching(self, capture: Capture, flows: FlowClass, limit: int) -> Iterator[FlowClass]:
        """Yield the classes within ``flows`` that meet a capture's conditions."""

        def tests(flow: Flow) -> list[Test]:
            self.system.pod.tests.clear()
            is_met = self.meets(capture, flow)
            own = self.system.pod.tests.copy()
            return [*own, *(self._simulate(flow)[1] if is_met else ()), *self._route_tests(flow)]

        return (
            flow_class
            for flow_class in explore(flows, tests, limit)
            if flow_class and self.meets(capture, flow_class.flow)
        )

    def admitted(self, flow: Flow, sources: Ranges) -> Iterator[FlowClass | None]:
        """Yield the classes of clients in ``sources`` for which a refused connection works. None means too many."""
        if flow.direction != "in" or not self.ask(flow).is_refused:
            return
        # The simulator doesn't record its tests of a set with several dimensions.
        compound = (ipset for ipset in self.system.network.sets if len(ipset.dimensions) > 1)
        members = (member for ipset in compound for member in ipset.members)
        spans = [(member.cidr.network, member.cidr.last) for member in members if member.cidr]

        def tests(sample: Flow) -> list[Test]:
            listed = (Test(("source",), sample.source, (span,)) for span in spans[:MAX_CLIENT_CLASSES])
            return [*self._simulate(sample)[1], *listed]

        clients = FlowClass(flow, sources, ((flow.destination, flow.destination),), ((flow.port, flow.port),))
        for flows in explore(clients, tests, MAX_CLIENT_CLASSES):
            if flows is None or self.ask(flows.flow).result == "works":
                yield flows

    def classes(self, groups: list[Group], other: Survey | None = None) -> Iterator[tuple[Group, FlowClass | None]]:
        """Yield classes that are alike here, and also in ``other``. None means that a group has too many."""
        surveys = [self, other] if other else [self]

        def tests(flow: Flow) -> list[Test]:
            return [*(test for survey in surveys for test in survey._simulate(flow)[1]), *self._route_tests(flow)]

        limit = max(MAX_CLASSES // self.cost // max(len(groups), 1), 6)
        for group in groups:
            yield from ((group, flows) for flows in explore(group.flows, tests, limit))


def _routed(system: System, flow: Flow) -> Flow:
    """Give a local sender's flow the source address and the interface that the kernel would."""
    if flow.direction == "in":
        return flow
    routed = system.outbound_flow(flow.transport, flow.destination, flow.port, flow.uid or 0, flow.gid or 0)
    is_local = system.routing.is_local(flow.destination)
    return replace(flow, source=routed.source, interface="lo" if is_local else routed.interface)


def find_senders(system: System) -> list[Sender]:
    """Return each interface's neighbours, distant clients, and the local users that the rules tell apart."""
    family, remote = system.family, system.remote
    own = tuple(
        (address.number,) * 2 for link in system.network.links for address in link.addresses if address.family == family
    )
    cidrs = {link: system.subnet(link) for link in system.addresses}
    subnets = {link: divide(((cidr.network + 1, cidr.last - 1),), own)[1] for link, cidr in cidrs.items()}
    others = divide(UNICAST[family], own)[1]
    uplink = system.egress(remote)
    senders = []
    for link in _main_links(system, uplink):
        cidr = cidrs[link]
        for client in (address for address in system.neighbours(link)[:1] if address != remote + 1):
            flow = Flow("in", family, "tcp", client, remote, port=SPARE_PORT, interface=link, mac=_other_mac(system))
            is_filtered = any(
                device.name == link and family in device.bridge_netfilter for device in system.network.links
            )
            nearby = (cidr.network,) * 2 if is_filtered else (cidr.network, cidr.last)  # rules see bridged traffic too
            servers = divide(others, (nearby, (cidr.last,) * 2, (client, client)))[1]
            behind = divide(others, _behind(system, link))[0] if link != uplink else ()
            sources = merge_ranges((*subnets[link], (client, client), *divide(behind, ((cidr.network, cidr.last),))[1]))
            senders.append(Sender(f"{link} neighbours", flow, sources, servers))
    senders += _devices(system, senders)
    if uplink in cidrs:
        inner = (span for link in cidrs if link != uplink for span in _behind(system, link))
        distant = divide(others, (*inner, *((cidr.network, cidr.last) for cidr in cidrs.values())))[1]
        senders.append(_distant(system, uplink, distant, subnets))
    return senders + _local_senders(system, others)


def _main_links(system: System, uplink: str) -> list[str]:
    """Return the interfaces to follow, the uplink first. Of too many, those that a capture rule names are kept."""
    tests = [InterfaceNames(match.names).build_test() for match in required(system.capture_matches, Interface)]
    bridges = {link.name for link in system.network.links if link.is_bridge}
    links = sorted(system.addresses, key=lambda link: link != uplink)
    ranked = sorted(links, key=lambda link: (link != uplink, not any(test(link) for test in tests), link in bridges))
    return [link for link in links if link in ranked[:MAX_INTERFACES]]


def _other_mac(system: System) -> str | None:
    return OTHER_MAC if of_kind(system.matches, FromMac) else None


def _behind(system: System, link: str) -> Ranges:
    """Return the networks that are routed through an interface."""
    cidrs = system.networks_behind(link)
    return tuple((cidr.network, cidr.last) for cidr in cidrs if system.egress(cidr.last) == link and cidr.prefix > 1)


def _distant(system: System, uplink: str, sources: Ranges, subnets: dict[str, Ranges]) -> Sender:
    """Distant clients try the subnets of the other interfaces."""
    inner = merge_ranges(span for link, spans in subnets.items() if link != uplink for span in spans)
    servers = inner or ((system.remote, system.remote),)
    flow = system.inbound_flow("tcp", system.remote + 1, sum(servers[0]) // 2, SPARE_PORT, uplink)
    return Sender("distant clients", replace(flow, mac=_other_mac(system)), sources, servers)


def _devices(system: System, senders: list[Sender]) -> list[Sender]:
    """Return the neighbours that the rules know by their MAC address. A container is on its own bridge only."""
    macs = list(dict.fromkeys(match.address for match in of_kind(system.matches, FromMac)))[:MAX_DEVICES]
    containers = {
        device.mac: (container.name, device)
        for container in system.snapshot.container_host.containers
        for device in container.devices
    }
    devices = [
        Sender(f"{mac} on {sender.flow.interface}", replace(sender.flow, mac=mac), sender.sources, sender.servers)
        for sender in senders[1:3] or senders
        for mac in macs
        if mac not in containers
    ]
    for (name, device), sender in product((containers[mac] for mac in macs if mac in containers), senders):
        for own in (cidr.network for cidr in device.addresses if cidr.family == system.family):
            if sender.flow.interface == device.bridge:
                flow = replace(sender.flow, source=own, mac=device.mac)
                sources = ((own, own),)
                devices.append(Sender(f"{name} on {device.bridge}", flow, sources, divide(sender.servers, sources)[1]))
    return devices


def container_senders(system: System, container: Container) -> list[Sender]:
    """Return a container as a sender on each of its bridges, whether or not a rule names it."""
    family = system.family
    senders = []
    own = tuple(
        (address.number,) * 2 for link in system.network.links for address in link.addresses if address.family == family
    )
    for device in (device for device in container.devices[:MAX_DEVICES] if device.bridge in system.addresses):
        subnet = system.subnet(device.bridge)
        servers = divide(UNICAST[family], merge_ranges((*own, (subnet.network, subnet.last))))[1]
        for source in (cidr.network for cidr in device.addresses if cidr.family == family):
            flow = Flow(
                "in", family, "tcp", source, system.remote, port=SPARE_PORT, interface=device.bridge, mac=device.mac
            )
            senders.append(Sender(f"{container.name} on {device.bridge}", flow, ((source, source),), servers))
    return senders


def _local_senders(system: System, servers: Ranges) -> list[Sender]:
    flow = system.outbound_flow("tcp", system.remote, SPARE_PORT)
    flows = {"local users": flow}
    flows |= {f"{field} {number}": replace(flow, **{field: number}) for field, number in system.owner_ids}
    flows |= {f"cgroup {path}": replace(flow, cgroup=path) for path in system.named_cgroups}
    return [Sender(name, variant, ((flow.source, flow.source),), servers) for name, variant in flows.items()]


def find_groups(system: System, senders: list[Sender]) -> list[Group]:
    """Ports with a listener are left out of the traffic to this host. On the others, a server is assumed."""
    groups = []
    for sender in senders:
        for traffic, ports in TRAFFIC.items():
            flow = replace(sender.flow, transport="tcp" if traffic == "tcp" else "udp")
            used = {socket.port for socket in system.sockets if socket.transport == flow.transport} | system.proxy_ports
            free = ports if traffic == "dns" else divide(ports, tuple((port, port) for port in used))[1]
            host = ((system.own_address(sender.flow.interface),) * 2,)
            groups.append(Group(sender, "other hosts", traffic, FlowClass(flow, sender.sources, sender.servers, ports)))
            groups.append(Group(sender, "this host", traffic, FlowClass(flow, sender.sources, host, free)))
    return [group for group in groups if all(group.flows)]


@dataclass(frozen=True, slots=True)
class Server:
    """A listener or a published port. ``address`` is None for all of this host's addresses."""

    transport: str
    address: int | None
    port: int
    name: str
    is_published: bool = False

    def flow_from(self, system: System, sender: Sender) -> Flow:
        is_reachable = sender.flow.direction == "out" or not system.routing.is_loopback(self.address or 0)
        address = self.address if self.address and is_reachable else system.own_address(sender.flow.interface)
        return replace(sender.flow, transport=self.transport, destination=address, port=self.port)
