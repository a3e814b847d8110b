"""Check the rules of a pod that no first packet needs: those for older connections, later segments and reused ports."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial

from meshnet.core.compiler.common import preserves_source
from meshnet.core.compiler.meaning import predict
from meshnet.core.kernel import links
from meshnet.core.kernel.netlink import conntrack_create
from meshnet.core.model import value
from meshnet.core.model.cidr import Family, format_address
from meshnet.core.model.errors import BusyError, describe_error
from meshnet.core.model.flow import Prediction
from meshnet.probe.cases.clash import clash_ports
from meshnet.probe.cases.flows import MAIN_LINK, Probe
from meshnet.probe.checks.reused_ports import CASES, PortUser, converse
from meshnet.probe.listen import ListenerConfig, Listeners, make_transparent
from meshnet.probe.outcome_kind import Outcome, kind_of
from meshnet.probe.results import ProbeResult, SkippedCheck, probe_result
from meshnet.probe.traffic import connections
from meshnet.probe.traffic.client import open_as_sender
from meshnet.probe.traffic.connections import ConnectionFault
from meshnet.probe.traffic.network import ProbeTestbed

LEFT_ALONE = Prediction("direct", "enrol")
MID_STREAM_RULES = {("in", "tproxy"): ["mangle.in.tproxy.mid-stream"]}
"""The rules that exempt an older connection, by direction and mode. NAT needs none, because it has an entry."""


class LaterPackets:
    """Runs the probes in a testbed with a temporary peer. ``proven`` has the (family, id) of the rules that they need.

    Many firewalls stop a connection whose SYN they haven't seen, so a probe fails only if the rules differ from the
    spec (``has_drift``). Otherwise it is ``skipped``.
    """

    def __init__(self, testbed: ProbeTestbed, *, has_clash_rules: bool, has_drift: bool) -> None:
        self._testbed = testbed
        self._spec = testbed.spec
        self._has_clash_rules = has_clash_rules
        self._has_drift = has_drift
        self._ports = testbed.client_ports()
        self._low_ports = clash_ports()
        self.results: list[ProbeResult] = []
        self.skipped: list[SkippedCheck] = []
        self.proven: set[tuple[Family, str]] = set()

    def run(self, probes: Iterable[Probe]) -> None:
        """Continue the first intercepted probe of each direction and family."""
        examples: dict[tuple[str, Family], Probe] = {}
        for probe in filter(self._is_example, probes):
            examples.setdefault((probe.flow.direction, probe.flow.family), probe)
        # Each fault can cost a timeout, so a group ends with its first one.
        with suppress(ConnectionFault):
            for probe in examples.values():
                self._probe_older_connection(probe)
        with suppress(ConnectionFault, BusyError):  # a running proxy would pass the connections on
            for probe in examples.values():
                if probe.flow.direction == "in" and self._spec.inbound.mode == "tproxy":
                    self._probe_tproxy(probe)

    def _is_example(self, probe: Probe) -> bool:
        flow = probe.flow
        proxy = "inbound-proxy" if flow.direction == "in" else "outbound-proxy"
        interface = self._testbed.layout.main.interface
        return (flow.transport, flow.interface, probe.predicted.disposition) == ("tcp", interface, proxy)

    def _probe_older_connection(self, probe: Probe) -> None:
        spec = self._spec
        direction = probe.flow.direction
        is_sealed = spec.outbound.otherwise == "reject"
        if spec.enrol != "new-connections" or is_sealed:
            return
        mode = spec.inbound.mode if direction == "in" else spec.outbound.mode
        needs = MID_STREAM_RULES.get((direction, mode), [])
        older = Probe(f"{direction}bound: a connection that is older than the rules", probe.flow, LEFT_ALONE)
        self._record(older, partial(self._continue_connection, older), needs)

    def _continue_connection(self, probe: Probe, sockets: ExitStack) -> None:
        testbed = self._testbed
        flow = probe.flow
        source = format_address(flow.family, flow.source), testbed.prepare(probe, self._ports)
        target = format_address(flow.family, flow.destination), flow.port
        outside = connections.open_socket(testbed.peer, flow.family, sockets)
        if flow.direction == "in":
            client = outside
            server = connections.open_socket(testbed.pod, flow.family, sockets)
        else:
            make_transparent(outside, flow.family)
            links.bring_up(testbed.peer, "lo")
            links.add_local_route(testbed.peer, target[0])
            with testbed.pod.entered():
                client = sockets.enter_context(open_as_sender(flow))
                server = outside
        with testbed.pod.entered():  # as apply does for an older connection
            conntrack_create.track([(flow.family, ((flow.source, source[1]), (flow.destination, flow.port)))])
        connections.join_without_handshake(client, server, source, target)
        connections.exchange(client, server)

    def _probe_tproxy(self, probe: Probe) -> None:
        spec = self._spec
        flow = probe.flow
        proxy = ListenerConfig("inbound-proxy", flow.family, "tcp", spec.inbound.port.first, transparent=True)
        configs = (proxy, ListenerConfig("direct", flow.family, "tcp", flow.port))

        def play(steps: Callable[[PortUser], None], case: Probe, sockets: ExitStack) -> None:
            with self._testbed.pod.entered():
                listeners = sockets.enter_context(Listeners(configs))
            port = self._testbed.prepare(case, self._low_ports)
            steps(PortUser(self._testbed, listeners, case, port, sockets))

        can_clash = preserves_source(spec) and spec.inbound.connect_to != "loopback"
        if can_clash and self._has_clash_rules:
            for name, (steps, needs) in CASES.items():
                predicted = Prediction("inbound-proxy", "inbound.originalSource")
                case = replace(probe, name=f"reused port: {name}", predicted=predicted)
                self._record(case, partial(play, steps, case), needs)
        if routed := self._route_through_pod(probe):
            self._record(routed, partial(play, converse, routed), [])

    def _route_through_pod(self, probe: Probe) -> Probe | None:
        """Return a probe for an address that the pod doesn't have. Only a mark delivers its later segments locally."""
        link = self._testbed.layout.main
        family = probe.flow.family
        flow = value.replace(probe.flow, destination=link.remote_address[family] - 1, forwarded=True)
        predicted = predict(self._spec, flow)
        if predicted.disposition != "inbound-proxy":
            return None
        destination = format_address(family, flow.destination)
        links.add_route(self._testbed.peer, destination, via=link.format_address(family, "pod"))
        return Probe("inbound: later segments for another address", flow, predicted, MAIN_LINK)

    def _record(self, probe: Probe, steps: Callable[[ExitStack], None], needs: Iterable[str]) -> None:
        """Run a probe and record its result. A ConnectionFault is raised again."""
        try:
            with ExitStack() as sockets:
                steps(sockets)
        except OSError as error:
            self.skipped.append(SkippedCheck(probe.name, f"cannot set it up: {describe_error(error)}"))
        except ConnectionFault as fault:
            if self._has_drift:
                outcome = Outcome(f"{fault} ({probe.name})", kind_of(fault.args[0]))
                self.results.append(probe_result(probe, outcome))
            else:
                reason = f"{fault}, although meshnet's rules are complete. A firewall may be in the way"
                self.skipped.append(SkippedCheck(probe.name, reason))
            raise
        else:
            self.results.append(probe_result(probe, probe.predicted.disposition))
            self.proven.update((probe.flow.family, rule_id) for rule_id in needs)
