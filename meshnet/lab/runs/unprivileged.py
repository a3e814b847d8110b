"""Run a scenario without root: with the single uid of a user namespace, or else in the simulator."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from meshnet.core.model.spec import Marks, Outbound, Sidecar, Spec
from meshnet.core.model.value import replace
from meshnet.lab.runs.predict import predict_outcomes, trace_first_packet
from meshnet.lab.runs.record import empty_record, measure
from meshnet.lab.scenario import Run, Scenario, Step, Variant, changing_steps

MARKED_SIDECAR = Sidecar(uids=(), gids=(), mark=0x700)
"""Identifies the proxy if it has to share its uid with the application."""

OWNER_MATCH = re.compile(r"--[ug]id-owner|\bsk[ug]id\b|\buidrange\b")
OWNER_FIELDS = ("users", "groups", "exclude_users", "exclude_groups")
CONNECTION_FAILURES = ("reset", "refused", "timeout", "unreachable")
"""The simulator doesn't tell these apart."""
LISTENERS = {"inbound-proxy": ("inbound", "both"), "outbound-proxy": ("outbound", "both")}


@dataclass(frozen=True, slots=True)
class Method:
    """How a scenario runs on this machine. If real traffic needs something that is ``missing``, it is predicted."""

    has_single_uid: bool = False
    missing: tuple[str, ...] = ()
    skip_reason: str = ""

    def perform(self, run: Run, pcap_directory: Path | None) -> dict[str, Any]:
        """Measure or predict a run, and return its record."""
        if self.missing:
            return _predict(run) | {"missing": self.missing}
        if self.has_single_uid:
            run = replace(run, variant=with_single_uid(run.variant))
        return measure(run, pcap_directory)


def fits_single_uid(variant: Variant) -> bool:
    """Return whether a variant means the same if all of its programs run as one user."""
    sidecar = variant.sidecar
    ids = (sidecar.uid, sidecar.gid, *(step.uid for step in variant.steps))
    if variant.application.uid is None and sidecar.uid is None:  # it is written for one user
        return True
    if variant.cgroups or any(number is not None for number in ids):
        return False
    has_plain_proxy = sidecar.kind in ("envoy", "embedded", "none") and not sidecar.front_port
    if not has_plain_proxy or variant.balancer != "none" or variant.application.kind != "echo":
        return False
    if sidecar.kind == "envoy" and variant.sends_datagrams:  # Envoy can't mark its UDP sockets
        return False
    if variant.rules:
        return not OWNER_MATCH.search(variant.rules.text)
    spec = variant.spec
    if not isinstance(spec, Spec):
        return spec is None and sidecar.kind == "none"
    selects_owners = any(getattr(spec.outbound, name) != getattr(Outbound(), name) for name in OWNER_FIELDS)
    is_proxy_user = variant.application.uid in (*spec.sidecar.uids, *spec.sidecar.gids)
    return spec.profile != "istio" and _proxy_mark(spec) is not None and not (selects_owners or is_proxy_user)


def _proxy_mark(spec: Spec) -> int | None:
    """Return a mark that can identify the spec's proxy, or None if the mask has no room for one."""
    if spec.sidecar.mark is not None:
        return spec.sidecar.mark
    if spec.marks == Marks():
        return MARKED_SIDECAR.mark
    return next(spec.marks.spare_numbers(), None)


def with_single_uid(variant: Variant) -> Variant:
    """Return the variant with all programs running as the current user."""
    variant = replace(variant, application=replace(variant.application, uid=None))
    if variant.rules:
        return replace(variant, rules=replace(variant.rules, proxy_id=None))
    if isinstance(variant.spec, Spec):
        sidecar = replace(MARKED_SIDECAR, mark=_proxy_mark(variant.spec))
        return replace(variant, spec=replace(variant.spec, sidecar=sidecar))
    return variant


def can_predict(scenario: Scenario) -> bool:
    """Return whether the simulator has an answer for each variant, and for each step in which the variants differ."""
    key_steps = changing_steps(scenario)
    for variant in scenario.variants:
        run = Run(scenario, variant, variant.families[0], variant.backends[0])
        predicted = predict_outcomes(run).keys()
        if not predicted or key_steps & (run.expected.keys() - predicted):
            return False
    return bool(scenario.variants)


def _predict(run: Run) -> dict[str, Any]:
    record = empty_record(run)
    predicted = record["predicted"]
    unexpected = []
    for step in run.variant.steps:
        if step.name not in predicted:
            continue
        expected, _, _ = run.expected[step.name].partition(", ")
        outcome = predicted[step.name]
        both_fail = outcome in CONNECTION_FAILURES and expected in CONNECTION_FAILURES
        listeners = _possible_listeners(run, step)
        if step.through and step.through not in listeners:
            predicted[step.name] = f"{outcome}, {listeners[0]}"
            unexpected.append(step.name)
        elif outcome != expected and not both_fail:
            unexpected.append(step.name)
    return record | {"mode": "predicted", "ok": not unexpected, "unexpected": unexpected}


def _possible_listeners(run: Run, step: Step) -> tuple[str, ...]:
    """Return the values of ``through`` that agree with the path of a step's first packet."""
    if step.port == run.variant.sidecar.front_port:
        return ("inbound",)
    trace = trace_first_packet(run, step)
    return LISTENERS.get(trace.disposition if trace else "", ("direct",))
