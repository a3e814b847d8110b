"""Put the containers' ports on the map, and report those that lose their clients' addresses."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from dataclasses import replace

from meshnet.core.model.observed.symptom import Symptom
from meshnet.core.rules.extensions.nat import Translate
from meshnet.diagnosis.conversations.system import System, live_systems
from meshnet.diagnosis.doctor.fixes import keep_address
from meshnet.diagnosis.doctor.map.container_egress import with_host_rules
from meshnet.diagnosis.doctor.map.published_ports import MAX_PORTS, Arrival, Publications, Service, distant_attempts
from meshnet.diagnosis.doctor.map.survey import Survey
from meshnet.diagnosis.doctor.map.traffic_map import MapClient, MapListener, group_by
from meshnet.diagnosis.doctor.report import SEVERITIES, Diagnosis, Finding
from meshnet.diagnosis.pod import PodSettings
from meshnet.diagnosis.snapshot import Snapshot, Unseen

MAX_PORTS_SHOWN = 8
TAILSCALE_SETTING = "Tailscale adds this rule for its setting --snat-subnet-routes"


def with_containers(diagnosis: Diagnosis, publications: Publications) -> Diagnosis:
    """Replace the map's rows for docker-proxy and for DNAT rules, which end at this host, with whole paths."""
    if not publications.services:
        return diagnosis
    names = {_key(listener): listener.name for listener in diagnosis.map.listeners}
    rows = [replace(row, name=names.get(_key(row), "")) for row in map(_listener, publications.services)]
    followed = set(map(_key, rows))
    listeners = (*rows, *(listener for listener in diagnosis.map.listeners if _key(listener) not in followed))
    relayed: dict[object, Arrival] = {
        (arrival.flow.transport, service.system.endpoint(arrival.flow.destination, arrival.flow.port)): arrival
        for service in publications.services
        for arrival in service.arrivals
        if arrival.relay and arrival.relay.listens
    }
    checked = (
        replace(path, app_sees=None, server_sees=arrival.sees, remark="relayed by docker-proxy")
        if path.app_sees and (arrival := relayed.get((path.transport, path.destination)))
        else path
        for path in diagnosis.checked
    )
    unseen = tuple(dict.fromkeys((*diagnosis.unseen, *_gaps(publications))))
    return replace(diagnosis, map=replace(diagnosis.map, listeners=listeners), checked=tuple(checked), unseen=unseen)


def with_host_side(diagnosis: Diagnosis, host: Snapshot, netns: int) -> Diagnosis:
    """Add to a container's diagnosis what happens on the host to its clients and its own connections."""
    container = next((container for container in host.container_host.containers if container.netns == netns), None)
    if container is None or any(gap.kind in ("rules", "sockets") for gap in host.unseen):
        gap = Unseen("host", "what happens to the container's clients on its host", "run meshnet doctor on the host")
        return replace(diagnosis, unseen=(*diagnosis.unseen, gap))
    surveys = list(map(Survey, live_systems(host, PodSettings())))
    publications = Publications(surveys, container)
    entries = tuple(with_host_rules(diagnosis.map.entries, surveys, container))
    rows = map(_listener, publications.services)
    listeners = (*(replace(row, address=row.address.replace("*", "host")) for row in rows), *diagnosis.map.listeners)
    findings = (*diagnosis.findings, *container_findings(publications))
    return replace(
        diagnosis,
        findings=tuple(sorted(findings, key=lambda finding: SEVERITIES.index(finding.severity))),
        unseen=(*diagnosis.unseen, *_gaps(publications), *(gap for gap in host.unseen if gap.kind == "relays")),
        map=replace(diagnosis.map, entries=entries, listeners=listeners),
    )


def _key(listener: MapListener) -> object:
    return listener.family, listener.transport, listener.address, listener.port


def _gaps(publications: Publications) -> Iterator[Unseen]:
    if len(publications.ports) > MAX_PORTS:
        summary = f"only the first {MAX_PORTS} published ports were followed"
        yield Unseen("containers", summary, "ask about the others with meshnet explain")
    if publications.host.relays and any(service.container is None for service in publications.services):
        remedy = "run doctor as root on the engine's host, where docker ps lists them"
        yield Unseen("names", "the names and listeners of some containers", remedy)
    for service in publications.services:
        if any(arrival.uplink and arrival.result == "unknown" for arrival in service.arrivals):
            summary = f"which address {_title(service)} sees on port {service.port.port}"
            yield Unseen("paths", summary, "send a real packet with meshnet trace")


def _listener(service: Service) -> MapListener:
    port = service.port
    address = service.system.bound_to(service.port.address)
    clients = (
        MapClient(arrival.sender, arrival.result, arrival.sees, _hop(arrival), arrival.uplink, open_to=arrival.open_to)
        for arrival in service.arrivals
    )
    return MapListener(port.family, port.transport, address, port.port, "", tuple(dict.fromkeys(clients)), service.name)


def _hop(arrival: Arrival) -> str:
    if arrival.sees is None:
        return ""
    if arrival.relay:
        return arrival.relay.program
    target = arrival.rule.target if arrival.rule else None
    return target.kind if isinstance(target, Translate) else "a proxy"


def _title(service: Service) -> str:
    return f"container {service.name}" if service.name else "a container"


def container_findings(publications: Publications, symptom: Symptom | None = None) -> Iterator[Finding]:
    """Yield one finding for each container and cause, with all the ports that it affects."""
    causes = group_by(
        (replace(finding, containers=(service.name,)), f"{service.port.port}/{service.port.transport}")
        for service in publications.services
        for arrival in service.arrivals
        if arrival.uplink and _is_in_question(arrival, symptom) and (finding := _judge(service, arrival))
    )
    # One rule or route is one finding, however many containers it affects.
    for group in group_by(((cause.family, cause.culprit or cause.summary), cause) for cause in causes).values():
        ports = list(dict.fromkeys(port for cause in group for port in causes[cause]))
        listed = ", ".join(ports[:MAX_PORTS_SHOWN])
        if len(ports) > MAX_PORTS_SHOWN:
            listed += ", …"
        first = min(group, key=lambda cause: cause.severity != "warning")
        others = dict.fromkeys(f"also, {cause.summary}" for cause in group if cause.summary != first.summary)
        details = (f"on port {listed}", *first.details, *list(others)[:MAX_PORTS_SHOWN])
        names = dict.fromkeys(name for cause in group if cause.severity == first.severity for name in cause.containers)
        yield replace(first, details=details, containers=tuple(filter(None, names)))


def _is_in_question(arrival: Arrival, symptom: Symptom | None) -> bool:
    if symptom is None:
        return True
    flow = arrival.flow
    server = (symptom.family, symptom.transport, symptom.destination, symptom.port)
    return (flow.family, flow.transport, flow.destination, flow.port) == server


def _judge(service: Service, arrival: Arrival) -> Finding | None:
    system = service.system
    family = arrival.flow.family
    link = arrival.uplink
    relay = arrival.relay
    if arrival.is_misrouted:
        return _misrouted(system, arrival)
    if arrival.is_refused and arrival.target:
        summary = f"{_title(service)} refuses clients, because it doesn't listen on IPv{arrival.target[0]}"
        return Finding("listener-family", family, summary, (), "", severity="warning")
    if arrival.sees is None or arrival.target is None:
        return None
    loss = f"{_title(service)} sees {arrival.sees} instead of"
    if relay and not relay.listens:
        cure = keep_address.HEADER_CURE if relay.sends_header else keep_address.RELAY_CURES.get(relay.program, "")
        name = shlex.quote(service.container.name) if service.container else "NAME"
        udp = " --udp --udp-headers first" if relay.transport == "udp" else ""
        fix = cure.format(container=name, port=arrival.target[2], udp=udp)
        details = ("it passes their addresses on in a PROXY header",) if relay.sends_header else ()
        is_told = relay.sends_header or relay.program in keep_address.REVERSE_PROXIES
        summary = f"{loss} the clients of {relay.program}, which opens its own connections"
        if relay.program == keep_address.UNWRAP_PROGRAM:
            summary = f"{loss} the clients of meshnet unwrap, because docker-proxy replaces their addresses again"
        return Finding("client-address", family, summary, details, fix, severity="note" if is_told else "warning")
    if relay:
        if family == 4:
            fix = ""
        elif relay.family == 6:
            fix = keep_address.DOCKER_IP6TABLES
        else:
            fix = keep_address.DOCKER_IPV6
        summary = f"{loss} its IPv{family} clients, because {relay.program} relays their connections"
        return Finding("client-address", family, summary, ("no DNAT rule takes them there",), fix, severity="warning")
    if arrival.rule is None:
        return None  # the checks of the proxy on this host cover it
    details = (TAILSCALE_SETTING,) if arrival.rule.chain == "ts-postrouting" else ()
    fix = keep_address.REPLY_INTERFACES.format(link=link)
    summary = f"{loss} its clients on {link}, because of a {_hop(arrival)} rule"
    return Finding("client-address", family, summary, details, fix, system.locate(arrival.rule), severity="warning")


def _misrouted(system: System, arrival: Arrival) -> Finding:
    """Return a warning if a real connection has failed, and otherwise a note."""
    flow, link = arrival.flow, arrival.uplink
    failed = (attempt for attempt in distant_attempts(system, link) if attempt.has_failed and attempt.port == flow.port)
    attempt = next(failed, None)
    detail = f"example client (made up): {system.format(flow.source)}"
    if attempt:
        detail = f"real connection from {system.format(attempt.source)}"
    fix = keep_address.REPLY_INTERFACES.format(link=link)
    summary = f"distant clients that come through {link} get no replies from containers: the route back avoids {link}"
    return Finding("lost-reply", flow.family, summary, (detail,), fix, severity="warning" if attempt else "note")
