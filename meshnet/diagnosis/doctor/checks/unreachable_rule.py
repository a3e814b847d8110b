"""Find rules that no packet can reach, and the earlier rules that shadow them."""

from __future__ import annotations

from functools import partial

from meshnet.core.model.names import NFT_RECORD_CHAIN, RECORD_CHAIN
from meshnet.core.model.rule_id import RuleId
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.verdicts import Continue
from meshnet.core.rules.ruleset import Rule
from meshnet.diagnosis.conversations.system import System
from meshnet.diagnosis.doctor.report import Finding, RuleLocation, locate_rule
from meshnet.diagnosis.subject import revise_rules
from meshnet.simulate.search.network_variants import with_matching_addresses
from meshnet.simulate.search.unreachable import find_unreachable_rules


def check_unreachable_rules(system: System) -> tuple[list[Finding], list[str]]:
    """Return a finding for each unreachable rule, and a note for each rule that could not be checked."""
    findings = []
    notes = []
    networks = [system.network]
    if not system.is_live:
        # The pod's real address is unknown, and could be any address that the rules mention. Try those too.
        networks.append(with_matching_addresses(system.rules, system.network))
    locate = partial(locate_rule, system.snapshot.loaded_rules, system.rules)
    for unreachable in find_unreachable_rules(revise_rules(system.rules, _disable_clash_rule), tuple(networks)):
        location, *earlier = (
            locate(position.table, position.chain, position.number)
            for position in (unreachable.position, *unreachable.shadowed_by)
        )
        rule_id = RuleId.from_comment(location.comment)
        # The seal is for what the search doesn't try, such as closed sockets and other programs' rules.
        if rule_id.is_clash or rule_id.is_seal or location.chain in (RECORD_CHAIN, NFT_RECORD_CHAIN):
            continue
        if reason := unreachable.undecided_reason:
            notes.append(
                f"IPv{location.family}: cannot tell whether {location} is reachable: {reason} ({location.rule})"
            )
        else:
            findings.append(_finding(location, tuple(earlier), unreachable.in_unused_chain))
    return findings, notes


def _disable_clash_rule(rule: Rule) -> Rule:
    """The rules against the port clash need two connections, which the search doesn't make."""
    return replace(rule, matches=(), target=Continue()) if rule.id.is_clash else rule


def _finding(location: RuleLocation, earlier: tuple[RuleLocation, ...], is_chain_unused: bool) -> Finding:
    """Build the finding for a rule that is in an unused chain, is shadowed by earlier rules, or never matches."""
    kind = "unreachable"
    summary = f"no packet matches {location}"
    evidence = "no packet that enters the chain meets all of the rule's conditions"
    if is_chain_unused:
        summary = f"chain {location.chain} in table {location.table} is never used"
        evidence = "the chain has rules, but no reachable rule jumps to it"
    elif earlier:
        kind = "shadowed"
        summary = f"no packet reaches {location}"
        others = "earlier rules" if len(earlier) > 1 else "an earlier rule"
        evidence = f"every matching packet is already handled by {others}"
    return Finding(kind, location.family, summary, (evidence,), "", location, earlier, severity="note")
