"""A snapshot of a running pod: its active rules, routes, sockets and processes."""

from __future__ import annotations

from functools import cached_property

from meshnet.diagnosis.context import CheckContext
from meshnet.model.cidr import ADDRESS_BITS, parse_address
from meshnet.model.flow import Flow
from meshnet.model.value import value
from meshnet.rules.extensions.addresses import Address
from meshnet.rules.extensions.connmark import saves_mark
from meshnet.rules.extensions.nat import Translate
from meshnet.rules.extensions.ports import Port
from meshnet.rules.extensions.tproxy import Tproxy
from meshnet.simulate.compare import REMOTE_ADDRESS
from meshnet.simulate.walk import Pod

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from meshnet.diagnosis.envoy import EnvoyListener
    from meshnet.diagnosis.subject import Subject
    from meshnet.model.cidr import Family
    from meshnet.model.host import Host, Link
    from meshnet.model.sockets import ListeningSocket, Process
    from meshnet.rules.trace import Hop, Trace

PROXY_PROCESS_NAMES = (
    "envoy",
    "pilot-agent",
    "linkerd2-proxy",
    "linkerd-proxy",
    "kuma-dp",
    "consul-dataplan",
    "ztunnel",
)
"""Process names of known sidecars. The kernel truncates names to 15 characters."""

UNMATCHED_ID = 54321
"""A uid and gid that rules are unlikely to match, used to simulate an ordinary application."""

MAX_SAMPLES = 20
LOOPBACK_ADDRESSES = {4: range(0x7F000000, 0x80000000), 6: range(2)}
"""127.0.0.0/8 for IPv4, and :: and ::1 for IPv6."""


@value
class Interception:
    """A simulated connection that the rules redirect to a proxy.

    ``link`` is the interface that it arrives on, or "" if it is outbound.
    """

    link: str
    inbound: bool
    trace: Trace

    @property
    def direction(self) -> str:
        return "inbound" if self.inbound else "outbound"

    @property
    def hop(self) -> Hop:
        """The last hop of the trace that redirects the packet."""
        return [hop for hop in self.trace.hops if is_redirect(hop)][-1]

    @property
    def is_tproxy(self) -> bool:
        return self.hop.rule is not None and isinstance(self.hop.rule.target, Tproxy)

    @property
    def port(self) -> int:
        """The port that the connection is redirected to."""
        target = self.hop.rule.target if self.hop.rule is not None else None
        return target.port if isinstance(target, Tproxy) and target.port else self.trace.port


class ObservedPod:
    """A running pod, with methods that simulate sample connections through its rules.

    ``conntrack_usage`` is (current entries, maximum entries). ``unparsed_tables`` names the nftables tables whose rules
    meshnet did not parse.
    """

    def __init__(
        self,
        subject: Subject,
        sockets: tuple[ListeningSocket, ...] = (),
        envoy: tuple[EnvoyListener, ...] = (),
        conntrack_usage: tuple[int, int] = (0, 0),
        unparsed_tables: tuple[str, ...] = (),
    ) -> None:
        assert subject.host is not None
        self.subject = subject
        self.host: Host = subject.host
        self.sockets = sockets
        self.envoy = envoy
        self.conntrack_usage = conntrack_usage
        self.unparsed_tables = unparsed_tables
        self._pod = Pod(subject.rules, self.host)

    @cached_property
    def families(self) -> tuple[Family, ...]:
        """The address families in which the pod has an address other than loopback or link-local."""
        both: tuple[Family, ...] = (4, 6)
        return tuple(family for family in both if any(True for _ in self.links(family)))

    def links(self, family: Family) -> Iterator[tuple[Link, int, int]]:
        """Yield (interface, pod address, made-up client address in the same subnet) for each usable interface."""
        for link in self.host.links:
            for address in link.addresses:
                is_link_local = family == 6 and address.number >> 118 == 0xFE80 >> 6  # fe80::/10
                if link.name != "lo" and address.family == family and not is_link_local:
                    host_bits = ADDRESS_BITS[family] - address.prefix
                    network = address.number >> host_bits << host_bits
                    yield link, address.number, network + 1 if address.number != network + 1 else network + 2
                    break

    def trace_inbound(self, family: Family) -> Iterator[tuple[str, Trace]]:
        """Simulate client connections on each interface, and yield (interface name, trace) for each.

        The destinations are port 80, the listening ports, and the ports that the rules match on.
        """
        ports = [socket.port for socket in self.sockets if socket.transport == "tcp" and family in socket.families]
        for link, pod_address, client in self.links(family):
            for port in list(dict.fromkeys((80, *ports, *self._sample_destinations(family, Port))))[:MAX_SAMPLES]:
                yield link.name, self._pod.walk(Flow("in", family, "tcp", client, pod_address, port, link.name))

    def trace_outbound(
        self,
        family: Family,
        uid: int = UNMATCHED_ID,
        gid: int = UNMATCHED_ID,
        groups: tuple[int, ...] = (),
        mark: int = 0,
    ) -> Trace | None:
        """Simulate a connection to an external server. Return None if the pod has no address in this family."""
        if family not in self.families:
            return None
        return self._trace_connection(family, *self._sample_servers[family], uid, gid, groups, mark)

    def _trace_connection(
        self, family: Family, server: int, port: int, uid: int, gid: int, groups: tuple[int, ...] = (), mark: int = 0
    ) -> Trace:
        """Simulate the first packet of a TCP connection from the pod to ``server``."""
        link, pod_address, _ = next(self.links(family))
        return self._pod.walk(
            Flow("out", family, "tcp", pod_address, server, port, link.name, uid, gid, mark, groups=groups)
        )

    @cached_property
    def _sample_servers(self) -> dict[Family, tuple[int, int]]:
        """The (address, port) of a sample external server per family, preferably one whose traffic is intercepted."""
        by_family: dict[Family, tuple[int, int]] = {}
        for family in self.families:
            servers = [parse_address(REMOTE_ADDRESS[family])[1], *self._sample_destinations(family, Address)]
            candidates = [
                (server, port) for server in servers for port in (443, 80, *self._sample_destinations(family, Port))
            ]
            redirected = (
                endpoint
                for endpoint in candidates
                if is_intercepted(self._trace_connection(family, *endpoint, UNMATCHED_ID, UNMATCHED_ID))
            )
            by_family[family] = next(redirected, candidates[0])
        return by_family

    def _sample_destinations(self, family: Family, kind: type[Address | Port]) -> list[int]:
        """Return one address or port from each destination range that the rules match on, except loopback addresses."""
        matches = (match for rule in self.subject.ruleset(family).rules() for match in rule.matches)
        spans = [
            span for match in matches if isinstance(match, kind) and match.side == "destination" for span in match.spans
        ]
        loopback = LOOPBACK_ADDRESSES[family]
        # The first value of a range may be a network address, so prefer the second.
        values = [min(first + 1, last) for first, last in spans]
        return list(dict.fromkeys(item for item in values if kind is Port or item not in loopback))[:MAX_SAMPLES]

    def trace_outbound_from(self, family: Family, process: Process, mark: int = 0) -> Trace | None:
        """Simulate a connection to an external server with the uid and groups of ``process``."""
        return self.trace_outbound(family, process.uid, process.gid, process.groups, mark)

    def interceptions(self, family: Family) -> tuple[Interception, ...]:
        """Return one redirected sample connection per proxy port, direction and interface."""
        return self._interceptions[family]

    @cached_property
    def _interceptions(self) -> dict[Family, tuple[Interception, ...]]:
        """The redirected sample connections of each family."""
        by_family: dict[Family, tuple[Interception, ...]] = {4: (), 6: ()}
        for family in self.families:
            redirected = [
                Interception(link, True, trace) for link, trace in self.trace_inbound(family) if is_intercepted(trace)
            ]
            outbound = self.trace_outbound(family)
            redirected += (
                [Interception("", False, outbound)] if outbound is not None and is_intercepted(outbound) else []
            )
            # Keep the first connection for each interface and port.
            unique = {(item.link, item.port): item for item in reversed(redirected)}
            by_family[family] = tuple(reversed(unique.values()))
        return by_family

    @cached_property
    def proxies(self) -> tuple[Process, ...]:
        """The processes that listen on a port that traffic is redirected to, or that have a known sidecar name."""
        ports = {item.port for family in self.families for item in self.interceptions(family)}
        sockets = [socket for socket in self.sockets if socket.process is not None]
        processes = [socket.process for socket in sockets if socket.port in ports]
        processes += [
            socket.process for socket in sockets if socket.process and socket.process.name in PROXY_PROCESS_NAMES
        ]
        return tuple(dict.fromkeys(process for process in processes if process is not None))

    @cached_property
    def applications(self) -> tuple[Process, ...]:
        """The processes that listen on a TCP port and are not proxies."""
        processes = (
            socket.process
            for socket in self.sockets
            if socket.transport == "tcp" and socket.process not in self.proxies
        )
        return tuple(dict.fromkeys(process for process in processes if process is not None))

    def check_context(self, family: Family) -> CheckContext:
        """Return a check context for one family, without sidecars, for looking up rules."""
        return CheckContext(self.subject.ruleset(family), (("", self.host),), (), subject=self.subject)

    @cached_property
    def keeps_client_address(self) -> bool:
        """Whether the rules expect the proxy to connect from the client's address, judging by CONNMARK --save-mark."""
        return any(saves_mark(rule) for rule_set in self.subject.rules for rule in rule_set.rules())


def is_redirect(hop: Hop) -> bool:
    """Return whether the hop's rule has a REDIRECT or TPROXY target."""
    target = hop.rule.target if hop.rule is not None else None
    return isinstance(target, Tproxy) or (isinstance(target, Translate) and target.kind == "REDIRECT")


def is_intercepted(trace: Trace) -> bool:
    """Return whether any rule redirects the packet, even if it is dropped later."""
    return any(map(is_redirect, trace.hops))
