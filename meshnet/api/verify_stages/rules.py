"""The stage "rules": the kernel's rules and routes are the spec's."""

from __future__ import annotations

from collections.abc import Iterator

from meshnet.api.verify_stages.target import CannotRun, Target
from meshnet.core.model.rule_id import find_rule_ids
from meshnet.judge.answer import Judgement, Losses, Writer
from meshnet.judge.lost_rules import find_host_losses
from meshnet.probe.results import Verification, noting

DRIFTED = "the namespace does not match the spec; run `meshnet diff` for details"
NO_CLASH_RULES = "the rules against the port clash are missing, so some clients behind a NAT hang; run `meshnet apply`"
NO_SEAL = "the rules have no kill switch, like those of 0.3.0, so packets can leak; run `meshnet apply`"


def check_rules(target: Target) -> Verification:
    """Return the rules and routes that the kernel has lost, or a packet that a pod treats unlike its spec."""
    if target.drift is None:
        raise CannotRun("the rules can't be read")
    if target.judgement is not None:
        return _report_pod(target, target.judgement)
    if not target.drift:
        return Verification()
    losses = find_host_losses(target.session, target.specs)
    if losses is None or target.has_foreign_rules:
        raise _left_to_probes("Istio" if losses is None else "another program")
    return _report(target, losses, *(() if losses else (DRIFTED,)))


def _report_pod(target: Target, judgement: Judgement) -> Verification:
    if judgement.error:
        raise CannotRun(judgement.reason, noting(judgement.reason))
    if judgement.writer is Writer.OTHER and target.has_foreign_rules:  # a spec only approximates such rules
        raise _left_to_probes("another program")
    if judgement.mismatch:
        return Verification(mismatch=judgement.reason)
    return _report(target, judgement.losses)


def _left_to_probes(writer: str) -> CannotRun:
    reason = f"{writer} wrote these rules"
    return CannotRun(reason, noting(f"{reason}, so only the probes judge them"))


def _report(target: Target, losses: Losses, *notices: str) -> Verification:
    return Verification(
        rules_missing=tuple(rule_id for rule_id in losses.rule_ids if target.serves_spec(rule_id)),
        routes_missing=losses.routes,
        notices=(*notices, *_absent_groups(target)),
    )


def _absent_groups(target: Target) -> Iterator[str]:
    """Name the groups of rules that an earlier release didn't write, or that this kernel can't load."""
    drifted_ids = find_rule_ids("\n".join(target.drift or ()))
    if not target.has_clash_rules and any(rule_id.is_clash for rule_id in drifted_ids):
        yield NO_CLASH_RULES
    has_seal = any(rule_id.is_seal for rule_id in target.installed_ids)
    if target.installed_ids and not has_seal and any(rule_id.is_seal for rule_id in drifted_ids):
        yield NO_SEAL
