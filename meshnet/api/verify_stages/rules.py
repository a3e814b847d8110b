"""The stage "rules": the kernel's rules and routes are the spec's."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from meshnet.api.known_specs import spec_of_rules
from meshnet.api.verify_stages.target import CannotRun, Target
from meshnet.core.model import value
from meshnet.core.model.errors import MeshnetError, StoreError
from meshnet.core.model.rule_id import find_rule_ids
from meshnet.core.model.spec_origin import SpecOrigin
from meshnet.core.model.text import MAX_DISPLAY_LENGTH, printable
from meshnet.diagnosis.conversations.capture_rules import describe_hop
from meshnet.diagnosis.observe.agreement.judge import judge
from meshnet.diagnosis.packet import Packet
from meshnet.diagnosis.pod import PodSettings, simulated_network
from meshnet.diagnosis.subject import rules_from_spec
from meshnet.host import store
from meshnet.host.losses import Losses, find_losses, is_written_by_istio
from meshnet.probe.results import Verification, noting
from meshnet.simulate.search.bypass import find_bypass, has_diverting_rule

DRIFTED = "the namespace does not match the spec; run `meshnet diff` for details"
NO_CLASH_RULES = "the rules against the port clash are missing, so some clients behind a NAT hang; run `meshnet apply`"
NO_SEAL = "the rules have no kill switch, like those of 0.3.0, so packets can leak; run `meshnet apply`"


def check_rules(target: Target) -> Verification:
    """Return the rules and routes that the kernel has lost, and a packet that a pod treats unlike its spec."""
    result = _check_own_rules(target)
    return replace(result, mismatch=result.mismatch or _foreign_bypass(target))


def _foreign_bypass(target: Target) -> str:
    """Describe a connection that another program's rule takes past a pod's proxy, or return ""."""
    spec = target.pod_spec
    if spec is None or not spec.is_only_a_sidecar:
        return ""
    try:
        loaded, active = target.observed
    except MeshnetError:  # the probes report that
        return ""
    rule_sets = [rules for rules in loaded.rules if rules.family in target.scene.families_in_use]
    if active.order_warnings or not any(map(has_diverting_rule, rule_sets)):
        return ""
    network = simulated_network(rules_from_spec(spec, facts=target.facts), Packet(), PodSettings())
    network = value.replace(network, sets=target.network.sets)
    for rules in rule_sets:
        if bypass := find_bypass(rules, network):
            rule = printable(describe_hop(bypass.hop), MAX_DISPLAY_LENGTH)
            return f"this packet bypasses the proxy: {bypass.flow}; remove or narrow another program's rule: {rule}"
    return ""


def _check_own_rules(target: Target) -> Verification:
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
