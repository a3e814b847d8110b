"""Decide what happens to a sender's connection. DNS, TCP, UDP, server names, ``run``, ``explain`` and doctor ask this.

In each spec, the first rule that matches counts, and ``Precedence`` chooses among the specs. The table in
tests/policy_table.yaml defines the results. The examples here leave out ``from``.

``decide`` answers four questions, in the order in which they come up:

1. May the client get a real address of this name, so that the kernel carries its traffic? See ``admission.py``.
2. It connects to a name: ``_decide_name``. Only domains and ``any`` match, since a refused name must not be looked up.
3. The name has this address: ``_decide_resolved``. The address can refuse the name, or give it an upstream.
4. It connects to an address: the first match of each spec.

Nothing here does I/O, so a rule with ``to.interfaces`` is assumed to match. ``confinement.py`` makes that true.
"""

from __future__ import annotations

import enum
from collections.abc import Hashable, Iterator, Sequence
from typing import NamedTuple, TypeVar

from meshnet.core.model.admission import AMONG_USES, decide_admission, prevailing
from meshnet.core.model.cidr import Family
from meshnet.core.model.matching import Decision as Decision
from meshnet.core.model.matching import (
    SpecMatch,
    Target,
    address_rules,
    first_match,
    is_localhost,
    its_address,
    listed_rejection,
    refusal_by,
    rejects,
)
from meshnet.core.model.matching import Verdict as Verdict
from meshnet.core.model.name_policy import (
    FAMILIES,
    Address,
    NameDecision,
    NameRule,
    Rules,
    SenderGroup,
    SpecRules,
    Treatment,
)
from meshnet.core.model.ports import MAX_PORT, Transport

T = TypeVar("T")
TRANSPORTS: tuple[Transport, ...] = ("tcp", "udp")
MAX_REMEMBERED = 1024
NOT_LOOKED_UP = "a rule for addresses allows no name, because a refused name is never looked up; allow the name too"


class Precedence(enum.IntEnum):
    """How strong a spec's rule is against those of other specs. The highest decides.

    A blocklist's ``reject`` beats another spec's ``via``, and ``direct`` exempts nothing from another spec. Among
    equals, a rule that lists the name beats one for any address, and then the first spec wins.
    """

    NO_RULE = enum.auto()
    DIRECT = enum.auto()
    RELAY = enum.auto()
    UPSTREAM = enum.auto()
    OTHER_PROGRAM = enum.auto()
    """``tproxy``, ``redirect`` or ``forward``. The proxy can't hand a connection over, so it refuses."""
    REJECT = enum.auto()

    @staticmethod
    def of(rule: NameRule | None) -> Precedence:
        if rule is None:
            return Precedence.NO_RULE
        if rule.via:
            return Precedence.UPSTREAM
        return BY_ACTION.get(rule.action, Precedence.OTHER_PROGRAM)


BY_ACTION = {"direct": Precedence.DIRECT, "proxy": Precedence.RELAY, "reject": Precedence.REJECT}

STRICTNESS = {Precedence.OTHER_PROGRAM: 1, Precedence.UPSTREAM: 2, Precedence.REJECT: 3}
"""Within a spec, the rule for a name's address replaces the name's own only if it is stricter. The others count 0."""


class _Rank(NamedTuple):
    precedence: Precedence
    lists_name: bool


class _NameMatch(NamedTuple):
    """What one spec says about a name whose address is unknown.

    ``needs_address``: the address could change that. ``fallback`` then refuses the name if it can't be looked up.
    ``misses_address_rule``: the name is refused, although an earlier rule might allow its address.
    """

    match: SpecMatch
    needs_address: bool = False
    fallback: NameRule | None = None
    misses_address_rule: bool = False


def decide(
    sender: SenderGroup,
    name: str | None,
    address: Address | None,
    port: int,
    transport: Transport,
    family: Family = 4,
    *,
    is_claimed: bool = False,
    is_answer: bool = False,
) -> Decision:
    """Return what happens to a connection to a name, to an address, or to one address of a name.

    ``family`` is the one in which the sender connected to the name. With ``is_claimed``, it connected to the address,
    and then gave the name as a TLS server name or an HTTP ``Host``. With ``is_answer``, it is about to be told the
    address, and RELAY means that it needs a synthetic one instead.
    """
    listing = () if name is None else sender.listing(name)
    if address is None:
        key = listing, None, family, port, transport
        return sender.decisions.get(key) or _remember(sender, key, _decide_name(sender.specs, Target(*key)))
    target = Target(listing, address, family, port, transport)
    if is_answer:
        return decide_admission(sender.specs, target, address)
    is_resolved = name is not None and not is_claimed
    if (is_resolved or sender.is_sandbox) and is_localhost(address):
        return Decision(Verdict.REJECT, refusal=f"{its_address(address)} is this host's localhost")
    if is_resolved:
        return _decide_resolved(sender.specs, target, address)
    matches = [first_match(spec.rules, target) for spec in sender.specs]
    return _combine(matches, target, "it", Verdict.KERNEL)


def decide_query(sender: SenderGroup, name: str) -> NameDecision:
    """Return how to answer the queries for a name, by deciding for every port and transport that it may be used on."""
    listing = sender.listing(name)
    return sender.decisions.get(listing) or _remember(sender, listing, _treatment(sender, listing))


def decide_answer(sender: SenderGroup, name: str, address: Address) -> Decision:
    """Return whether the sender can get a real address of a name, by deciding for every port and transport."""
    listing = sender.listing(name)
    rules = [rule for spec in sender.specs for rule in spec.rules if rule in listing or rule.takes_address(address)]
    is_ordinary = address.place == "remote" and not is_localhost(address)
    is_listed = any(candidate.lists_address(address) for rule in rules for candidate in (rule, *rule.overrides))
    key = (listing, address.family) if is_ordinary and not is_listed else None
    if key in sender.decisions:
        known: Decision = sender.decisions[key]
        return known
    decisions = [decide(sender, name, address, *use, address.family, is_answer=True) for use in _uses(rules)]
    decision = prevailing(decisions, AMONG_USES)
    return _remember(sender, key, decision) if key and not decision.refusal else decision


def leaves_to_kernel(sender: SenderGroup, address: Address) -> bool:
    """Return whether the specs that know names let all traffic for an address go directly."""
    for rules, _ in sender.specs_with_names:
        taking = tuple(rule for rule in rules if rule.takes_address(address))
        matches = (first_match(taking, Target((), address, address.family, *use)) for use in _uses(taking))
        if not all(match.is_always_direct for match in matches):
            return False
    return True


def _combine(matches: Sequence[SpecMatch], target: Target, subject: str, otherwise: Verdict) -> Decision:
    """Return the decision of all specs. ``otherwise`` is the verdict if none refuses or proxies the target."""
    winner = matches[0]
    if len(matches) > 1:
        winner = max(matches, key=lambda match: _Rank(Precedence.of(match.rule), match.rule in target.listing))
    rule = winner.rule
    if rule is None or rule.action == "direct":
        return Decision(otherwise, rule)
    if rule.action != "proxy":
        return refusal_by(rule, subject)
    if not rule.via:
        return Decision(Verdict.RELAY, rule)
    return _through_upstream(rule, winner.bound, matches, subject)


def _through_upstream(rule: NameRule, exemptions: Rules, matches: Sequence[SpecMatch], subject: str) -> Decision:
    """Return the decision for a rule with ``via``, beside specs that confine the target to some interfaces.

    If such a spec confines ``any`` address, the way to the upstream keeps to its interfaces too. If it confines only
    listed addresses, the upstream would reach them by another way, so they are refused::

        - {to: {cidrs: [10.0.0.0/8], interfaces: [wg0]}, action: direct}
        - {to: {cidrs: [10.0.0.0/8]}, action: reject}
    """
    confining: Rules = ()
    for final, bound in matches:
        if not bound or final is None or final.action != "reject":
            continue
        confines_any_address = final.destinations.remote and any(other.destinations.remote for other in bound)
        if not confines_any_address:
            return refusal_by(final, subject)
        covers_every_upstream = final.takes_every_name and all(map(_has_both_families, bound))
        if not covers_every_upstream:
            confining += (*bound, final)
    direct_through = tuple([name for exemption in exemptions for name in exemption.interfaces])
    return Decision(Verdict.RELAY, rule, rule.via, direct_through=direct_through, confining=confining)


def _has_both_families(rule: NameRule) -> bool:
    return len(rule.destinations.remote) == len(FAMILIES)


def _decide_name(specs: Sequence[SpecRules], target: Target) -> Decision:
    """Return the decision for a name before its lookup."""
    results = [_match_name(spec, target) for spec in specs]
    decision = _combine([result.match for result in results], target, "it", Verdict.RELAY)
    decision = decision._replace(direct_through=())  # a name has no route yet
    if any(result.misses_address_rule and result.match.rule is decision.rule for result in results):
        return decision._replace(refusal=f"{decision.refusal} ({NOT_LOOKED_UP})")
    if decision.verdict is Verdict.RELAY and any(result.needs_address for result in results):
        fallbacks = [result.fallback for result in results if result.fallback]
        refusal = refusal_by(fallbacks[-1], "it").refusal if fallbacks else ""
        return decision._replace(verdict=Verdict.LOOK_UP, refusal=refusal)
    return decision


def _match_name(spec: SpecRules, target: Target) -> _NameMatch:
    """Return what one spec says about a name.

    These rules allow the names in 10.0.0.0/8, because a spec without domains ``looks_up`` every name. After a rule
    with domains, they would refuse all other names unseen::

        - {to: {cidrs: [10.0.0.0/8]}, action: direct}
        - {action: reject}
    """
    match = first_match(spec.rules, target)
    rule = match.rule
    earlier = address_rules(spec.rules, target, before=match.final)
    if rule is None or not rule.refuses:
        may_be_rejected = any(map(rejects, earlier)) or _has_later_rejection(spec.rules, match.final, target)
        return _NameMatch(match, needs_address=may_be_rejected)
    if rule in target.listing:
        return _NameMatch(match)
    allowing = next((other for other in earlier if not other.refuses), None)
    may_be_allowed = allowing is not None or not _has_both_families(rule)
    if spec.looks_up and may_be_allowed:
        return _NameMatch(SpecMatch(None), needs_address=True, fallback=rule)
    return _NameMatch(match, misses_address_rule=allowing is not None and allowing.lists_addresses)


def _has_later_rejection(rules: Rules, rule: NameRule | None, target: Target) -> bool:
    """Return whether a rule for real addresses is followed by one that could still reject the name's address."""
    if rule is None or not rule.overrides:
        return False
    return any(rejects(other) and other.lists_addresses for other in address_rules(rules, target))


def _decide_resolved(specs: Sequence[SpecRules], target: Target, address: Address) -> Decision:
    """Return the decision for one address of a name.

    Whoever owns a name chooses its addresses, so they can only make the result stricter. Here, a name in 10.0.0.0/8 is
    rejected, and one in 192.0.2.0/24 still goes to the upstream::

        - {to: {cidrs: [10.0.0.0/8]}, action: reject}
        - {to: {cidrs: [192.0.2.0/24]}, action: direct}
        - {action: proxy, via: corp}
    """
    matches = []
    has_upstream_for_name = False
    for rules, looks_up in specs:
        by_address = _match_address_of_name(rules, target, address)
        by_name = by_address if looks_up else first_match(rules, target._replace(address=None))
        is_stricter = by_address != by_name and _strictness(by_address) > _strictness(by_name)
        matches.append(by_address if is_stricter else by_name)
        has_upstream_for_name |= bool(by_name.final and by_name.final.via)
    subject = its_address(address)
    decision = _combine(matches, target, subject, Verdict.RELAY)
    if has_upstream_for_name:  # an address's route exempts it only from the rules for addresses
        decision = decision._replace(direct_through=())
    is_meant = address.place == "remote" or decision.via or (decision.rule and decision.rule.takes_address(address))
    if is_meant:
        return _with_other_routes(specs, target, address, decision)
    place = "this host" if address.place == "own" else "link-local or multicast"
    return Decision(Verdict.REJECT, decision.rule, refusal=f"{subject} is {place}")


def _match_address_of_name(rules: Rules, target: Target, address: Address) -> SpecMatch:
    match = first_match(rules, target)
    if match.final and match.final.overrides and (rejection := listed_rejection(rules, target, address)):
        return SpecMatch(rejection, match.bound)
    return match


def _strictness(match: SpecMatch) -> int:
    return STRICTNESS.get(Precedence.of(match.rule), 0)


def _with_other_routes(specs: Sequence[SpecRules], target: Target, address: Address, decision: Decision) -> Decision:
    """If a rule lists the name only for some interfaces, return the upstream that takes it on the other routes.

    Here, wiki.test goes to the upstream unless its address is routed through wg0::

        - {to: {domains: [wiki.test], interfaces: [wg0]}, action: direct}
        - {action: proxy, via: corp}
    """
    rule = decision.rule
    if rule is None or not rule.interfaces or rule not in target.listing:
        return decision
    later = _decide_resolved(specs, target.without(rule), address)
    if not later.via:
        return decision
    return later._replace(direct_through=rule.interfaces + later.direct_through)


def _treatment(sender: SenderGroup, listing: Rules) -> NameDecision:
    """Return the treatment of the names that these rules list. One allowed port is enough for a name to exist."""
    deciding = _rules_of_all_uses(sender, listing)
    open_families = tuple(family for family in FAMILIES if not all(map(rejects, deciding[family])))
    if not open_families:
        widest = max(filter(None, deciding[4]), key=lambda rule: rule.takes_every_port)
        return NameDecision(Treatment.REJECT, widest)
    decision = _open_treatment(sender, listing, [rule for family in open_families for rule in deciding[family] if rule])
    is_listed = any(rule in listing for rules in deciding.values() for rule in rules)
    if decision.treatment is Treatment.FORWARD and not is_listed:
        return decision  # the kernel closes the other family, so the answer can stay true
    return decision._replace(families=open_families)


def _rules_of_all_uses(sender: SenderGroup, listing: Rules) -> dict[Family, list[NameRule | None]]:
    """Return the rule that decides about a name for each port and transport, by family."""
    specs = [
        SpecRules(tuple(rule for rule in rules if _may_take_name(rule, listing, looks_up)), looks_up)
        for rules, looks_up in sender.specs_with_names
    ]
    uses = list(_uses([rule for spec in specs for rule in spec.rules]))
    return {
        family: [_decide_name(specs, Target(listing, None, family, *use)).rule for use in uses] for family in FAMILIES
    }


def _open_treatment(sender: SenderGroup, listing: Rules, rules: Sequence[NameRule]) -> NameDecision:
    """Return the treatment of a name that isn't rejected, given the rules that decide its uses."""
    if rule := next((rule for rule in rules if rule.via), None):
        return NameDecision(Treatment.UPSTREAM, rule)
    listed = [rule for rule in rules if rule in listing]
    needing_proxy = [rule for rule in rules if rule.action == "proxy"]
    if not needing_proxy and (admitting := next((rule for rule in listed if rule.admits), None)):
        return NameDecision(Treatment.FORWARD_IF_DIRECT, admitting)
    needing_proxy += (rule for rule in listed if rule.action == "reject" or rule.interfaces)
    if needing_proxy or sender.is_sandbox:
        return NameDecision(Treatment.LOOK_UP, next(iter(needing_proxy), None))
    return NameDecision(Treatment.FORWARD_IF_DIRECT, listed[0]) if listed else NameDecision(Treatment.FORWARD)


def _may_take_name(rule: NameRule, listing: Rules, looks_up: bool) -> bool:
    allows_by_address = looks_up and rule.lists_addresses and not rule.refuses
    return rule in listing or bool(rule.destinations.remote) or allows_by_address


def _uses(rules: Sequence[NameRule]) -> Iterator[tuple[int, Transport]]:
    """Yield a port and a transport for each kind of traffic that the rules tell apart."""
    edges = {edge for rule in rules for first, last in rule.ports or () for edge in (first, last + 1)}
    return ((port, transport) for port in sorted({1, *edges} - {MAX_PORT + 1}) for transport in TRANSPORTS)


def _remember(sender: SenderGroup, key: Hashable, decision: T) -> T:
    if len(sender.decisions) >= MAX_REMEMBERED:
        sender.decisions.clear()
    sender.decisions[key] = decision
    return decision
