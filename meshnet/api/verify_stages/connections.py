"""The stage "connect": one real connection gets through the running proxy to the application."""

from __future__ import annotations

from meshnet.api.verify_stages.target import CannotRun, Target
from meshnet.core.model.spec import Spec
from meshnet.core.model.spec_origin import SpecOrigin
from meshnet.diagnosis.observe.proxies import sidecar
from meshnet.probe.connect.request import ProxyFacts
from meshnet.probe.connect.run import connect_to_port
from meshnet.probe.results import Verification
from meshnet.probe.stage_results import Status


def make_connections(target: Target) -> Verification:
    """Connect to each port that the caller has named."""
    spec = target.subject.interception
    if spec is None:
        raise CannotRun("the spec is not a sidecar's")
    if not target.ports:
        raise CannotRun("no port is named with --connect")
    connections = []
    for port in target.ports:
        proxy = _proxy_facts(target, spec, port)
        connections.append(connect_to_port(target.namespace, spec, target.subject.families, target.scene, port, proxy))
    result = Verification(connections=tuple(connections))
    untested = [connection for connection in connections if connection.status is Status.SKIPPED]
    if untested and not result.has_failures():
        raise CannotRun(untested[0].problem, result)
    return result


def _proxy_facts(target: Target, spec: Spec, port: int) -> ProxyFacts:
    pids = frozenset(sock.process.pid for sock in target.scene.proxy_sockets if sock.process)
    listener = target.programs.configured_on(spec.inbound.port.first)
    if listener is None:
        may_be_envoy = not pids or any("envoy" in process.name for process in target.programs.proxy)
        return ProxyFacts(pids, needs_data=may_be_envoy)
    if listener.mutual_tls and listener.mutual_tls.for_port(port).is_strict:
        return ProxyFacts(pids, obstacle="the proxy demands mutual TLS")
    if listener.demands_header and target.origin is SpecOrigin.RULES:
        return ProxyFacts(pids, obstacle="the proxy demands a PROXY header, and only its spec says from whom")
    accepts_plain = listener.mutual_tls is not None or listener.program == sidecar.PROGRAM
    return ProxyFacts(pids, may_demand_tls=not accepts_plain)
