"""Decide whether a client may get a real address of a name, with ``names: {addresses: real}``.

The kernel then sees only the address, and must still treat the connection as each spec treats the name::

    - {to: {domains: [mail.test], ports: [25]}, action: reject}
    - {to: {domains: ["*.test"]}, action: direct}
    - {to: {cidrs: [192.0.2.0/24]}, action: direct}
    - {to: {cidrs: [10.0.0.0/8]}, action: reject}
    - {action: reject}

KERNEL  www.test at 192.0.2.1. The kernel lets that address pass anyway.
ADMIT   www.test at 203.0.113.1. The address goes into the sets of the second rule.
REJECT  www.test at 10.0.0.1. A name never opens an address that a rule lists and rejects.
RELAY   mail.test. Its address would open port 25 too, so the client gets a synthetic one.
"""

from __future__ import annotations

from collections.abc import Sequence

from meshnet.core.model.matching import (
    Decision,
    Target,
    Verdict,
    first_match,
    is_localhost,
    its_address,
    listed_rejection,
    refusal_by,
    rejects,
)
from meshnet.core.model.name_policy import Address, Rules, SpecRules

AMONG_SPECS = (Verdict.RELAY, Verdict.REJECT, Verdict.ADMIT, Verdict.KERNEL)
"""Every spec must let a connection pass, so one refusal keeps the address out."""

AMONG_USES = (Verdict.RELAY, Verdict.ADMIT, Verdict.KERNEL, Verdict.REJECT)
"""An address is needed if any port or route is allowed. The kernel refuses the others."""


def decide_admission(specs: Sequence[SpecRules], target: Target, address: Address) -> Decision:
    return prevailing([_on_any_route(spec.rules, target, address) for spec in specs], AMONG_SPECS)


def prevailing(decisions: Sequence[Decision], order: Sequence[Verdict]) -> Decision:
    """Return the decision whose verdict comes first in ``order``. An ADMIT gets the sets of all."""
    decision = min(decisions, key=lambda candidate: order.index(candidate.verdict))
    if decision.verdict is not Verdict.ADMIT:
        return decision
    return decision._replace(sets=tuple(dict.fromkeys(key for candidate in decisions for key in candidate.sets)))


def _on_any_route(rules: Rules, target: Target, address: Address) -> Decision:
    """Return what one spec needs. If the name's rule has ``to.interfaces``, later rules decide on the other routes."""
    decision = _by_first_rule(rules, target, address)
    rule = decision.rule
    if rule is None or decision.verdict is Verdict.REJECT:
        return decision
    depends_on_route = rule.interfaces and rule in target.listing
    if not depends_on_route:
        return decision
    on_other_routes = _on_any_route(rules, target.without(rule), address)
    if on_other_routes.verdict is Verdict.RELAY:
        return Decision(Verdict.RELAY, rule)
    return prevailing([decision, on_other_routes], AMONG_USES)


def _by_first_rule(rules: Rules, target: Target, address: Address) -> Decision:
    subject = its_address(address)
    rule = first_match(rules, target).rule
    if rule is None:
        return Decision(Verdict.KERNEL)
    if rule.action == "reject":
        return refusal_by(rule, subject) if _kernel_rejects(rules, target) else Decision(Verdict.RELAY, rule)
    if rule not in target.listing:  # it matches the address, as it will in the kernel
        return Decision(Verdict.KERNEL, rule)
    without_name = first_match(rules, target._replace(listing=()))
    if rule.action == "direct" and without_name.is_always_direct:
        return Decision(Verdict.KERNEL, rule)
    if not rule.admits:
        return Decision(Verdict.RELAY, rule)
    if address.place != "remote" or is_localhost(address):
        return Decision(Verdict.REJECT, rule, refusal=f"{subject} is this host, link-local or multicast")
    if not any(override.lists_address(address) for override in rule.overrides):
        return Decision(Verdict.ADMIT, rule, sets=(rule.admits,))
    # If the address is rejected only for other senders or ports, the set can't tell them apart, but the proxy can.
    rejection = listed_rejection(rules, target, address)
    return refusal_by(rejection, subject) if rejection else Decision(Verdict.RELAY, rule)


def _kernel_rejects(rules: Rules, target: Target) -> bool:
    """Return whether the kernel rejects the address, both before and after the name's other rules have admitted it."""
    admitting = tuple(rule for rule in target.listing if rule.admits)
    before = first_match(rules, target._replace(listing=()))
    after = first_match(rules, target._replace(listing=admitting))
    return rejects(before.rule) and rejects(after.rule)
