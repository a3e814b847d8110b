"""A snapshot of a running pod: its active rules, routes, sockets and processes."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property

from meshnet.diagnosis.context import CheckContext
from meshnet.diagnosis.envoy import EnvoyListener
from meshnet.diagnosis.samples import is_ipv6_link_local, neighbour_address
from meshnet.diagnosis.subject import LoadedRules
from meshnet.model.cidr import Family, parse_address
from meshnet.model.flow import Flow
from meshnet.model.host import Address as InterfaceAddress
from meshnet.model.host import NetworkConfig
from meshnet.model.sockets import ListeningSocket, Process
from meshnet.rules.extensions.addresses import Address
from meshnet.rules.extensions.connmark import saves_mark
from meshnet.rules.extensions.nat import Translate
from meshnet.rules.extensions.ports import Port
from meshnet.rules.extensions.tproxy import Tproxy
from meshnet.rules.trace import Hop, Trace
from meshnet.simulate.compare import REMOTE_ADDRESS
from meshnet.simulate.walk import Pod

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

APPLICATION_UID = APPLICATION_GID = 54321
"""The user and group of the simulated application. Rules are unlikely to treat this number specially."""

MAX_SAMPLES = 20
LOOPBACK_ADDRESSES = {4: range(0x7F000000, 0x80000000), 6: range(2)}
"""127.0.0.0/8 for IPv4, and :: and ::1 for IPv6."""


@dataclass(frozen=True, slots=True)
class Interception:
    """A simulated connection that a REDIRECT or TPROXY rule intercepts.

    ``interface`` is where an inbound connection arrives. It is empty for an outbound connection.
    """

    interface: str
    inbound: bool
    trace: Trace

    @property
    def direction(self) -> str:
        return "inbound" if self.inbound else "outbound"

    @property
    def hop(self) -> Hop:
        """The step of the trace at which the REDIRECT or TPROXY rule matched (the last one, if several did)."""
        return [hop for hop in self.trace.hops if is_redirect(hop)][-1]

    @property
    def is_tproxy(self) -> bool:
        return self.hop.rule is not None and isinstance(self.hop.rule.target, Tproxy)

    @property
    def port(self) -> int:
        """The port that the connection is redirected to."""
        redirect_rule = self.hop.rule
        target = redirect_rule.target if redirect_rule is not None else None
        if isinstance(target, Tproxy) and target.port:
            return target.port  # TPROXY doesn't rewrite the packet, so take the port from the rule
        return self.trace.port


class ObservedPod:
    """A running pod, with methods that simulate sample connections through its rules.

    ``conntrack_usage`` is (current entries, maximum entries). ``unparsed_tables`` names the nftables tables whose rules
    meshnet did not parse.
    """

    def __init__(
        self,
        loaded_rules: LoadedRules,
        sockets: tuple[ListeningSocket, ...] = (),
        envoy_listeners: tuple[EnvoyListener, ...] = (),
        conntrack_usage: tuple[int, int] = (0, 0),
        unparsed_tables: tuple[str, ...] = (),
    ) -> None:
        assert loaded_rules.network is not None
        self.loaded_rules = loaded_rules
        self.network: NetworkConfig = loaded_rules.network
        self.sockets = sockets
        self.envoy_listeners = envoy_listeners
        self.conntrack_usage = conntrack_usage
        self.unparsed_tables = unparsed_tables
        self._simulated_pod = Pod(loaded_rules.rules, self.network)

    @cached_property
    def families(self) -> tuple[Family, ...]:
        """The address families in which the pod has an address other than loopback or link-local."""
        all_families: tuple[Family, ...] = (4, 6)
        return tuple(family for family in all_families if list(self._interface_addresses(family)))

    def _interface_addresses(self, family: Family) -> Iterator[tuple[str, InterfaceAddress]]:
        """Yield the name and first address of each interface, ignoring lo and link-local addresses."""
        for link in self.network.links:
            for address in link.addresses:
                if link.name != "lo" and address.family == family and not is_ipv6_link_local(family, address.number):
                    yield link.name, address
                    break

    def trace_inbound(self, family: Family) -> Iterator[tuple[str, Trace]]:
        """Simulate client connections on each interface, and yield (interface name, trace) for each.

        The destinations are port 80, the listening ports, and the ports that the rules match on.
        """
        listening_ports = [
            socket.port for socket in self.sockets if socket.transport == "tcp" and family in socket.families
        ]
        ports = list(dict.fromkeys((80, *listening_ports, *self._ports_in_rules(family))))[:MAX_SAMPLES]
        for interface, pod_address in self._interface_addresses(family):
            client = neighbour_address(pod_address)
            for port in ports:
                yield (
                    interface,
                    self._simulated_pod.walk(Flow("in", family, "tcp", client, pod_address.number, port, interface)),
                )

    def trace_outbound(
        self,
        family: Family,
        uid: int = APPLICATION_UID,
        gid: int = APPLICATION_GID,
        groups: tuple[int, ...] = (),
        mark: int = 0,
    ) -> Trace | None:
        """Simulate a connection to an external server. Return None if the pod has no address in this family."""
        if family not in self.families:
            return None
        server, port = self._sample_servers[family]
        return self._trace_connection(family, server, port, uid, gid, groups, mark)

    def _trace_connection(
        self, family: Family, server: int, port: int, uid: int, gid: int, groups: tuple[int, ...] = (), mark: int = 0
    ) -> Trace:
        """Simulate the first packet of a TCP connection from the pod to ``server``."""
        interface, pod_address = next(self._interface_addresses(family))
        return self._simulated_pod.walk(
            Flow("out", family, "tcp", pod_address.number, server, port, interface, uid, gid, mark, groups=groups)
        )

    @cached_property
    def _sample_servers(self) -> dict[Family, tuple[int, int]]:
        """For each family, the (address, port) that simulated outbound connections go to."""
        return {family: self._choose_server(family) for family in self.families}

    def _choose_server(self, family: Family) -> tuple[int, int]:
        """Return the (address, port) of an external server. Prefer a destination that the rules intercept."""
        _, default_address = parse_address(REMOTE_ADDRESS[family])
        ports = (443, 80, *self._ports_in_rules(family))
        for address in (default_address, *self._addresses_in_rules(family)):
            for port in ports:
                if is_intercepted(self._trace_connection(family, address, port, APPLICATION_UID, APPLICATION_GID)):
                    return address, port
        return default_address, ports[0]

    def _ports_in_rules(self, family: Family) -> list[int]:
        """Return one port from each destination port range in the rules."""
        return self._sample_matched_values(family, Port)[:MAX_SAMPLES]

    def _addresses_in_rules(self, family: Family) -> list[int]:
        """Return one address from each destination CIDR in the rules, omitting loopback addresses."""
        addresses = self._sample_matched_values(family, Address)
        return [address for address in addresses if address not in LOOPBACK_ADDRESSES[family]][:MAX_SAMPLES]

    def _sample_matched_values(self, family: Family, match_type: type[Address | Port]) -> list[int]:
        """Return one value from each range in the rules' ``-d`` matches (Address) or ``--dport`` matches (Port)."""
        matches = (match for rule in self.loaded_rules.ruleset(family).rules() for match in rule.matches)
        ranges = [
            span
            for match in matches
            if isinstance(match, match_type) and match.side == "destination"
            for span in match.ranges
        ]
        # The first value of a range may be a network address, so prefer the second.
        return list(dict.fromkeys(min(first + 1, last) for first, last in ranges))

    def trace_outbound_from(self, family: Family, process: Process, mark: int = 0) -> Trace | None:
        """Simulate a connection from ``process`` to an external server.

        Return None if the pod has no address in this family.
        """
        return self.trace_outbound(family, process.uid, process.gid, process.groups, mark)

    def interceptions(self, family: Family) -> tuple[Interception, ...]:
        """Return examples of connections that the rules intercept, found by simulating traffic.

        There is one inbound example for each pair of interface and proxy port, and at most one outbound example.
        """
        return self._interceptions[family]

    @cached_property
    def _interceptions(self) -> dict[Family, tuple[Interception, ...]]:
        """The sample connections that the rules intercept, by address family."""
        by_family: dict[Family, tuple[Interception, ...]] = {4: (), 6: ()}
        for family in self.families:
            interceptions = [
                Interception(interface, inbound=True, trace=trace)
                for interface, trace in self.trace_inbound(family)
                if is_intercepted(trace)
            ]
            outbound = self.trace_outbound(family)
            if outbound is not None and is_intercepted(outbound):
                interceptions.append(Interception(interface="", inbound=False, trace=outbound))
            # Keep the first connection for each interface and port. A dict keeps the last, hence reversed().
            unique = {(sample.interface, sample.port): sample for sample in reversed(interceptions)}
            by_family[family] = tuple(reversed(unique.values()))
        return by_family

    @cached_property
    def proxies(self) -> tuple[Process, ...]:
        """The pod's proxy processes. A proxy listens on a redirect's target port, or has a name such as "envoy"."""
        ports = {interception.port for family in self.families for interception in self.interceptions(family)}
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

    def rule_context(self, family: Family) -> CheckContext:
        """Return a minimal CheckContext, which is enough to locate rules but not to simulate the sidecar."""
        label = ""  # only needed to tell several networks apart
        return CheckContext(
            self.loaded_rules.ruleset(family),
            networks=((label, self.network),),
            sidecars=(),
            loaded_rules=self.loaded_rules,
        )

    @cached_property
    def keeps_client_address(self) -> bool:
        """Whether the proxy appears to connect from the client's address.

        Such setups need a ``CONNMARK --save-mark`` rule to route the replies, so this looks for one.
        """
        return any(saves_mark(rule) for rule_set in self.loaded_rules.rules for rule in rule_set.rules())


def is_redirect(hop: Hop) -> bool:
    """Return whether the hop's rule has a REDIRECT or TPROXY target."""
    target = hop.rule.target if hop.rule is not None else None
    return isinstance(target, Tproxy) or (isinstance(target, Translate) and target.kind == "REDIRECT")


def is_intercepted(trace: Trace) -> bool:
    """Return whether any rule redirects the packet, even if it is dropped later."""
    return any(map(is_redirect, trace.hops))
