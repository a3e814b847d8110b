"""Find the flows that another mesh's rules always treat differently from the spec. They are no fault of this pod."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from meshnet.api.verify_stages.target import Target
from meshnet.core.model.flow import Disposition, Flow
from meshnet.core.model.names import matches_interface
from meshnet.core.model.spec import Spec
from meshnet.diagnosis.subject import rules_from_spec
from meshnet.probe.legs.leg import Leg, LegKind
from meshnet.probe.outcome_kind import OutcomeKind
from meshnet.probe.proof import differences_by_design
from meshnet.probe.results import ProbeResult, Verification, merge, noting

HEADINGS = {
    "istio": "known differences of Istio's rules (docs/background/profiles.md)",
    "meshnet": "the spec only approximates these rules (docs/reference/dialects.md)",
}
VITAL_LEGS = (LegKind.PROXY_TO_APPLICATION, LegKind.PROXY_TO_SERVER)
"""If one of these is intercepted, the proxy loops, whether by design or not."""


def excuse_probes(target: Target, result: Verification, *, needed_replies: bool) -> Verification:
    """Turn the failures that the mesh's rules always have into a note. The legs tell whether requests suffer."""
    spec = target.subject.interception
    if result.ok or spec is None:
        return result
    predictions = {probe.flow: probe.predicted for probe in result.probes}
    different = _different_flows(target, predictions, with_replies=needed_replies)
    failures = [probe for probe in result.probes if not probe.ok and probe.flow in different]
    known = [probe for probe in failures if not _strands_guest(target, probe)]
    if not known:
        return result
    cases = dict.fromkeys(f"{probe.name} ({probe.observed} instead of {probe.predicted})" for probe in known)
    others = replace(result, probes=tuple(probe for probe in result.probes if probe not in known))
    return merge(others, noting(f"{HEADINGS[spec.profile]}: {'; '.join(cases)}"))


def select_legs(target: Target, legs: Sequence[Leg]) -> list[Leg]:
    """Return the legs on which the rules are meant to follow the spec, and those that every request needs."""
    predictions = {leg.flow: leg.predicted.disposition for leg in legs}
    different = _different_flows(target, predictions, with_replies=False)
    return [leg for leg in legs if leg.kind in VITAL_LEGS or leg.flow not in different]


def _different_flows(target: Target, predictions: Mapping[Flow, Disposition], *, with_replies: bool) -> set[Flow]:
    spec = target.subject.interception
    if spec and spec.profile == "istio":
        compiled = rules_from_spec(spec, facts=target.facts).rules
        routing = target.session.compile(target.specs).routing
        proxies = target.subject.proxy_listeners()
        return set(differences_by_design(predictions, compiled, routing, proxies, with_replies=with_replies))
    if spec and target.has_foreign_rules:
        return {flow for flow, predicted in predictions.items() if _is_lost_in_translation(spec, flow, predicted)}
    return set()


def _is_lost_in_translation(spec: Spec, flow: Flow, predicted: Disposition) -> bool:
    """Return whether a spec can only approximate what the rules of Kuma or Linkerd do with a flow."""
    if predicted == "dns-proxy":
        return flow.transport == "tcp"
    if predicted != "direct":
        return False
    # Their exclusions cover neither guests, nor the proxy's calls to its own pod.
    if flow.direction == "in":
        return matches_interface(spec.interfaces.all_guests, flow.interface)
    is_from_proxy = flow.uid in spec.sidecar.uids or flow.gid in spec.sidecar.gids
    return is_from_proxy and spec.inbound.own_pod and flow.source == flow.destination


def _strands_guest(target: Target, probe: ProbeResult) -> bool:
    """Return whether a real guest's outbound connections go to the inbound listener."""
    has_interface = target.network.link(probe.flow.interface) is not None
    return probe.flow.forwarded and has_interface and probe.kind is OutcomeKind.INBOUND_PROXY
