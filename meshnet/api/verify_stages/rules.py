"""The stage "rules": the kernel's rules and routes are the spec's."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from meshnet.api.known_specs import spec_of_rules
from meshnet.api.verify_stages.target import CannotRun, Target
from meshnet.core.model.errors import MeshnetError, StoreError
from meshnet.core.model.rule_id import find_rule_ids
from meshnet.core.model.spec_origin import SpecOrigin
from meshnet.diagnosis.observe.agreement.judge import judge
from meshnet.host import store
from meshnet.host.losses import Losses, find_losses, is_written_by_istio
from meshnet.probe.results import Verification, noting

DRIFTED = "the namespace does not match the spec; run `meshnet diff` for details"
NO_CLASH_RULES = "the rules against the port clash are missing, so some clients behind a NAT hang; run `meshnet apply`"
NO_SEAL = "the rules have no kill switch, like those of 0.3.0, so packets can leak; run `meshnet apply`"


def check_rules(target: Target) -> Verification:
    """Return the rules and routes that the kernel has lost, and a packet that a pod treats unlike its spec."""
    if target.drift is None:
        raise CannotRun("the rules can't be read")
    if not target.drift:
        return Verification()
    is_istios = is_written_by_istio(target.session.installed_plan())
    if is_istios and (mismatch := _istios_mismatch(target)):
        return Verification(mismatch=mismatch)
    if is_istios or target.has_foreign_rules:
        reason = f"{'Istio' if is_istios else 'another program'} wrote these rules"
        raise CannotRun(reason, noting(f"{reason}, so only the probes judge them"))
    if target.pod_spec is None:
        return _report(target, _find_losses(target), DRIFTED)
    judgement = judge(target.session, target.pod_spec, names_packet=True)
    losses = judgement.losses if target.session.recorded else _find_losses(target)
    if losses or judgement.mismatch:
        return replace(_report(target, losses, DRIFTED), mismatch=judgement.mismatch)
    if judgement.follows:
        return _report(target, losses)
    raise CannotRun(judgement.reason, _report(target, losses, DRIFTED, judgement.reason))


def _report(target: Target, losses: Losses, *notices: str) -> Verification:
    return Verification(
        rules_missing=tuple(rule_id for rule_id in losses.rule_ids if target.serves_spec(rule_id)),
        routes_missing=losses.routes,
        notices=(*notices, *_absent_groups(target, target.drift or ())),
    )


def _istios_mismatch(target: Target) -> str:
    """Return a packet that Istio's rules treat unlike the caller's spec, unless they fit no spec exactly."""
    if target.pod_spec is None or target.origin is SpecOrigin.RULES:
        return ""
    mismatch = judge(target.session, target.pod_spec).mismatch
    if not mismatch:
        return ""
    try:
        recovered = spec_of_rules(target.session)
    except MeshnetError:
        return ""
    # Other versions of Istio have known differences from every spec.
    return mismatch if recovered and judge(target.session, recovered).follows else ""


def _find_losses(target: Target) -> Losses:
    try:
        stored = store.read_store(target.namespace)
    except StoreError:  # already reported
        return Losses()
    return find_losses(target.session, target.specs, stored)


def _absent_groups(target: Target, drift: tuple[str, ...]) -> Iterator[str]:
    """Name the groups of rules that an earlier release didn't write, or that this kernel can't load."""
    drifted_ids = find_rule_ids("\n".join(drift))
    if not target.has_clash_rules and any(rule_id.is_clash for rule_id in drifted_ids):
        yield NO_CLASH_RULES
    has_seal = any(rule_id.is_seal for rule_id in target.installed_ids)
    if target.installed_ids and not has_seal and any(rule_id.is_seal for rule_id in drifted_ids):
        yield NO_SEAL
