"""A running pod: the rules in force, and the sockets, processes and routes that these rules have to fit."""

from __future__ import annotations

from functools import cached_property

from meshnet.diagnosis.patient import Patient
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

PROXIES = ("envoy", "pilot-agent", "linkerd2-proxy", "linkerd-proxy", "kuma-dp", "consul-dataplan", "ztunnel")
"""Names of a sidecar's processes; the kernel cuts them after 15 letters."""

NOBODY = 54321
"""A user and group that no rule names."""

MOST_PORTS = 20


@value
class Interception:
    """A call that rules send to a proxy: by which interface it comes or goes, and its path."""

    link: str
    inbound: bool
    trace: Trace

    @property
    def way(self) -> str:
        return "inbound" if self.inbound else "outbound"

    @property
    def hop(self) -> Hop:
        """The last rule that redirects."""
        return [hop for hop in self.trace.hops if redirects(hop)][-1]

    @property
    def is_tproxy(self) -> bool:
        return self.hop.rule is not None and isinstance(self.hop.rule.target, Tproxy)

    @property
    def port(self) -> int:
        """The port that the listener should have."""
        target = self.hop.rule.target if self.hop.rule is not None else None
        return target.port if isinstance(target, Tproxy) and target.port else self.trace.port


class ObservedPod:
    """``tracked`` is how many connections conntrack has, and how many fit in. ``unread`` are tables of nftables whose
    rules aren't known."""

    def __init__(
        self,
        subject: Subject,
        sockets: tuple[ListeningSocket, ...] = (),
        envoy: tuple[EnvoyListener, ...] = (),
        tracked: tuple[int, int] = (0, 0),
        unread: tuple[str, ...] = (),
    ) -> None:
        assert subject.host is not None
        self.subject = subject
        self.host: Host = subject.host
        self.sockets = sockets
        self.envoy = envoy
        self.tracked = tracked
        self.unread = unread
        self._pod = Pod(subject.rules, self.host)

    @cached_property
    def families(self) -> tuple[Family, ...]:
        """The families in which others can reach the pod."""
        both: tuple[Family, ...] = (4, 6)
        return tuple(family for family in both if any(True for _ in self.links(family)))

    def links(self, family: Family) -> Iterator[tuple[Link, int, int]]:
        """Yield interfaces with an address of the pod, and another address of the same network for a client."""
        for link in self.host.links:
            for item in link.addresses:
                is_link_local = family == 6 and item.number >> 118 == 0xFE80 >> 6
                if link.name != "lo" and item.family == family and not is_link_local:
                    network = (
                        item.number >> (ADDRESS_BITS[family] - item.prefix) << (ADDRESS_BITS[family] - item.prefix)
                    )
                    yield link, item.number, network + 1 if item.number != network + 1 else network + 2
                    break

    def inbound(self, family: Family) -> Iterator[tuple[str, Trace]]:
        """Yield a client's calls by each interface, to ports that rules name or something listens on."""
        ports = [item.port for item in self.sockets if item.transport == "tcp" and family in item.families]
        for link, pod, client in self.links(family):
            for port in list(dict.fromkeys((80, *ports, *self._named(family, Port))))[:MOST_PORTS]:
                yield link.name, self._pod.walk(Flow("in", family, "tcp", client, pod, port, link.name))

    def outbound(
        self, family: Family, uid: int = NOBODY, gid: int = NOBODY, groups: tuple[int, ...] = (), mark: int = 0
    ) -> Trace | None:
        """Return the path of a call to a server outside, whose calls are redirected if any are; None if the pod has no
        address of this family."""
        if family not in self.families:
            return None
        return self._call(family, *self._server[family], uid, gid, groups, mark)

    def _call(
        self, family: Family, server: int, port: int, uid: int, gid: int, groups: tuple[int, ...] = (), mark: int = 0
    ) -> Trace:
        link, pod, _ = next(self.links(family))
        return self._pod.walk(Flow("out", family, "tcp", pod, server, port, link.name, uid, gid, mark, groups=groups))

    @cached_property
    def _server(self) -> dict[Family, tuple[int, int]]:
        """A server outside for each family, as (address, port): one that calls are redirected to, if there is any."""
        found: dict[Family, tuple[int, int]] = {}
        for family in self.families:
            servers = [parse_address(REMOTE_ADDRESS[family])[1], *self._named(family, Address)]
            calls = [(server, port) for server in servers for port in (443, 80, *self._named(family, Port))]
            redirected = (call for call in calls if is_captured(self._call(family, *call, NOBODY, NOBODY)))
            found[family] = next(redirected, calls[0])
        return found

    def _named(self, family: Family, kind: type[Address | Port]) -> list[int]:
        """Return an address or port in each range of destinations that the rules name, but for loopback."""
        matches = (match for rule in self.subject.ruleset(family).rules() for match in rule.matches)
        spans = [
            span for match in matches if isinstance(match, kind) and match.side == "destination" for span in match.spans
        ]
        loopback = range(0x7F000000, 0x80000000) if family == 4 else range(2)
        values = [first + (first < last) for first, last in spans]
        return list(dict.fromkeys(item for item in values if kind is Port or item not in loopback))[:MOST_PORTS]

    def outbound_of(self, family: Family, process: Process, mark: int = 0) -> Trace | None:
        return self.outbound(family, process.uid, process.gid, process.groups, mark)

    def interceptions(self, family: Family) -> tuple[Interception, ...]:
        """Return the calls that are redirected, one for each listener, direction and interface."""
        return self._interceptions[family]

    @cached_property
    def _interceptions(self) -> dict[Family, tuple[Interception, ...]]:
        found: dict[Family, tuple[Interception, ...]] = {4: (), 6: ()}
        for family in self.families:
            calls = [Interception(link, True, trace) for link, trace in self.inbound(family) if is_captured(trace)]
            call = self.outbound(family)
            calls += [Interception("", False, call)] if call is not None and is_captured(call) else []
            found[family] = tuple({(item.link, item.port): item for item in reversed(calls)}.values())[::-1]
        return found

    @cached_property
    def proxies(self) -> tuple[Process, ...]:
        """The processes that rules send traffic to, and those with the name of a sidecar."""
        ports = {item.port for family in self.families for item in self.interceptions(family)}
        held = [socket for socket in self.sockets if socket.process is not None]
        found = [socket.process for socket in held if socket.port in ports]
        found += [socket.process for socket in held if socket.process and socket.process.name in PROXIES]
        return tuple(dict.fromkeys(process for process in found if process is not None))

    @cached_property
    def applications(self) -> tuple[Process, ...]:
        """The other processes that listen for TCP."""
        found = (item.process for item in self.sockets if item.transport == "tcp" and item.process not in self.proxies)
        return tuple(dict.fromkeys(process for process in found if process is not None))

    def patient(self, family: Family) -> Patient:
        """Return the rules of one family, to name a rule by its place."""
        return Patient(self.subject.ruleset(family), (("", self.host),), (), subject=self.subject)

    @cached_property
    def keeps_client_address(self) -> bool:
        """Whether the rules lead replies back to a proxy that calls the application from the client's address."""
        return any(saves_mark(rule) for held in self.subject.rules for rule in held.rules())


def redirects(hop: Hop) -> bool:
    """Whether a rule hands the packet to a listener in this namespace."""
    target = hop.rule.target if hop.rule is not None else None
    return isinstance(target, Tproxy) or (isinstance(target, Translate) and target.kind == "REDIRECT")


def is_captured(trace: Trace) -> bool:
    """Whether a rule redirects the packet, wherever it ends."""
    return any(map(redirects, trace.hops))
