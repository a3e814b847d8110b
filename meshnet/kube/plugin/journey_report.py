"""Show the journeys to a Service as a table, followed by each hop that changes the source or ends the way."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict
from typing import Any

from meshnet.core.model.errors import EXIT_FAILED, EXIT_NEGATIVE, EXIT_OK
from meshnet.core.model.layout import paragraph, table
from meshnet.kube.objects import text_at
from meshnet.kube.plugin.journey import Journey, JourneyStep, format_endpoint
from meshnet.kube.plugin.service import Entrance, Service


def to_json(service: Service, journeys: Sequence[Journey]) -> dict[str, Any]:
    return {
        "service": service.name,
        "paths": [asdict(journey) for journey in journeys],
        "front_proxies": [asdict(proxy) for proxy in service.front_proxies.found],
        "unseen": service.front_proxies.unseen,
        "notes": service.notes,
    }


def exit_code(journeys: Sequence[Journey]) -> int:
    results = {journey.result for journey in journeys}
    if "unknown" in results:
        return EXIT_FAILED
    return EXIT_OK if "works" in results else EXIT_NEGATIVE


def to_text(service: Service, journeys: Sequence[Journey], *, verbose: bool) -> str:
    remarks: dict[JourneyStep, int] = {}
    rows: dict[tuple[str, ...], list[Journey]] = {}
    for journey in journeys:
        hops = [hop for hop in journey.hops if hop.new_source]
        if journey.result != "works":
            hops.append(journey.hops[-1])
        elif journey.condition:
            hops.append(JourneyStep(journey.hops[-1].place, journey.condition, journey.source))
        numbers = [str(remarks.setdefault(_general(hop), len(remarks) + 1)) for hop in hops]
        rows.setdefault((*_describe(journey.entrance), _outcome(journey), ", ".join(numbers)), []).append(journey)
    cells = [(*key[:3], _endpoints(members), *key[3:]) for key, members in rows.items()]
    for proxy in service.front_proxies.found:
        hop = JourneyStep(f"{proxy.kind} {proxy.name}", "", "", "its own address", proxy.reason, fix=proxy.fix)
        cells.append(("outside", hop.place, "-", "-", "its controller", str(remarks.setdefault(hop, len(remarks) + 1))))
    lines = [
        paragraph(_title(service)),
        "",
        table(("CLIENT", "CONNECTS TO", "NODE", "REACHES", "APP SEES", "WHY"), cells),
    ]
    if any(journey.assumed for journey in journeys):
        lines.append(paragraph("inferred from the rules, because the proxy had no connection open", "* "))
    for hop, number in remarks.items():
        lines += ["", *_describe_remark(hop, f"{number}. ")]
    if verbose:
        for journey in journeys:
            client, destination, _ = _describe(journey.entrance)
            hop_rows = [(hop.place, hop.action, f"from {hop.new_source or hop.source}") for hop in journey.hops]
            lines += ["", paragraph(f"{client} > {destination}, {journey.share:.0%}:"), table((), hop_rows, "   ")]
    for gap in service.front_proxies.unseen:
        lines += ["", paragraph(gap, "unknown: ")]
    if not remarks and not service.front_proxies.unseen:
        lines += ["", "no hop changes the source address"]
    return "\n".join(lines)


def _title(service: Service) -> str:
    policy = text_at(service.manifest, "spec", "externalTrafficPolicy")
    kind = text_at(service.manifest, "spec", "type")
    return f"Service {service.name}: {kind}{f', externalTrafficPolicy: {policy}' if policy else ''}"


def _describe(entrance: Entrance) -> tuple[str, str, str]:
    transport = "/udp" if entrance.transport == "udp" else ""
    destination = f"{entrance.kind} {format_endpoint(entrance.address, entrance.port)}{transport}"
    return f"{entrance.client.name} ({entrance.client.address})", destination, entrance.node


def _outcome(journey: Journey) -> str:
    if journey.app_sees is None:
        return journey.result
    source = "client" if journey.app_sees == journey.entrance.client.address else journey.app_sees
    return f"{source}*" if journey.assumed else source


def _endpoints(journeys: Sequence[Journey]) -> str:
    names = list(dict.fromkeys(journey.endpoint.rpartition("/")[2] for journey in journeys if journey.endpoint))
    return f"{names[0]} and {len(names) - 1} more" if len(names) > 1 else "".join(names) or "-"


def _general(hop: JourneyStep) -> JourneyStep:
    """Return a hop without what differs between clients."""
    return JourneyStep(
        hop.place, "" if hop.new_source else hop.action, "", hop.new_source, hop.reason, hop.rule, hop.fix
    )


def _describe_remark(hop: JourneyStep, prefix: str) -> Iterator[str]:
    if not hop.new_source:
        yield paragraph(f"{hop.place}: {hop.action}", prefix)
        return
    yield paragraph(f"{hop.place} changes the source to {hop.new_source}: {hop.reason}", prefix)
    yield from (paragraph(line, " " * len(prefix)) for line in (hop.rule, f"fix: {hop.fix}") if line)
