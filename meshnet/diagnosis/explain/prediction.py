"""Predict one packet's possible paths, with a namespace's real listeners where they are known."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

from meshnet.core.model import names
from meshnet.core.model.flow import Flow
from meshnet.core.model.observed.network import NetworkConfig
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.ports import Port
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.packet import Sock
from meshnet.core.rules.ruleset import RuleSet
from meshnet.core.rules.trace import Trace
from meshnet.diagnosis.conversations.capture_rules import (
    conditions,
    find_captures,
    proxy_target,
    required,
    target_ports,
)
from meshnet.diagnosis.pod import PodSettings, proxy_ports, with_listeners
from meshnet.diagnosis.subject import LoadedRules
from meshnet.simulate.choices import WeightedResult, outcomes
from meshnet.simulate.walk import SimulatedNamespace

USUAL_PORTS = {"inbound": names.INBOUND_PORT, "outbound": names.OUTBOUND_PORT, "dns": names.DNS_PROXY_PORT}
ROLES = {"PREROUTING": "inbound", "OUTPUT": "outbound"}
DNS = Port("destination", ((53, 53),))


@dataclass(frozen=True, slots=True)
class Arrival:
    """A path, and the real socket at its end."""

    trace: Trace
    listener: ListeningSocket | None = None

    @property
    def lacks_proxy(self) -> bool:
        return self.listener is None and _meets_tproxy(self.trace)


def _meets_tproxy(trace: Trace) -> bool:
    return trace.tproxy_miss is not None or any(isinstance(hop.target, Tproxy) for hop in trace.hops)


class Predictor:
    """Predicts the possible paths of a packet. ``sockets`` is None if the listeners are unknown."""

    def __init__(
        self,
        rules: LoadedRules,
        network: NetworkConfig,
        flow: Flow,
        settings: PodSettings,
        sockets: Sequence[ListeningSocket] | None = None,
    ) -> None:
        self._rules = rules
        self.flow = flow
        self._settings = settings
        self._sockets = sockets
        self._network = with_listeners(network, sockets or ())
        self._pod = self._build_pod(self._network)

    def _build_pod(self, network: NetworkConfig) -> SimulatedNamespace:
        return SimulatedNamespace(
            [self._rules.ruleset(self.flow.family)], network, proxy_ports(self._rules, self._settings)
        )

    def predict(self, *, idle: bool = False) -> list[WeightedResult[Arrival]]:
        """Return each possible path.

        A missing listener is assumed to start later, unless the packet now gets through without it.
        """
        assumed = outcomes(lambda: self._walk(self._pod), idle=idle)
        if self._sockets is None or not any(arrival.result.lacks_proxy for arrival in assumed):
            return assumed
        pod = self._build_pod(replace(self._network, assume_listeners=False))
        actual = outcomes(lambda: self._walk(pod), idle=idle)
        gets_through = any(arrival.result.listener or arrival.result.trace.link for arrival in actual)
        # A proxy that is running on another address or in the other family will not start later.
        wanted = {(self.flow.transport, arrival.result.trace.port) for arrival in assumed}
        is_running = any((sock.transport, sock.port) in wanted for sock in self._sockets)
        return actual if gets_through or is_running else assumed

    def _walk(self, pod: SimulatedNamespace) -> Arrival:
        pod.reset()
        result = pod.inject(self.flow)
        trace = pod.trace(result)
        listener = self._find_listener(result.sock)
        needs_reply = (trace.family, self.flow.transport, self.flow.state) == (4, "tcp", "NEW")
        if listener and needs_reply and not listener.transparent and not pod.routing(4).is_local(trace.destination):
            reason = f"{trace.reason}, which can't answer from a foreign address: the socket is not transparent"
            return Arrival(replace(trace, end="dropped", disposition="dropped", reason=reason))
        return Arrival(self._classify(trace), listener)

    def _find_listener(self, sock: Sock | None) -> ListeningSocket | None:
        for listener in self._sockets or ():
            is_compatible = listener.transport == self.flow.transport and self.flow.family in listener.families
            if sock is not None and is_compatible and (listener.address, listener.port) == (sock.address, sock.port):
                return listener
        return None

    @cached_property
    def _ports(self) -> dict[str, set[int]]:
        return _find_proxy_ports(self._rules.ruleset(self.flow.family), self._sockets or ())

    def _may_be_proxy(self, trace: Trace) -> bool:
        if self._sockets is None:  # on its own, an inbound REDIRECT may just forward a port
            return bool(self._ports["outbound"]) or _meets_tproxy(trace)
        listening = {sock.port for sock in self._sockets}
        return trace.port in listening or listening.isdisjoint(USUAL_PORTS.values())

    def _role(self, port: int) -> str | None:
        ports = self._ports
        if self.flow.port == 53 and port in ports["dns"]:
            return "dns"
        # Without a capture of its own, OUTPUT reroutes to a TPROXY rule in PREROUTING.
        if self.flow.direction == "out" and port in (ports["outbound"] or ports["inbound"]):
            return "outbound"
        return "inbound" if port in ports["inbound"] else None

    def _classify(self, trace: Trace) -> Trace:
        """Recognise a proxy on other ports than the usual ones, unless a spec or the user has named its port."""
        is_unnamed = self._rules.spec is None and (trace.end, trace.disposition) == ("delivered", "redirected")
        role = self._role(trace.port) if is_unnamed and self._may_be_proxy(trace) else None
        if role is None or getattr(self._settings, f"{role}_port"):
            return trace
        return replace(trace, disposition=f"{role}-proxy")


def _find_proxy_ports(rules: RuleSet, sockets: Sequence[ListeningSocket]) -> dict[str, set[int]]:
    """Return the "inbound", "outbound" and "dns" ports that the rules redirect to.

    Beside a rule that redirects every port, one for single ports counts only if the same program is behind both.
    """
    ports: dict[str, set[int]] = defaultdict(set)
    general: dict[str, set[int]] = defaultdict(set)
    for capture in find_captures(rules, "proxy"):
        matches = conditions(capture.last)
        targets = target_ports(proxy_target(capture.last.rule, rules.family))[:1]
        role = "dns" if DNS in matches else ROLES[capture.last.hook]
        ports[role].update(targets)
        if not required(matches, Port):
            general[role].update(targets)
    owners = {sock.port: sock.process.pid for sock in sockets if sock.process}
    for role, usual in USUAL_PORTS.items():
        main = ports[role] & {usual} or general[role] or ports[role]
        pids = {owners[port] for port in main & owners.keys()}
        ports[role] = main | {port for port in ports[role] if owners.get(port) in pids}
    return ports
