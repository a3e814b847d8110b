"""Check the settings of real interfaces. Probes miss these, because they come from a temporary one."""

from collections.abc import Iterator

from meshnet.core.compiler.intent.roles import acting_captures
from meshnet.core.kernel.netlink.rtnetlink import route_to
from meshnet.core.kernel.netns import Namespace
from meshnet.core.kernel.tproxy_settings import bridges_defeating_tproxy, interfaces_rejecting_marks, receives_tproxy
from meshnet.core.model.cidr import Family
from meshnet.core.model.flow import Disposition, Flow
from meshnet.core.model.intent import Intent
from meshnet.core.model.names import matches_interface
from meshnet.core.model.spec import Routing
from meshnet.core.model.text import printable
from meshnet.core.model.value import replace
from meshnet.probe.outcome_kind import Outcome, OutcomeKind
from meshnet.probe.results import ProbeResult
from meshnet.probe.traffic.network import first_outside_address, has_strict_rp_filter
from meshnet.simulate.tproxy_path import tproxy_stops


def check_settings(pod: Namespace, intent: Intent, families: tuple[Family, ...]) -> Iterator[tuple[ProbeResult, str]]:
    """Yield a failed result and a remedy for each setting that defeats the rules."""
    for bridge in bridges_defeating_tproxy(pod, intent, tproxy_stops):
        if bridge.family in families:
            yield _failure(intent, bridge.name, bridge.family, "bypassed or lost: br_netfilter"), str(bridge)
    if 4 not in families:
        return
    for name in interfaces_rejecting_marks(pod, intent, tproxy_stops):
        remedy = f"set src_valid_mark to 0 for {printable(name)} and for all interfaces"
        yield _failure(intent, name, 4, "dropped: src_valid_mark"), remedy
    if not intent.backend:
        return
    for name in _links_rejecting_clients(pod, intent.backend.routing):
        failure = replace(_failure(intent, name, 4, "dropped: rp_filter"), spec_field="routing.replyVia")
        yield failure, f"set rp_filter to 2 for {printable(name)}: the route to the clients uses another interface"


def _links_rejecting_clients(pod: Namespace, routing: Routing) -> list[str]:
    """Return a backend's links to its front proxy on which packets from a client's address count as spoofed."""
    with pod.entered():
        to_clients = route_to(4, first_outside_address(4))
        to_proxies = [route_to(4, proxy.network) for proxy in routing.reply_via if proxy.family == 4]
    return [
        route.device
        for route in to_proxies
        if route and to_clients and route.device != to_clients.device and has_strict_rp_filter(pod, route.device)
    ]


def _failure(intent: Intent, interface: str, family: Family, message: str) -> ProbeResult:
    address = first_outside_address(family)
    flow = Flow("in", family, "tcp", address, address + 1, port=80, interface=printable(interface))
    disposition, spec_field = _expectation(intent, interface, family)
    outcome = Outcome(message, OutcomeKind.DROPPED)
    return ProbeResult(f"settings of {flow.interface}", flow, disposition, spec_field, outcome)


def _expectation(intent: Intent, interface: str, family: Family) -> tuple[Disposition, str]:
    """Return what should happen to the marked packets of an interface, and the field that asks for it."""
    if not receives_tproxy(intent, interface, family):
        return "direct", "routing.returnPath"
    for capture in acting_captures(intent):
        selector = capture.selector
        if capture.action != "tproxy" or selector.direction != "in":
            continue
        if not selector.interfaces or matches_interface(selector.interfaces, interface):
            return "outbound-proxy", capture.origin
    return "inbound-proxy", "inbound.mode"
