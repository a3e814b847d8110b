"""Rules that no packet can reach, and the rules ahead of them that take everything."""

from __future__ import annotations

from meshnet.diagnosis.finding import Finding
from meshnet.simulate.hosts import with_matching_addresses
from meshnet.simulate.reach import find_unreachable_rules

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.diagnosis.finding import RulePlace
    from meshnet.diagnosis.patient import Patient
    from meshnet.simulate.reach import UnreachableRule


def unreachable_rules(patient: Patient) -> tuple[list[Finding], list[str]]:
    """Findings, and a note for each rule that packets can't be shown for and that isn't judged."""
    findings, notes = [], []
    _, host = patient.hosts[0]
    hosts = (host, with_matching_addresses(patient.rules, host)) if patient.assumed else (host,)
    for item in find_unreachable_rules(patient.rules, hosts):
        at = patient.place(item.position.table, item.position.chain, item.position.number)
        if item.undecided_reason:
            notes.append(f"IPv{at.family}: whether {at} is reached can't be told: {item.undecided_reason} ({at.rule})")
        else:
            findings.append(_finding(patient, item, at))
    return findings, notes


def _finding(patient: Patient, item: UnreachableRule, at: RulePlace) -> Finding:
    family = patient.rules.family
    jump = patient.in_words("-j", "jump")
    if item.in_unused_chain:
        return Finding(
            "unreachable",
            family,
            f"nothing leads to chain {at.chain} of {at.table}",
            ("the chain has rules, and no rule that is reached jumps there",),
            f"delete the chain, or put a rule with {jump} {at.chain} where it belongs",
            at,
            severity="note",
        )
    if not item.shadowed_by:
        return Finding(
            "unreachable",
            family,
            f"no packet fits {at}",
            ("nothing that comes to its chain has all that it asks for",),
            "delete it, or ask for less",
            at,
            severity="note",
        )
    takers = tuple(patient.place(taker.table, taker.chain, taker.number) for taker in item.shadowed_by)
    several = len(takers) > 1
    return Finding(
        "shadowed",
        family,
        f"no packet reaches {at}",
        (f"{'rules' if several else 'a rule'} ahead of it take{'' if several else 's'} all its packets",),
        "none is needed; without the rule nothing changes",
        at,
        takers,
        severity="note",
    )
