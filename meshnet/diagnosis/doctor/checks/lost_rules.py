"""Report the rules of a stored spec that are gone."""

from dataclasses import replace

from meshnet.core.model.rule_id import RuleId
from meshnet.diagnosis.doctor.report import Finding

SOCKET_KINDS = ("no-proxy", "no-listener", "not-transparent", "listener-address", "listener-family", "no-net-admin")
"""The kinds of findings that say nothing about the rules."""


def is_deciding(rule_id: RuleId) -> bool:
    """Return whether traffic passes without this rule as if it were meant to. Other losses show in the simulation."""
    if rule_id.is_seal:
        # These two are for one family, and their loss lets nothing out.
        return not rule_id.step.startswith(("discovery", "broadcast"))
    return rule_id.is_entry or rule_id.is_host_rule or rule_id.has_pass("reject", "select", "otherwise")


def with_lost_rules(findings: list[Finding], lost: tuple[str, ...]) -> list[Finding]:
    """Add the finding. It is only a note beside a pod's own error, which names the damage better."""
    ids = sorted(map(RuleId, lost), key=is_deciding, reverse=True)
    details = (f"missing: {', '.join(ids[:4])}", "`meshnet status` shows all differences")
    fix = "apply one of the specs again; `meshnet watch` does that after every firewall reload"
    loss = Finding("lost-rules", None, "rules of an applied spec are gone", details, fix)
    is_explained = any(finding.severity == "error" and finding.kind not in SOCKET_KINDS for finding in findings)
    if is_explained and not any(rule_id.is_host_rule for rule_id in ids):
        return [*findings, replace(loss, severity="note")]
    if not any(map(is_deciding, ids)):
        return [*findings, replace(loss, severity="warning")]
    return [loss, *(finding for finding in findings if not finding.commands)]  # those would only patch up what is left
