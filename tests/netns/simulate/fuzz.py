"""Fuzz the simulator against the kernel: for random rules and packets, both must agree on outcome and rule hits.

Packets are sent one at a time and never get a reply. A filter on each of the pod's listeners drops and counts them, and
the client drops everything after capturing it.
"""

from __future__ import annotations

import contextlib
import os
import random
import re
import socket
import struct
import sys
import time
from typing import TYPE_CHECKING, Any, NamedTuple

from meshnet.core.kernel import links
from meshnet.core.model.cidr import format_address, parse_address, parse_cidr
from meshnet.core.model.flow import Flow
from meshnet.core.model.marks import Mark
from meshnet.core.model.observed.network import LOOPBACK_LINK, IpSet, Link, Listener, NetworkConfig, SetMember
from meshnet.core.model.routing import (
    PolicyRule,
    Route,
    unicast_route,
)
from meshnet.core.model.value import replace
from meshnet.core.rules.iptables.parse import parse_iptables
from meshnet.core.rules.packet import ACK, RST, SYN
from meshnet.diagnosis.observe.host import read_network_config
from meshnet.simulate.walk import SimulatedNamespace
from tests.netns.rigging import frames, landing
from tests.netns.rigging.frames import Headers
from tests.netns.rigging.pods import Scratch
from tests.netns.rigging.shell import run
from tests.netns.simulate import randomrules
from tests.netns.simulate.randomrules import CLIENT, GIDS, GROUPS, LOOPBACK, POD, PORTS, REMOTE, SPECIAL_ADDRESSES, UIDS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from meshnet.core.rules.ruleset import RuleSet
    from meshnet.core.rules.trace import Trace

INET = {4: socket.AF_INET, 6: socket.AF_INET6}
PROTOCOL = {"tcp": 6, "udp": 17}
SO_MEMINFO, SK_MEMINFO_DROPS, SO_ATTACH_FILTER = 55, 8, 26
ETH_P_ALL, PACKET_OUTGOING = 3, 4
FLOWS_PER_RULE_SET = 20
PACKET_TIMEOUT_SECONDS = 0.02
"""A veth delivers packets immediately, but a busy machine may add a delay."""

MAX_ATTEMPTS = 3
"""The kernel's own packets (ICMP redirects, MLD reports) sometimes hit rules too. Only real mismatches repeat."""

IPV6_SETTLE_SECONDS = 3.0
"""How long the kernel keeps sending multicast listener reports after an IPv6 change."""

DROP_ALL = struct.pack("HBBI", 6, 0, 0, 0)  # the BPF instruction "ret #0"


class Settings(NamedTuple):
    """The randomised namespace settings. ``policy`` adds the policy rule for the inbound mark."""

    route_localnet: bool
    src_valid_mark: bool
    rp_filter: int
    forwards: bool
    policy: bool


class Outcome(NamedTuple):
    """The outcome of a packet.

    ``location`` is (listener name,) if it was delivered, or (interface, source, source port, destination, port) if it
    left the pod. ``hits`` has (table, chain, rule number, count) for each rule that matched.
    """

    end: str
    location: tuple[Any, ...]
    hits: tuple[tuple[str, str, int, int], ...]


class FuzzNetwork:
    """Two real namespaces: a pod that listens on every port the rules use, and a client that only captures packets."""

    def __init__(self, family: int, backend: str) -> None:
        self.family = family
        self.tool = f"{'ip6tables' if family == 6 else 'iptables'}-{backend}"
        self.scratch = Scratch((family,))
        self.client, self.pod = self.scratch(), self.scratch()
        self.listeners: list[tuple[Listener, socket.socket]] = []
        self.capture_sockets: dict[str, socket.socket] = {}
        self.macs: dict[str, tuple[bytes, bytes]] = {}
        self.port = 20000
        for index, link in enumerate(("eth0", "eth1")):
            self._add_veth(link, index)
        self._configure_network()
        self._listen()
        if family == 6:
            time.sleep(IPV6_SETTLE_SECONDS)

    def close(self) -> None:
        for _, sock in self.listeners:
            sock.close()
        for sock in self.capture_sockets.values():
            sock.close()
        self.scratch.clean()

    def _add_veth(self, link: str, index: int) -> None:
        """Connect the client and the pod with a veth pair, and capture packets on the client's end."""
        family = self.family
        self.scratch.connect(
            link, (self.client, {family: CLIENT[family][index]}), (self.pod, {family: POD[family][index]})
        )
        client_mac, pod_mac = links.mac_address(self.client, link), links.mac_address(self.pod, link)
        links.add_neighbour(self.pod, link, CLIENT[family][index], client_mac)
        self.macs[link] = (bytes.fromhex(client_mac.replace(":", "")), bytes.fromhex(pod_mac.replace(":", "")))
        with self.client.entered():
            sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL))
            sock.bind((link, 0))
            sock.setblocking(False)
        self.capture_sockets[link] = sock

    def _configure_network(self) -> None:
        """Set up routes and ipsets, and stop both namespaces from replying to packets."""
        links.add_route(self.pod, "default" if self.family == 4 else "default6", via=CLIENT[self.family][0])
        default_cidr = "0.0.0.0/0" if self.family == 4 else "::/0"
        links.add_local_route(self.pod, default_cidr, table=133)
        restore = "ip6tables-legacy-restore" if self.family == 6 else "iptables-legacy-restore"
        run(self.client, restore, "-w", "5", text="*raw\n:PREROUTING DROP [0:0]\n:OUTPUT DROP [0:0]\nCOMMIT\n")
        links.write_sysctl(self.pod, "net.ipv4.icmp_echo_ignore_all", 1)
        links.write_sysctl(self.pod, "net.ipv6.icmp.echo_ignore_all", 1)
        for scope in ("all", "eth0", "eth1"):
            links.write_sysctl(self.pod, f"net.ipv4.conf.{scope}.send_redirects", 0)
            links.write_sysctl(self.pod, f"net.ipv4.conf.{scope}.rp_filter", 0)
        self._policy = self._forwards = False
        self._fill_sets()

    def _fill_sets(self) -> None:
        """Create the ipsets in the pod. Their names end in the address family."""
        lines = []
        for name, (kind, entries) in randomrules.SETS.items():
            inet = "" if kind.startswith("bitmap") else f" family inet{'6' if self.family == 6 else ''}"
            lines += [f"create {name}-{self.family} {kind}{inet}"]
            lines += [f"add {name}-{self.family} {entry}" for entry in entries[self.family]]
        run(self.pod, "ipset", "restore", text="\n".join(lines) + "\n")

    def _listen(self) -> None:
        """Open TCP and UDP listeners on each port, mixing transparent with ordinary and wildcard with specific."""
        family = self.family
        for index, port in enumerate((*PORTS, 8081, 8082)):
            for transport in ("tcp", "udp"):
                self.add_listener(transport, port, "", transparent=index % 4 != 3)
                if index % 3 == 0:
                    self.add_listener(transport, port, POD[family][0], transparent=index % 2 == 0)

    def add_listener(self, transport: str, port: int, address: str, *, transparent: bool) -> None:
        with self.pod.entered():
            sock = socket.socket(INET[self.family], socket.SOCK_STREAM if transport == "tcp" else socket.SOCK_DGRAM)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if self.family == 6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        if transparent:
            landing.make_transparent(sock)
        sock.bind((address, port))
        number = parse_address(address)[1] if address else None
        if transport == "tcp":
            sock.listen(8)
        _attach_drop_filter(sock)
        name = f"{transport} {port} {address or '*'}"
        listener = Listener(name, transport, port, self.family, number, transparent)  # type: ignore[arg-type]
        self.listeners.append((listener, sock))

    def setup(self, settings: Settings, text: str) -> None:
        """Replace the pod's settings and rules. Raises AssertionError if the tool rejects the rules."""
        for link in ("eth0", "eth1"):
            links.write_sysctl(self.pod, f"net.ipv4.conf.{link}.route_localnet", int(settings.route_localnet))
            links.write_sysctl(self.pod, f"net.ipv4.conf.{link}.src_valid_mark", int(settings.src_valid_mark))
            links.write_sysctl(self.pod, f"net.ipv4.conf.{link}.rp_filter", settings.rp_filter)
        if settings.forwards != self._forwards:
            links.write_sysctl(self.pod, "net.ipv4.ip_forward", int(settings.forwards))
            links.write_sysctl(self.pod, "net.ipv6.conf.all.forwarding", int(settings.forwards))
            self._forwards = settings.forwards
            if self.family == 6:
                time.sleep(IPV6_SETTLE_SECONDS)
        if settings.policy != self._policy:
            verb = "add" if settings.policy else "del"
            rule = ("fwmark", "0x539/0xfff", "lookup", "133", "priority", "109")
            run(self.pod, "ip", f"-{self.family}", "rule", verb, *rule)
            self._policy = settings.policy
        self._last_counters: dict[tuple[str, str, int], int] = {}
        self.load(text)

    def load(self, text: str) -> None:
        run(self.pod, f"{self.tool}-restore", *(["-w", "5"] if "legacy" in self.tool else []), text=text)

    def parse_rules(self, text: str) -> RuleSet:
        return parse_iptables(text, self.family)  # type: ignore[arg-type]

    def host(self, settings: Settings) -> NetworkConfig:
        """Describe the pod for the simulator."""
        family = self.family
        real = read_network_config(self.pod)
        interfaces = tuple(
            Link(
                link,
                tuple(address for address in real.link(link).addresses if address.family == family),
                settings.route_localnet,
                settings.rp_filter,  # type: ignore[arg-type]
                settings.src_valid_mark,
            )
            for link in ("eth0", "eth1")
        )
        default_cidr = parse_cidr("0.0.0.0/0" if family == 4 else "::/0")
        return NetworkConfig(
            (LOOPBACK_LINK, *interfaces),
            (unicast_route(default_cidr, "eth0"), Route(default_cidr, 133)),
            (PolicyRule(family, Mark(0x539, 0xFFF), 133),) if settings.policy else (),  # type: ignore[arg-type]
            tuple(listener for listener, _ in self.listeners),
            tuple(_address_set(name, family) for name in randomrules.SETS),
            forwarding_families=(family,) if settings.forwards else (),  # type: ignore[arg-type]
            assume_listeners=False,
        )

    def send(self, flow: Flow) -> Outcome:
        """Send one packet and return its outcome."""
        before = self._last_counters or self.counters()
        drops = self._drops()
        self._drain()
        error = self._inject(flow) if flow.direction == "in" else self._send_from_pod(flow)
        end, location = self._wait_for_packet(drops, flow)
        if end == "gone" and error == "unsent":
            end = "unsent"
        after = self._last_counters = self.counters()
        hits = tuple(
            (table, chain, number, count - before[table, chain, number])
            for (table, chain, number), count in after.items()
            if count != before[table, chain, number]
        )
        return Outcome(end, location, hits)

    def counters(self) -> dict[tuple[str, str, int], int]:
        """Return the packet count of each (table, chain, rule number)."""
        text = run(self.pod, f"{self.tool}-save", "-c")
        counts: dict[tuple[str, str, int], int] = {}
        table, rules_per_chain = "", {}
        for line in text.splitlines():
            if line.startswith("*"):
                table, rules_per_chain = line[1:], {}
            elif line.startswith("["):
                packets, _, rest = line[1:].partition(":")
                chain = rest.split()[2]
                rules_per_chain[chain] = rules_per_chain.get(chain, 0) + 1
                counts[table, chain, rules_per_chain[chain]] = int(packets)
        return counts

    def _drops(self) -> list[int]:
        """Return the number of packets that each listener's filter has dropped."""
        return [
            struct.unpack_from("=I", sock.getsockopt(socket.SOL_SOCKET, SO_MEMINFO, 36), SK_MEMINFO_DROPS * 4)[0]
            for _, sock in self.listeners
        ]

    def _drain(self) -> None:
        for sock in self.capture_sockets.values():
            with contextlib.suppress(BlockingIOError):
                while True:
                    sock.recv(2048)

    def _inject(self, flow: Flow) -> str:
        """Send an inbound packet from the client as a raw frame. Always returns "" (no error)."""
        flags = SYN if flow.state == "NEW" else ACK if flow.state == "ESTABLISHED" else RST
        packet = Headers(
            flow.family, _protocol(flow), flow.source, flow.source_port, flow.destination, flow.port, flags
        )
        self.capture_sockets[flow.interface].send(frames.build_frame(self.macs[flow.interface], packet))
        return ""

    def _send_from_pod(self, flow: Flow) -> str:
        """Send a packet from the pod with the flow's ids, mark and source. Return "dropped", "unsent" or ""."""
        groups = os.getgroups()
        os.setgroups(flow.groups)
        try:
            with self.pod.entered(), landing.socket_owner(flow.uid or 0, flow.gid or 0):
                sock = _socket(flow)
        finally:
            os.setgroups(groups)
        with sock:
            if flow.mark:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, struct.pack("I", flow.mark))
            if flow.transparent:
                landing.make_transparent(sock)
            sock.setblocking(False)
            target = (format_address(flow.family, flow.destination), flow.port if flow.transport != "icmp" else 0)
            try:
                sock.bind(
                    (format_address(flow.family, flow.source), flow.source_port if flow.transport != "icmp" else 0)
                )
                if flow.transport == "tcp":
                    sock.connect(target)
                elif flow.transport == "udp":
                    sock.sendto(b"fuzz", target)
                else:
                    sock.sendto(_echo(flow), target)
            except BlockingIOError:
                return ""
            except PermissionError:
                return "dropped"
            except OSError:
                return "unsent"
        return ""

    def _wait_for_packet(self, drops: list[int], flow: Flow) -> tuple[str, tuple[Any, ...]]:
        """Wait for the packet to reach a listener or the client, and return (end, location) as in ``Outcome``."""
        deadline = time.monotonic() + PACKET_TIMEOUT_SECONDS
        while True:
            for index, (count, previous_count) in enumerate(zip(self._drops(), drops, strict=True)):
                if count != previous_count:
                    return "delivered", (self.listeners[index][0].name,)
            for link, sock in self.capture_sockets.items():
                if endpoints := self._read_captured(sock, flow):
                    return "left", (link, *endpoints)
            if time.monotonic() > deadline:
                return "gone", ()
            time.sleep(0.002)

    def _read_captured(self, sock: socket.socket, flow: Flow) -> tuple[int, ...] | None:
        """Return the addresses and ports of the flow's packet if this socket captured it, or None."""
        with contextlib.suppress(BlockingIOError):
            while True:
                data, (_, _, kind, _, _) = sock.recvfrom(2048)
                headers = frames.parse_frame(data)
                if kind == PACKET_OUTGOING or headers is None or headers.protocol != _protocol(flow):
                    continue
                if flow.transport == "icmp" and not _is_flow_icmp(headers, flow):
                    continue
                if headers.protocol == frames.TCP and headers.flags & RST and flow.state != "INVALID":
                    continue  # a reset sent by REJECT
                return headers.source, headers.source_port, headers.destination, headers.port
        return None


def _is_flow_icmp(headers: Headers, flow: Flow) -> bool:
    """Return whether an ICMP packet is the flow's rather than the kernel's. NAT may change the id of a request."""
    return headers.port == flow.port and (flow.port in (8, 13, 128) or headers.source_port == flow.source_port)


def _address_set(name: str, family: int) -> IpSet:
    """Convert an ipset from ``randomrules`` to the simulator's format."""
    kind, entries = randomrules.SETS[name]
    dimensions = tuple(kind.split()[0].partition(":")[2].split(","))

    def member(entry: str) -> SetMember:
        cidr, _, port = entry.rpartition(",") if "port" in dimensions else (entry, "", "")
        protocol, _, span = port.rpartition(":")
        first, _, last = span.partition("-")
        return SetMember(
            parse_cidr(cidr) if cidr else None,
            (int(first), int(last or first)) if span else None,
            PROTOCOL[protocol] if protocol else None,
        )

    return IpSet(f"{name}-{family}", dimensions, tuple(member(entry) for entry in entries[family]))


def _attach_drop_filter(sock: socket.socket) -> None:
    """Attach a filter that drops, and thereby counts, every packet that reaches the socket."""
    import ctypes

    instructions = ctypes.create_string_buffer(DROP_ALL)
    program = struct.pack("HxxxxxxP", 1, ctypes.addressof(instructions))
    sock.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, program)


def _protocol(flow: Flow) -> int:
    return PROTOCOL.get(flow.transport, 1 if flow.family == 4 else 58)


def _socket(flow: Flow) -> socket.socket:
    if flow.transport == "icmp":
        return socket.socket(INET[flow.family], socket.SOCK_RAW, _protocol(flow))
    return socket.socket(INET[flow.family], socket.SOCK_STREAM if flow.transport == "tcp" else socket.SOCK_DGRAM)


def _echo(flow: Flow) -> bytes:
    body = struct.pack("!BBHHH", flow.port, 0, 0, flow.source_port, 1)
    if flow.family == 6:
        return body  # the kernel fills in the checksum
    return body[:2] + struct.pack("!H", frames.checksum(body)) + body[4:]


def random_settings(rng: random.Random) -> Settings:
    return Settings(
        rng.random() < 0.3, rng.random() < 0.2, rng.choice((0, 0, 0, 1, 2)), rng.random() < 0.5, rng.random() < 0.8
    )


def random_flow(rng: random.Random, family: int, port: int) -> Flow:
    """Return a random flow. ``port`` is its source port, which must be unique to avoid old conntrack entries."""

    def number(text: str) -> int:
        return parse_address(text)[1]

    transport = rng.choice(("tcp", "tcp", "tcp", "udp", "udp", "icmp"))
    destination_port = rng.choice(PORTS) if transport != "icmp" else rng.choice(randomrules.ICMP_TYPES[family])
    if rng.random() < 0.5:
        index = rng.choice((0, 0, 0, 1))
        source = rng.choice(
            (CLIENT[family][index], CLIENT[family][0], REMOTE[family][0], LOOPBACK[family][1], POD[family][0])
        )
        if rng.random() < 0.6:
            source = CLIENT[family][index]
        destination = rng.choice(
            (
                POD[family][index],
                POD[family][index],
                POD[family][0],
                REMOTE[family][0],
                REMOTE[family][1],
                LOOPBACK[family][0],
            )
        )
        if rng.random() < 0.1:
            source = rng.choice(SPECIAL_ADDRESSES[family])
        if rng.random() < 0.1 and transport != "tcp":
            destination = rng.choice(SPECIAL_ADDRESSES[family])
        state = rng.choice(("NEW", "NEW", "NEW", "NEW", "ESTABLISHED", "INVALID")) if transport == "tcp" else "NEW"
        return Flow(
            "in",
            family,
            transport,
            number(source),
            number(destination),
            destination_port,
            f"eth{index}",
            source_port=port,
            state=state,
        )  # type: ignore[arg-type]
    destination = rng.choice(
        (
            REMOTE[family][0],
            REMOTE[family][1],
            CLIENT[family][0],
            CLIENT[family][1],
            POD[family][0],
            LOOPBACK[family][0],
        )
    )
    default_source = LOOPBACK[family][0] if destination == LOOPBACK[family][0] else POD[family][0]
    source = rng.choice(
        (default_source, default_source, POD[family][0], POD[family][1], LOOPBACK[family][1], CLIENT[family][0])
    )
    mark = rng.choice((0, 0, 0, 0x539, 0x53A, 1, 0x1539))
    return Flow(
        "out",
        family,  # type: ignore[arg-type]
        transport,  # type: ignore[arg-type]
        number(source),
        number(destination),
        destination_port,
        "",
        rng.choice(UIDS),
        rng.choice(GIDS),
        mark,
        port,
        tuple(rng.sample(GROUPS, rng.choice((0, 1)))),
        transparent=transport != "icmp",
    )


def predicted_outcome(trace: Trace, family: int) -> Outcome:
    """Convert a simulator trace to the outcome that should be observed."""
    hits: dict[tuple[str, str, int], int] = {}
    for hop in trace.hops:
        if hop.rule is not None:
            key = (hop.table, hop.chain, hop.number)
            hits[key] = hits.get(key, 0) + 1
    counted = tuple((*key, count) for key, count in sorted(hits.items()))
    if trace.end in ("left", "forwarded"):
        return Outcome("left", (trace.link, trace.source, trace.source_port, trace.destination, trace.port), counted)
    if trace.end == "delivered":
        return Outcome("delivered" if trace.socket else "gone", (trace.socket,) if trace.socket else (), counted)
    return Outcome("unsent" if trace.end == "unsent" else "gone", (), counted)


def disagreement(network: FuzzNetwork, pod: SimulatedNamespace, flow: Flow) -> str:
    """Send and simulate a flow. Describe how the outcomes differ, or return "" if they agree."""
    trace = _simulate(pod, flow)
    if trace.disposition == "undecided":
        return f"undecided: {trace.reason}"
    expected = predicted_outcome(trace, network.family)
    observed = network.send(flow)
    observed = Outcome(observed.end, observed.location, tuple(sorted(observed.hits)))
    if trace.end == "rejected" or "no route" in trace.reason:
        # The kernel's error reply passes through OUTPUT, where it may hit more rules.
        missing = [
            hit
            for hit in expected.hits
            if not any(hit[:3] == other[:3] and other[3] >= hit[3] for other in observed.hits)
        ]
        return f"not hit: {missing}; {observed}" if missing or observed.end not in ("gone", "unsent", "left") else ""
    if expected.end == "unsent" and observed.end == "gone":
        expected = Outcome("gone", (), expected.hits)
    if trace.end == "dropped" and observed.end == "unsent" and flow.direction == "out":
        observed = Outcome("gone", (), observed.hits)
    if _has_random_source_port(trace) or flow.transport == "icmp":
        expected, observed = _without_source_port(expected), _without_source_port(observed)
    return "" if expected == observed else f"predicted {expected}\n observed {observed}\n     {trace.reason}"


def _has_random_source_port(trace: Trace) -> bool:
    return any(hop.verdict in ("MASQUERADE", "SNAT") for hop in trace.hops)


def _without_source_port(outcome: Outcome) -> Outcome:
    location = (*outcome.location[:2], 0, *outcome.location[3:]) if outcome.end == "left" else outcome.location
    return Outcome(outcome.end, location, outcome.hits)


def _simulate(pod: SimulatedNamespace, flow: Flow) -> Trace:
    """Simulate a flow without forcing its state, so that conntrack treats a stray ACK as NEW, as the kernel does."""
    pod.reset()
    packet, sock = pod.build_packet(flow)
    packet.forced_state = ""
    if flow.state == "INVALID":
        packet.flags = RST
    pod.sockets.reset()
    result = pod.receive(packet, flow.interface) if sock is None else pod.send(packet, sock)
    return pod.trace(result)


def find_disagreements(seed: int, family: int, backend: str, flows: int) -> Iterator[tuple[str, Flow, str]]:
    """Run the fuzzer with a seed and yield (rules, flow, description) for each disagreement."""
    network, generator = _create_backend(family, backend)
    rng = random.Random(f"{seed} {family} {backend}")
    try:
        sent = 0
        while sent < flows:
            settings = random_settings(rng)
            if family == 6:  # toggle forwarding only once, because each change causes seconds of MLD reports
                settings = settings._replace(forwards=sent * 2 >= flows)
            text = generator(rng, family).rules()
            try:
                network.setup(settings, text)
            except AssertionError as error:
                print(f"not loaded: {str(error)[:300]}", file=sys.stderr)
                continue
            pod = SimulatedNamespace([network.parse_rules(text)], network.host(settings))
            for _ in range(FLOWS_PER_RULE_SET):
                flow = random_flow(rng, family, 0)
                sent += 1
                for _ in range(MAX_ATTEMPTS):
                    network.port = network.port + 1 if network.port < 60000 else 20000
                    flow = replace(flow, source_port=network.port)
                    description = disagreement(network, pod, flow)
                    if not description:
                        break
                    time.sleep(0.2)
                else:
                    yield f"{settings}\n{_without_chain_declarations(text)}", flow, description
    finally:
        network.close()


def _create_backend(family: int, backend: str) -> tuple[FuzzNetwork, Callable[[random.Random, int], Any]]:
    """Return the test namespaces and the rule generator class for a backend."""
    from tests.netns.simulate import randomtables
    from tests.netns.simulate.fuzztables import NftablesNetwork

    if backend == "nftables":
        return NftablesNetwork(family, backend), randomtables.TableGenerator
    return FuzzNetwork(family, backend), randomrules.RuleGenerator


def _without_chain_declarations(text: str) -> str:
    return re.sub(r"^:.*\n", "", text, flags=re.MULTILINE)


def fuzz_backend(backend: str, family: int, seed: int, flows: int) -> int:
    """Fuzz one backend and family. Print the first few disagreements and return their total number."""
    mismatches = 0
    for rules, flow, description in find_disagreements(seed, family, backend, flows):
        mismatches += 1
        if mismatches <= 5:
            print(f"--- {backend} IPv{family}\n{rules}\n{flow!r}\n     {description}\n", flush=True)
    return mismatches


def main() -> int:
    """Run ``python -m tests.netns.simulate.fuzz SEED FLOWS`` for all backends and families, two at a time."""
    from concurrent.futures import ProcessPoolExecutor

    seed, flows = int(sys.argv[1]), int(sys.argv[2])
    start = time.monotonic()
    with ProcessPoolExecutor(2) as pool:
        kinds = [(backend, family) for backend in ("nft", "legacy", "nftables") for family in (4, 6)]
        futures = [pool.submit(fuzz_backend, *kind, seed, flows // 6) for kind in kinds]
        mismatches = sum(future.result() for future in futures)
    print(f"{flows} flows, {mismatches} disagreements, {time.monotonic() - start:.0f} s")
    return 1 if mismatches else 0


if __name__ == "__main__":
    sys.exit(main())
