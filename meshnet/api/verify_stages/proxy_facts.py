"""What a proxy's configuration says about how it will treat the real connections of the stage "connect"."""

from __future__ import annotations

from meshnet.api.verify_stages.proxy_habits import FULLY_READ
from meshnet.api.verify_stages.target import Target
from meshnet.core.model.cidr import LOOPBACK, Family, parse_address
from meshnet.core.model.hostname import join_host_port
from meshnet.core.model.spec import Spec
from meshnet.core.model.spec_origin import SpecOrigin
from meshnet.diagnosis.envoy import ORIGINAL_DST, EnvoyListener
from meshnet.diagnosis.envoy_filters import FAMILIES
from meshnet.diagnosis.observe.proxies import sidecar
from meshnet.probe.connect.outbound_verdict import OutboundFacts
from meshnet.probe.connect.request import ProxyFacts
from meshnet.probe.stage_results import Cause


def inbound_facts(target: Target, spec: Spec, port: int) -> ProxyFacts:
    pids = frozenset(sock.process.pid for sock in target.scene.proxy_sockets if sock.process)
    listener = target.programs.configured_on(spec.inbound.port.first)
    if listener is None:
        may_be_envoy = not pids or any("envoy" in process.name for process in target.programs.proxy)
        return ProxyFacts(pids, needs_data=may_be_envoy)
    tls = listener.mutual_tls.for_port(port) if listener.mutual_tls else None
    if tls and tls.is_strict:
        return ProxyFacts(pids, obstacle="the proxy demands mutual TLS")
    if listener.demands_header and target.origin is SpecOrigin.RULES:
        return ProxyFacts(pids, obstacle="the proxy demands a PROXY header, and only its spec says from whom")
    accepts_plain = tls is not None or listener.program == sidecar.PROGRAM
    # Envoy may hand the connection over to a listener for its port.
    listeners = [listener, *(other for other in target.programs.configured if other.port == port)]
    return ProxyFacts(
        pids,
        may_demand_tls=not accepts_plain,
        is_known=listener.program in FULLY_READ,
        has_policy=any(other.filters.may_refuse_client(port) for other in listeners),
        waits_for_mutual_tls=tls is not None and tls.accepts_mutual_tls and tls.waits_for_client,
        fix_for_waiting=_fix_for_waiting(listener, port),
        defects=_envoy_defects(listener, port),
    )


def _fix_for_waiting(listener: EnvoyListener, port: int) -> str:
    if inspectors := listener.filters.inspectors:
        return f"turn off {' and '.join(inspectors)} for port {port}, with filter_disabled"
    if listener.filters.speaks_http(port):
        return f"let the proxy relay port {port} as TCP instead of HTTP"
    return ""


def outbound_facts(target: Target, spec: Spec) -> OutboundFacts:
    listener = target.programs.configured_on(spec.outbound.port)
    if listener is None:
        return OutboundFacts()
    if listener.program == sidecar.PROGRAM:
        return OutboundFacts(is_known=True, relays_anything=True)
    own = {(address.family, address.number) for link in target.network.links for address in link.addresses}
    local = [endpoint for endpoint in listener.upstreams if _is_local(endpoint[0], own)]
    remote = [endpoint for endpoint in listener.upstreams if endpoint not in local]
    gateway = join_host_port(*remote[0]) if remote else ""
    if listener.program != "envoy":
        return OutboundFacts(gateway=gateway)
    filters = listener.filters
    return OutboundFacts(
        is_known=not (filters.leads_elsewhere or local),
        relays_anything=filters.relays_anything,
        defects=_envoy_defects(listener, port=0) or _dead_relay(target, listener, local),
        gateway=(gateway or "one that it knows by name") if filters.leads_elsewhere and not local else "",
        ports_with_routes=frozenset(other.port for other in target.programs.configured) | filters.ports,
    )


def _envoy_defects(listener: EnvoyListener, port: int) -> dict[Family, Cause]:
    """Return why a listener can serve no connection to a port, for each family in which something shows that."""
    if listener.program != "envoy":
        return {}
    name = f"the listener on port {listener.port}"
    if listener.passthrough and not listener.original_destination:
        cause = Cause(f"{name} doesn't look up the original destination", f"add {ORIGINAL_DST} to that listener")
        return dict.fromkeys(FAMILIES, cause)
    return {
        family: Cause(f"{name} has no filter chain for IPv{family}", f"add a filter chain for IPv{family} to it")
        for family in listener.filters.unserved_families(port)
    }


def _dead_relay(target: Target, listener: EnvoyListener, servers: list[tuple[str, int]]) -> dict[Family, Cause]:
    """Return the cause if the listener passes every connection to a server in the pod that isn't running."""
    listening = {sock.port for sock in target.scene.listeners if sock.transport == "tcp"}
    if not (servers and listener.filters.leads_elsewhere and listening.isdisjoint(port for _, port in servers)):
        return {}
    summary = f"the proxy passes it to {join_host_port(*servers[0])}, where nothing listens"
    return dict.fromkeys(FAMILIES, Cause(summary, "start that server, or correct its address"))


def _is_local(text: str, own: set[tuple[Family, int]]) -> bool:
    family, address = parse_address(text)
    return (family, address) in own or LOOPBACK[family].contains(family, address)
