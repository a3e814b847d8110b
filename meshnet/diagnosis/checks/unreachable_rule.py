"""Find rules that no packet can reach, and the earlier rules that shadow them."""

from __future__ import annotations

from meshnet.diagnosis.context import CheckContext
from meshnet.diagnosis.finding import Finding, RuleLocation
from meshnet.model.names import is_clash_rule
from meshnet.model.value import replace
from meshnet.rules.extensions.verdicts import Continue
from meshnet.rules.ruleset import Chain, RuleSet
from meshnet.simulate.hosts import with_matching_addresses
from meshnet.simulate.reach import UnreachableRule, find_unreachable_rules


def check_unreachable_rules(context: CheckContext) -> tuple[list[Finding], list[str]]:
    """Return a finding for each unreachable rule, and a note for each rule that could not be checked."""
    findings, notes = [], []
    network = context.network
    networks = [network]
    if context.has_made_up_addresses:
        # The pod's real address is unknown, and could be any address that the rules mention. Try those too.
        networks.append(with_matching_addresses(context.rules, network))
    rules, skipped = _disable_clash_rules(context.rules)
    for unreachable in find_unreachable_rules(rules, tuple(networks)):
        if (unreachable.position.table, unreachable.position.chain, unreachable.position.number) in skipped:
            continue
        location = context.locate_rule(
            unreachable.position.table, unreachable.position.chain, unreachable.position.number
        )
        if unreachable.undecided_reason:
            reason = unreachable.undecided_reason
            notes.append(
                f"IPv{location.family}: cannot tell whether {location} is reachable: {reason} ({location.rule})"
            )
        else:
            findings.append(_unreachable_finding(context, unreachable, location))
    return findings, notes


def _disable_clash_rules(rules: RuleSet) -> tuple[RuleSet, set[tuple[str, str, int]]]:
    """Return the rules with no-ops for those against the port clash, and their positions. They need two connections."""
    skipped = {
        (table.name, chain.name, number)
        for table in rules.tables
        for chain in table.chains
        for number, rule in enumerate(chain.rules, 1)
        if is_clash_rule(rule.comment)
    }

    def disable(chain: Chain) -> Chain:
        kept = (
            replace(one, matches=(), target=Continue()) if is_clash_rule(one.comment) else one for one in chain.rules
        )
        return replace(chain, rules=tuple(kept))

    tables = (replace(table, chains=tuple(map(disable, table.chains))) for table in rules.tables)
    return replace(rules, tables=tuple(tables)) if skipped else rules, skipped


def _unreachable_finding(context: CheckContext, unreachable: UnreachableRule, location: RuleLocation) -> Finding:
    """Build the finding for a rule that is in an unused chain, never matches, or is shadowed by earlier rules."""
    family = context.rules.family
    jump = context.choose_syntax("-j", "jump")
    if unreachable.in_unused_chain:
        return Finding(
            kind="unreachable",
            family=family,
            summary=f"chain {location.chain} in table {location.table} is never used",
            details=("the chain has rules, but no reachable rule jumps to it",),
            fix=f"delete the chain, or add the missing rule with {jump} {location.chain}",
            culprit=location,
            severity="note",
        )
    if not unreachable.shadowed_by:
        return Finding(
            kind="unreachable",
            family=family,
            summary=f"no packet matches {location}",
            details=("no packet that enters the chain meets all of the rule's conditions",),
            fix="delete the rule, or loosen its conditions",
            culprit=location,
            severity="note",
        )
    shadowing_rules = tuple(
        context.locate_rule(rule.table, rule.chain, rule.number) for rule in unreachable.shadowed_by
    )
    several = len(shadowing_rules) > 1
    return Finding(
        kind="shadowed",
        family=family,
        summary=f"no packet reaches {location}",
        details=(f"every matching packet is already handled by {'earlier rules' if several else 'an earlier rule'}",),
        fix="optionally, delete the rule; it has no effect",
        culprit=location,
        shadowed_by=shadowing_rules,
        severity="note",
    )
