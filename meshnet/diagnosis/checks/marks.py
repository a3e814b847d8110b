"""Check that the proxy, netfilter and policy routing agree on packet marks, and don't clash with other tools."""

from __future__ import annotations

from collections.abc import Iterator

from meshnet.diagnosis.finding import Finding
from meshnet.diagnosis.mesh import detect_mesh
from meshnet.diagnosis.observed import ObservedPod
from meshnet.model.cidr import Family
from meshnet.model.value import replace
from meshnet.rules.extensions.connmark import HasConnectionMark, restores_mark
from meshnet.rules.extensions.mark import HasMark, SetMark
from meshnet.rules.extensions.tproxy import Tproxy

FOREIGN_MARKS = {
    "ts-": ("Tailscale", 0xFF0000),
    "KUBE-": ("kube-proxy", 0xC000),
    "cali-": ("Calico", 0xFFFF0000),
    "CILIUM_": ("Cilium", 0xF00),
}
"""Maps a chain name prefix to the tool that owns such chains and the mark bits that it uses by default."""


def check_marks(pod: ObservedPod) -> Iterator[Finding]:
    """Yield findings for mismatched or colliding marks, and for duplicate policy rules."""
    for family in pod.families:
        yield from _check_policy_rules(pod, family)
        yield from _check_envoy_mark(pod, family)
        yield from _check_collisions(pod, family)
    yield from _check_duplicate_rules(pod)


def _check_policy_rules(pod: ObservedPod, family: Family) -> Iterator[Finding]:
    """Yield a finding for each mark that is restored on replies but not matched by any policy rule."""
    restore_conditions = [
        match for rule in pod.loaded_rules.ruleset(family).rules() if restores_mark(rule) for match in rule.matches
    ]
    connmark_matches = [
        match for match in restore_conditions if isinstance(match, HasConnectionMark) and not match.negated
    ]
    policy_rules = [
        policy_rule for policy_rule in pod.network.policy_rules if policy_rule.family == family and policy_rule.mark
    ]
    mesh = detect_mesh(pod)
    reapply_hint = (
        "run `meshnet apply` again, or run these commands: " if mesh is not None and mesh.name == "meshnet" else ""
    )
    restored_marks = dict.fromkeys((mark, match.mask) for match in connmark_matches for mark in match.numbers)
    for mark, mask in restored_marks:
        if not any(policy_rule.mark and policy_rule.mark.matches(mark) for policy_rule in policy_rules):
            ip_command = f"ip -{family}"
            yield Finding(
                kind="no-policy-rule",
                family=family,
                summary=f"replies get mark {mark:#x}, but no policy rule routes them back to the proxy",
                details=(
                    f"the output of '{ip_command} rule' has no fwmark {mark:#x}",
                    "inbound connections time out because replies bypass the proxy and leave via eth0",
                ),
                fix=f"{reapply_hint}{ip_command} rule add fwmark {mark:#x}/{mask:#x} lookup 133; "
                f"{ip_command} route replace local {'0.0.0.0/0' if family == 4 else '::/0'} dev lo table 133",
            )


def _check_envoy_mark(pod: ObservedPod, family: Family) -> Iterator[Finding]:
    """Yield a finding if no rule matches the mark that Envoy sets on its connections to the application."""
    matches = [match for rule in pod.loaded_rules.ruleset(family).rules() for match in rule.matches]
    mark_matches = [match for match in matches if isinstance(match, HasMark | HasConnectionMark) and not match.negated]
    for mark in {listener.mark for listener in pod.envoy_listeners if listener.original_source}:
        if mark_matches and not any(mark & match.mask in match.numbers for match in mark_matches):
            expected_marks = list(dict.fromkeys(number for match in mark_matches for number in match.numbers))
            yield Finding(
                kind="envoy-mark",
                family=family,
                summary=f"Envoy sets mark {mark:#x} on connections to the application, "
                f"but the rules match {' or '.join(map(hex, expected_marks))}",
                details=("the application's replies are not routed back to Envoy", "inbound connections time out"),
                fix=f"set 'mark: {expected_marks[0]}' in the envoy.filters.listener.original_src filter",
            )


def _check_collisions(pod: ObservedPod, family: Family) -> Iterator[Finding]:
    """Yield a finding if the mesh overwrites mark bits that another tool, such as Calico, uses in this namespace."""
    chains = [chain for table in pod.loaded_rules.ruleset(family).tables for chain in table.chains]
    foreign_prefixes = {prefix for prefix in FOREIGN_MARKS if any(chain.name.startswith(prefix) for chain in chains)}
    mesh_targets = [
        rule.target for chain in chains if not chain.name.startswith(tuple(FOREIGN_MARKS)) for rule in chain.rules
    ]
    written_masks = [target.mask for target in mesh_targets if isinstance(target, SetMark | Tproxy) and target.mask]
    for prefix in sorted(foreign_prefixes):
        tool, tool_bits = FOREIGN_MARKS[prefix]
        if mask := next((mask for mask in written_masks if mask & tool_bits), 0):
            yield Finding(
                kind="mark-collision",
                family=family,
                summary=f"the rules overwrite {tool}'s packet marks",
                details=(
                    f"the rules set marks with mask {mask:#x}, which overlaps {tool}'s mask {tool_bits:#x}",
                    f"packets that {tool} has already marked lose that mark",
                ),
                fix=f"use a mask that does not overlap, such as {0xFFF & ~tool_bits:#x} (marks.mask in a meshnet spec)",
                severity="warning",
            )


def _check_duplicate_rules(pod: ObservedPod) -> Iterator[Finding]:
    """Yield a note for each fwmark policy rule that exists more than once, ignoring priorities."""
    policy_rules = [
        replace(rule, priority=0, protocol=0, message=b"") for rule in pod.network.policy_rules if rule.mark
    ]
    for rule in dict.fromkeys(policy_rules):
        if (count := policy_rules.count(rule)) > 1 and rule.mark:
            command = f"ip{' -6' if rule.family == 6 else ''} rule del fwmark {rule.mark} lookup {rule.table}"
            yield Finding(
                kind="duplicate-rule",
                family=rule.family,
                summary=f"the policy rule for mark {rule.mark} exists {count} times",
                details=("one is enough, but some init containers add another copy every time they run",),
                fix=f"run this {'once' if count == 2 else f'{count - 1} times'}: {command}",
                severity="note",
            )
