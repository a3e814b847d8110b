"""Plan the real connections for a pod, make them, and collect the verdicts."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property

from meshnet.core.compiler.meaning import predict
from meshnet.core.kernel import links
from meshnet.core.kernel.netlink.sockets import read_connections
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model import value
from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import MeshnetError
from meshnet.core.model.flow import Flow, Prediction
from meshnet.core.model.spec import Spec
from meshnet.probe.cases.flows import FlowGenerator
from meshnet.probe.cases.layout import NetworkLayout
from meshnet.probe.connect.answers import Answer, Kind, Opening, StatusClass
from meshnet.probe.connect.calls import UNUSUAL_PORTS, dns_query, outbound_calls
from meshnet.probe.connect.client import attach_client, client_socket
from meshnet.probe.connect.control import PATIENT_SECONDS, Control, needs_proxy_header, run_control, run_line_control
from meshnet.probe.connect.endpoints import ApplicationPort
from meshnet.probe.connect.lookup import look_up
from meshnet.probe.connect.outbound import call_server
from meshnet.probe.connect.outbound_verdict import OutboundFacts, outbound_result
from meshnet.probe.connect.reach import Reacher
from meshnet.probe.connect.request import (
    ProxyFacts,
    Request,
    choose_requests,
    control_flow,
    is_made_up,
    usable_links,
    why_no_remote_client,
)
from meshnet.probe.connect.verdict import Verdicts
from meshnet.probe.connect.visit import Evidence, Visit, speaks_tls
from meshnet.probe.legs.leg import Leg, LegKind
from meshnet.probe.legs.of_pod import proxy_ports
from meshnet.probe.legs.scene import Attachment, Identity, Scene
from meshnet.probe.outcome_kind import OutcomeKind
from meshnet.probe.stage_results import ConnectionResult, Path, Status
from meshnet.probe.traffic.network import ProbeTestbed

DNS_STREAM_PORTS = (53, 853)
TRANSLATED = (Opening.TLS, Opening.HTTP2, Opening.HTTP2_REQUEST)
"""The protocols into which a proxy may translate plain HTTP for the application."""

Rehearse = Callable[[Sequence[Leg]], list[Flow | None]]
"""Plays legs, and returns the flow with which each got through the firewall, or None if it didn't."""


@dataclass(frozen=True)
class Connector:
    """Makes real connections in a pod. Its methods raise MeshnetError if the kernel lacks what they need.

    ``has_address_rules``: a firewall names addresses, so it may keep the usual made-up clients out.
    """

    pod: Namespace
    spec: Spec
    families: tuple[Family, ...]
    scene: Scene
    rehearse: Rehearse
    has_address_rules: bool

    def connect_to_port(self, port: ApplicationPort, proxy: ProxyFacts) -> list[ConnectionResult]:
        """Connect to a port from each kind of client, until one of them fails."""
        results: list[ConnectionResult] = []
        for requests in choose_requests(self.spec, self.scene, self._layout, port.number):
            requests = [replace(request, path=port.path) for request in self._admitted(requests)]
            with self._testbed(self.families) as testbed:
                tried = _PortTest(testbed, self.scene, proxy).run(requests)
            reason = why_no_remote_client(self.scene, requests)
            results += [replace(result, no_remote_client=reason) for result in tried]
            if any(result.status is Status.FAILED for result in results):
                break
        return results

    def call_out(self, facts: OutboundFacts) -> Iterator[ConnectionResult]:
        """Send one connection through the outbound listener in each family."""
        for link in self._uplinks():
            if flows := outbound_calls(self.spec, self.scene, self._layout, link):
                yield self._call_out(flows, facts)

    def look_up(self) -> Iterator[ConnectionResult]:
        """Send one query through the DNS proxy in each family."""
        for link in self._uplinks():
            if flow := dns_query(self.spec, self._layout, link):
                yield self._look_up(flow, link)

    def reacher(self, applications: Sequence[Identity], facts: OutboundFacts) -> Reacher:
        """Return what reaches real servers as the first application that isn't exempt, or else as a made-up one."""
        sidecar = self.spec.sidecar
        made_up = FlowGenerator(self.spec, self._layout, self.families[0])
        others = (ids for ids in applications if ids.uid not in sidecar.uids and ids.gid not in sidecar.gids)
        sender = next(others, Identity(made_up.app_uid, made_up.app_gid))
        return Reacher(self.spec, self.families, self.scene, facts, sender, next(iter(made_up.cgroups), None))

    @cached_property
    def _layout(self) -> NetworkLayout:
        with self._testbed(self.families) as testbed:
            return testbed.layout

    @contextmanager
    def _testbed(self, families: tuple[Family, ...]) -> Iterator[ProbeTestbed]:
        testbed = ProbeTestbed(self.pod, self.spec, families, peer=None)
        with links.shared_handles(), testbed, self.pod.entered():
            yield testbed

    def _uplinks(self) -> list[Attachment]:
        by_family: dict[Family, Attachment] = {}
        for link in usable_links(self.spec, self.scene, self.families):
            by_family.setdefault(link.family, link)
        return list(by_family.values())

    def _admitted(self, requests: list[Request]) -> list[Request]:
        """Replace each client that the firewall keeps out with one that it admits."""
        if not self.has_address_rules:
            return requests
        try:
            flows = self.rehearse([self._inbound_leg(request) for request in requests])
        except MeshnetError:  # a real connection needs no tracing
            return requests
        pairs = zip(requests, flows, strict=True)
        admitted = {flow.source: request.sent_by(flow.source) for request, flow in pairs if flow}
        return list(admitted.values()) or requests

    def _inbound_leg(self, request: Request) -> Leg:
        predicted = predict(self.spec, request.flow)
        kind = LegKind.CLIENT_TO_PROXY if request.is_intercepted else LegKind.CLIENT_TO_APPLICATION
        return Leg(kind, request.flow, predicted, proxy_ports(self.spec, request.flow, predicted), may_hide_client=True)

    def _call_out(self, flows: list[Flow], facts: OutboundFacts) -> ConnectionResult:
        def untested(reason: str) -> ConnectionResult:
            return outbound_result(flows[0], Status.SKIPPED, OutcomeKind.OTHER, reason)

        def is_harmless(flow: Flow) -> bool:
            # A real address is safe only on a port that no real connection uses, and if the proxy keeps that address.
            is_unused = facts.is_known and flow.port in UNUSUAL_PORTS
            return flow.port not in facts.ports_with_routes and (is_made_up(flow) or is_unused)

        if facts.gateway:
            return untested(f"the proxy would pass the connection to a real server: {facts.gateway}")
        if not (harmless := list(filter(is_harmless, flows))):
            return untested("the proxy might pass the connection to a real server")
        try:
            passable = filter(is_harmless, self._passable(harmless))
            if (flow := next(passable, None)) is None:
                return untested("the pod's rules don't let the proxy reach a made-up server")
            with self._testbed(self.families) as testbed:
                return call_server(testbed, self.scene, flow, facts)
        except MeshnetError as error:
            return untested(error.message)

    def _passable(self, flows: list[Flow]) -> Iterator[Flow]:
        """Yield the flows whose onward connection the firewall admits, if need be with another server."""
        for flow in flows:
            onward = self.scene.proxy.sending(value.replace(flow, cgroup=None))
            leg = Leg(LegKind.PROXY_TO_SERVER, onward, Prediction("direct", "sidecar"), tests_only_source=True)
            (played,) = self.rehearse([leg])
            if played is None:
                continue
            admitted = value.replace(flow, destination=played.destination)
            if predict(self.spec, admitted).disposition == "outbound-proxy":
                yield admitted

    def _look_up(self, flow: Flow, link: Attachment) -> ConnectionResult:
        def untested(reason: str) -> ConnectionResult:
            return outbound_result(flow, Status.SKIPPED, OutcomeKind.OTHER, reason, path=Path.DNS)

        if self._asks_over_tcp():
            return untested("the DNS proxy uses TCP, so the query might reach a real resolver")
        # The DNS proxy may ask its resolver in a family that the spec leaves alone.
        families = tuple(sorted({*self.families, *self.scene.families_in_use}))
        try:
            with self._testbed(families) as testbed:
                return look_up(testbed, flow, link.interface)
        except MeshnetError as error:
            return untested(error.message)

    def _asks_over_tcp(self) -> bool:
        connections = read_connections(self.pod, self.scene.listeners).values()
        users = {sock.uid for sock in self.scene.proxy_sockets if sock.port == self.spec.dns.port}
        dialled = [sock for sock in connections if sock.transport == "tcp" and sock.outgoing and sock.uid in users]
        return any(sock.peer_port in DNS_STREAM_PORTS for sock in dialled)


class _PortTest:
    """The control and the clients for one address and port."""

    def __init__(self, testbed: ProbeTestbed, scene: Scene, proxy: ProxyFacts) -> None:
        self._testbed = testbed
        self._scene = scene
        self._proxy = proxy
        self._control = Control()

    def run(self, requests: list[Request]) -> list[ConnectionResult]:
        first = requests[0]
        direct = control_flow(self._testbed.spec, self._scene, self._testbed.layout, first)
        is_kept_out = bool(self._proxy.obstacle) and first.is_intercepted
        if direct and first.path:
            self._control = _speaking_http(run_control(direct, first, PATIENT_SECONDS))
        elif direct and not is_kept_out:
            self._control = run_control(direct, first)

        if is_kept_out:
            outcomes = [(self._verdicts(first, self._control).untested(self._proxy.obstacle), Evidence())]
        else:
            attach_client(self._testbed, [request.flow for request in requests])
            outcomes = list(self._try_clients(requests, direct))
        return self._verdicts(first, self._control).weigh(outcomes)

    def _try_clients(self, requests: list[Request], direct: Flow | None) -> Iterator[tuple[ConnectionResult, Evidence]]:
        for request in requests:
            result, evidence = self._try(request, self._control)
            if direct and self._control.opening is Opening.IF_NEEDED and _needs_slow_answer(result, evidence):
                self._control = run_control(direct, request, PATIENT_SECONDS)
                result, evidence = self._try(request, self._control)
            control = self._control
            may_be_tcp = not request.path and _is_http_only_for_proxy(control, evidence)
            if result.status is Status.FAILED and direct and may_be_tcp:
                result = self._try_line(direct, request, evidence) or result
            if result.status is Status.PASSED and direct and self._lacks_header(direct, request, control, evidence):
                yield self._verdicts(request, control).without_its_header(evidence), evidence
                return
            yield result, evidence
            if result.status is Status.FAILED and (self._proxy.is_known or not evidence.is_refusal):
                return

    def _try(self, request: Request, control: Control) -> tuple[ConnectionResult, Evidence]:
        evidence = self._visit(request, control)
        verdicts = self._verdicts(request, control)
        result = verdicts.judge(evidence)
        if result.status is not Status.FAILED or not evidence.may_be_wrong_protocol or not request.is_intercepted:
            return result, evidence
        if control.opening in TRANSLATED:
            plain = Control(Opening.HTTP, Answer(is_closed=True))
            translated = self._visit(request, plain)
            if translated.answer.status and translated.answer.status_class > StatusClass.SERVER_ERROR:
                return self._verdicts(request, replace(control, opening=Opening.HTTP)).judge(translated), translated
        if control.opening is not Opening.TLS and self._proxy.may_demand_tls and not evidence.is_accepted:
            with client_socket(self._testbed, request.flow) as sock:
                if speaks_tls(sock, request):
                    return verdicts.untested("the proxy demands TLS, as with mutual TLS"), evidence
        return result, evidence

    def _try_line(self, direct: Flow, request: Request, failed: Evidence) -> ConnectionResult | None:
        """Return a better verdict if our request alone was at fault, and not the proxy's taking the port for HTTP."""
        control = run_line_control(direct, request)
        verdicts = self._verdicts(request, control)
        if control.answer and control.answer.kind is Kind.HTTP:
            reason = "the application speaks HTTP, but gives the made-up request no HTTP answer"
            return verdicts.untested(reason) if failed.is_accepted and not failed.has_proxy_header else None
        result = verdicts.judge(self._visit(request, control))  # a proxy that detects protocols relays this as TCP
        return result if result.status is Status.PASSED else None

    def _lacks_header(self, direct: Flow, request: Request, control: Control, evidence: Evidence) -> bool:
        """Return whether both answers are bad, although one after a PROXY header is good."""
        if control.answer is None or control.opening is not Opening.HTTP:
            return False
        return not (control.answer.is_useful or evidence.answer.is_useful) and needs_proxy_header(direct, request)

    def _visit(self, request: Request, control: Control) -> Evidence:
        with client_socket(self._testbed, request.flow) as sock:
            return Visit(self._testbed.pod, sock, request, self._proxy, control).run()

    def _verdicts(self, request: Request, control: Control) -> Verdicts:
        return Verdicts(self._testbed.spec, self._scene, request, self._proxy, control)


def _is_http_only_for_proxy(control: Control, evidence: Evidence) -> bool:
    """Return whether the proxy has answered our request with HTTP, which the application itself doesn't do."""
    if control.answer is None or control.opening not in (Opening.HTTP, Opening.IF_NEEDED):
        return False
    return evidence.answer.kind is Kind.HTTP and control.answer.kind is not Kind.HTTP


def _speaking_http(control: Control) -> Control:
    """Return the control for a port that is known to speak HTTP, whose clients never wait for a greeting."""
    return replace(control, opening=Opening.HTTP) if control.opening in (Opening.WAIT, Opening.IF_NEEDED) else control


def _needs_slow_answer(result: ConnectionResult, evidence: Evidence) -> bool:
    """Return whether the application has reacted only through the proxy, so the control may have been too short."""
    return result.status is not Status.PASSED and evidence.is_accepted and evidence.has_answer
