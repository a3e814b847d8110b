"""Generate the probes for the seal and for ``dropInvalid``: TCP segments that belong to no connection."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from meshnet.core.model.flow import Flow, Prediction
from meshnet.core.model.value import replace
from meshnet.probe.cases.flows import Probe
from meshnet.probe.results import SkippedCheck
from meshnet.probe.traffic.network import ProbeTestbed

INVALID_SEGMENTS = {"FIN": "FA", "RST": "R"}
"""Conntrack makes no entry for these. The values are their flags."""

MID_STREAM_SEGMENT = {"ACK": "A"}
"""Conntrack takes this for a connection that it has lost. A ``Host`` seals it, and only the last hook stops it."""


def stray_probes(
    probes: Iterable[Probe], predict: Callable[[Flow], Prediction], host_name: str = ""
) -> tuple[Probe, ...]:
    """Return segments like the first TCP probe of each family, direction and outcome that is bound for another host.

    There are none for a family and direction in which the seal would stop nothing. ``host_name`` is that of the
    ``Host`` spec that is verified, if it is one.
    """
    probes = tuple(probes)
    examples: dict[object, tuple[Probe, Flow, Prediction]] = {}
    for probe in filter(_is_for_another_host, probes):
        flow = replace(probe.flow, state="INVALID")
        predicted = predict(flow)
        is_direct = predicted.disposition == probe.predicted.disposition == "direct"
        is_stopped = predicted.disposition == "dropped" and predicted.reason == probe.predicted.reason
        if is_direct or (is_stopped and probe.predicted.disposition != "dropped"):
            examples.setdefault((flow.family, flow.direction, probe.predicted.disposition), (probe, flow, predicted))
    sealed = set()
    for _, flow, predicted in examples.values():
        if predicted.disposition == "dropped":
            sealed.add((flow.family, flow.direction))
    strays = list(_invalid_arrivals(probes, predict))
    for probe, flow, predicted in examples.values():
        if (flow.family, flow.direction) in sealed:
            strays += _segments(probe, flow, predicted, host_name)
    return tuple(strays)


def _invalid_arrivals(probes: Iterable[Probe], predict: Callable[[Flow], Prediction]) -> tuple[Probe, ...]:
    """Return a segment for the pod itself in each family, if ``dropInvalid`` should stop it."""
    strays: dict[int, Probe] = {}
    for probe in probes:
        flow = replace(probe.flow, state="INVALID")
        is_intercepted = (flow.direction, flow.transport, probe.predicted.disposition) == ("in", "tcp", "inbound-proxy")
        if is_intercepted and (predicted := predict(flow)).reason == "dropInvalid":
            stray = Probe("inbound: stray FIN", flow, predicted, probe.link_index, stray=INVALID_SEGMENTS["FIN"])
            strays.setdefault(flow.family, stray)
    return tuple(strays.values())


def skipped_strays(testbed: ProbeTestbed, strays: Iterable[Probe]) -> list[SkippedCheck]:
    """Return an entry for the stray segments that can't be sent, if there are any."""
    if all(testbed.routes_stray(stray) for stray in strays):
        return []
    reason = "stray segments of local clients need the temporary interface; omit --peer"
    return [SkippedCheck("the seal", reason)]


def _is_for_another_host(probe: Probe) -> bool:
    flow = probe.flow
    if flow.transport != "tcp":
        return False
    if flow.direction == "in":
        return flow.forwarded
    return flow.interface != "lo"


def _segments(probe: Probe, flow: Flow, predicted: Prediction, host_name: str) -> Iterator[Probe]:
    segments = {"FIN": INVALID_SEGMENTS["FIN"]} if predicted.disposition == "direct" else INVALID_SEGMENTS
    is_of_host = bool(host_name) and predicted.spec == host_name
    if is_of_host and predicted.disposition == "dropped":
        segments = segments | MID_STREAM_SEGMENT
    sender = "forwarded" if flow.direction == "in" else "local"
    for name, flags in segments.items():
        yield Probe(f"seal: stray {sender} {name}, {predicted.reason}", flow, predicted, probe.link_index, stray=flags)
