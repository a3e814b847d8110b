"""Decide what happens to a sender's connection. DNS, TCP, UDP, server names, ``run``, ``explain`` and doctor ask this.

In each spec, the first rule that takes the connection counts, and a refusal in any spec wins. A rule takes a name if
one of its domains matches, or if it is for ``any`` address. Listed addresses can still refuse a name once it has been
looked up. They allow one only in a spec that ``looks_up``, because a refused name must not reach a resolver.

Nothing here does I/O, so a rule with ``to.interfaces`` is assumed to match. ``confinement.py`` makes that true.
"""

from __future__ import annotations

import enum
from collections.abc import Hashable, Iterator, Sequence
from itertools import takewhile
from typing import NamedTuple, TypeVar

from meshnet.core.model.cidr import LOOPBACK, Family, format_address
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


class Verdict(enum.Enum):
    REJECT = enum.auto()
    KERNEL = enum.auto()
    """No rule gives this address to meshnet's proxy."""
    RELAY = enum.auto()
    """The proxy connects. Without an upstream, it asks again for each address of a name."""
    LOOK_UP = enum.auto()
    """It depends on the name's address."""
    ADMIT = enum.auto()
    """The kernel carries it, once the address is in the sets of the rules that list the name."""


class Decision(NamedTuple):
    """The verdict on a sender's connection.

    ``rule`` decided, if any did, and ``via`` is its upstream.

    ``refusal`` is the reason for REJECT. With LOOK_UP, it holds if the name can't be looked up at all.
    ``direct_through``: an earlier rule exempts the address from the upstream if it is routed through one of these.
    ``sets`` has the keys of the kernel sets for ADMIT.
    ``confining`` has the rules that limit this connection to some interfaces, but only for some families or ports. They
    must also limit its way to the upstream, whatever that one's family and port are.
    """

    verdict: Verdict
    rule: NameRule | None = None
    via: str = ""
    refusal: str = ""
    direct_through: tuple[str, ...] = ()
    sets: tuple[str, ...] = ()
    confining: Rules = ()

    @property
    def rejected_by(self) -> str:
        """The label of its rule, if that rule refuses the traffic."""
        return self.rule.label if self.rule and self.rule.refuses else ""


class _Target(NamedTuple):
    """The destination that rules are matched against.

    ``listing`` has the rules that list its name. Without an ``address``, it is any remote one of ``family``.
    """

    listing: Rules
    address: Address | None
    family: Family
    port: int
    transport: Transport


class _Match(NamedTuple):
    """The first rule of a spec that takes a target, and the earlier ones that do if it leaves by their interfaces."""

    last: NameRule | None
    bound: Rules = ()

    @property
    def rule(self) -> NameRule | None:
        return self.bound[0] if self.bound and (self.last is None or self.last.refuses) else self.last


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
        return sender.decisions.get(key) or _remember(sender, key, _decide_name(sender.specs, _Target(*key)))
    target = _Target(listing, address, family, port, transport)
    if is_answer:
        return _decide_answered(sender.specs, target, address)
    is_resolved = name is not None and not is_claimed
    if (is_resolved or sender.is_sandbox) and _is_localhost(address):
        return Decision(Verdict.REJECT, refusal=f"its address {_text(address)} is this host's localhost")
    if is_resolved:
        return _decide_resolved(sender.specs, target, address)
    matches = [_first_match(spec.rules, target) for spec in sender.specs]
    return _combine(matches, target, "it", Verdict.KERNEL)


def decide_query(sender: SenderGroup, name: str) -> NameDecision:
    """Return how to answer the queries for a name, by deciding for every port and transport that it may be used on."""
    listing = sender.listing(name)
    return sender.decisions.get(listing) or _remember(sender, listing, _treatment(sender, listing))


def decide_answer(sender: SenderGroup, name: str, address: Address) -> Decision:
    """Return whether the sender can get a real address of a name, by deciding for every port and transport."""
    listing = sender.listing(name)
    rules = [rule for spec in sender.specs for rule in spec.rules if rule in listing or rule.takes_address(address)]
    is_ordinary = address.place == "remote" and not _is_localhost(address)
    is_listed = any(candidate.lists_address(address) for rule in rules for candidate in (rule, *rule.overrides))
    key = (listing, address.family) if is_ordinary and not is_listed else None
    if key in sender.decisions:
        known: Decision = sender.decisions[key]
        return known
    decisions = [decide(sender, name, address, *use, address.family, is_answer=True) for use in _uses(rules)]
    decision = _prevailing(decisions, Verdict.RELAY, Verdict.ADMIT, Verdict.KERNEL, Verdict.REJECT)
    return _remember(sender, key, decision) if key and not decision.refusal else decision


def leaves_to_kernel(sender: SenderGroup, address: Address) -> bool:
    """Return whether the specs that know names let all traffic for an address go directly."""
    for rules, _ in sender.specs_with_names:
        taking = tuple(rule for rule in rules if rule.takes_address(address))
        matches = (_first_match(taking, _Target((), address, address.family, *use)) for use in _uses(taking))
        if any(match.last and match.last.action != "direct" for match in matches):
            return False
    return True


def _first_match(rules: Rules, target: _Target) -> _Match:
    listing, address, family, port, transport = target
    bound: Rules = ()
    for rule in rules:
        if not rule.takes_port(transport, port):
            continue
        if rule in listing:  # a rule for an interface can't exempt a name, whose route is unknown until its lookup
            return _Match(rule)
        if rule.takes_address(address) if address else family in rule.destinations.remote:
            if not rule.interfaces:
                return _Match(rule, bound)
            bound += (rule,)
    return _Match(None, bound)


def _combine(matches: Sequence[_Match], target: _Target, subject: str, otherwise: Verdict) -> Decision:
    """Return the decision of all specs. ``otherwise`` is the verdict if none refuses or proxies the target."""
    match = matches[0] if len(matches) == 1 else max(matches, key=lambda candidate: _precedence(candidate.rule, target))
    rule = match.rule
    if rule is None or rule.action == "direct":
        return Decision(otherwise, rule)
    if rule.action != "proxy":
        return _rejection(rule, subject)
    if not rule.via:
        return Decision(Verdict.RELAY, rule)
    confining: Rules = ()
    for last, bound in matches:
        if not bound or last is None or last.action != "reject":
            continue
        if _bars_upstreams(last, bound):
            return _rejection(last, subject)
        if not _covers_every_upstream(last, bound):
            confining += (*bound, last)
    direct_through = tuple([name for bound_rule in match.bound for name in bound_rule.interfaces])
    return Decision(Verdict.RELAY, rule, rule.via, "", direct_through, confining=confining)


def _precedence(rule: NameRule | None, target: _Target) -> tuple[bool, ...]:
    if rule is None:
        return ()
    return rule.action == "reject", rule.refuses, bool(rule.via), rule.action == "proxy", rule in target.listing


def _bars_upstreams(rule: NameRule, bound: Rules) -> bool:
    """Return whether only some addresses are confined to an interface, so that the way to an upstream is not."""
    confines_everything = rule.destinations.remote and any(bound_rule.destinations.remote for bound_rule in bound)
    return not confines_everything


def _covers_every_upstream(rejection: NameRule, bound: Rules) -> bool:
    return rejection.takes_every_name and all(len(rule.destinations.remote) == len(FAMILIES) for rule in bound)


def _rejection(rule: NameRule, subject: str) -> Decision:
    if rule.action == "reject":
        return Decision(Verdict.REJECT, rule, refusal=f"{rule.label} rejects {subject}")
    reason = f"{rule.label} takes {subject} with action {rule.action}, which meshnet's proxy can't follow"
    return Decision(Verdict.REJECT, rule, refusal=reason)


def _decide_name(specs: Sequence[SpecRules], target: _Target) -> Decision:
    matches = []
    needs_address = False
    unchecked = ""
    explained: list[NameRule] = []
    for rules, looks_up in specs:
        match = _first_match(rules, target)
        rule = match.rule
        by_address = _address_rules(rules, match.last, target)
        if rule is None or not rule.refuses:
            needs_address |= any(other.action == "reject" for other in by_address)
            needs_address |= _has_later_rejection(rules, match.last, target)
        elif rule not in target.listing:
            allowing = next((other for other in by_address if not other.refuses), None)
            if looks_up and (allowing or len(rule.destinations.remote) < len(FAMILIES)):
                needs_address = True
                unchecked = _rejection(rule, "it").refusal
                match = _Match(None)
            elif allowing and allowing.lists_addresses:
                explained.append(rule)
        matches.append(match)
    decision = _combine(matches, target, "it", Verdict.RELAY)._replace(direct_through=())
    if decision.rule in explained:
        return decision._replace(refusal=f"{decision.refusal} ({NOT_LOOKED_UP})")
    if needs_address and decision.verdict is Verdict.RELAY:
        return decision._replace(verdict=Verdict.LOOK_UP, refusal=unchecked)
    return decision


def _has_later_rejection(rules: Rules, rule: NameRule | None, target: _Target) -> bool:
    """Return whether a rule for real addresses is followed by one that could still reject the name's address."""
    if rule is None or not rule.overrides:
        return False
    return any(other.action == "reject" and other.lists_addresses for other in _address_rules(rules, None, target))


def _address_rules(rules: Rules, end: NameRule | None, target: _Target) -> list[NameRule]:
    """Return the rules before ``end`` that take some of the addresses which a name could have."""
    earlier = takewhile(lambda rule: rule is not end, rules)
    with_port = (rule for rule in earlier if rule.takes_port(target.transport, target.port))
    return [rule for rule in with_port if rule.lists_addresses or rule.destinations.remote]


def _decide_resolved(specs: Sequence[SpecRules], target: _Target, address: Address) -> Decision:
    """Whoever owns an allowed name chooses its addresses, so they can refuse it or send it to an upstream."""
    matches = []
    has_upstream_for_name = False
    for rules, looks_up in specs:
        by_address = _first_match(rules, target)
        if by_address.last and by_address.last.overrides:
            by_address = _Match(_later_rejection(rules, target, address) or by_address.last, by_address.bound)
        by_name = by_address if looks_up else _first_match(rules, target._replace(address=None))
        matches.append(max(by_name, by_address, key=_strictness))
        has_upstream_for_name |= bool(by_name.last and by_name.last.via)
    subject = f"its address {_text(address)}"
    decision = _combine(matches, target, subject, Verdict.RELAY)
    if has_upstream_for_name:  # an address's route exempts it only from the rules for addresses
        decision = decision._replace(direct_through=())
    is_meant = address.place == "remote" or decision.via or (decision.rule and decision.rule.takes_address(address))
    if is_meant:
        return _with_fallback(specs, target, address, decision)
    place = "this host" if address.place == "own" else "link-local or multicast"
    return Decision(Verdict.REJECT, decision.rule, refusal=f"{subject} is {place}")


def _with_fallback(specs: Sequence[SpecRules], target: _Target, address: Address, decision: Decision) -> Decision:
    """If a rule lists the name only for some interfaces, return the upstream that takes it on the other routes."""
    rule = decision.rule
    if rule is None or not rule.interfaces or rule not in target.listing:
        return decision
    others = tuple(other for other in target.listing if other is not rule)
    later = _decide_resolved(specs, target._replace(listing=others), address)
    return later._replace(direct_through=rule.interfaces + later.direct_through) if later.via else decision


def _decide_answered(specs: Sequence[SpecRules], target: _Target, address: Address) -> Decision:
    """The kernel sees only the address, and must still treat the connection as each spec treats the name."""
    decisions = [_admission(spec.rules, target, address) for spec in specs]
    return _prevailing(decisions, Verdict.RELAY, Verdict.REJECT, Verdict.ADMIT, Verdict.KERNEL)


def _prevailing(decisions: Sequence[Decision], *order: Verdict) -> Decision:
    """Return the decision whose verdict comes first in ``order``. An ADMIT gets the sets of all."""
    decision = min(decisions, key=lambda candidate: order.index(candidate.verdict))
    if decision.verdict is not Verdict.ADMIT:
        return decision
    return decision._replace(sets=tuple(dict.fromkeys(key for candidate in decisions for key in candidate.sets)))


def _admission(rules: Rules, target: _Target, address: Address) -> Decision:
    """Return what one spec needs for a real address of a name, whichever interface it is routed through."""
    decision = _admission_by_first_rule(rules, target, address)
    rule = decision.rule
    if rule is None or not rule.interfaces or rule not in target.listing or decision.verdict is Verdict.REJECT:
        return decision
    others = tuple(other for other in target.listing if other is not rule)
    on_other_routes = _admission(rules, target._replace(listing=others), address)
    if on_other_routes.verdict is Verdict.RELAY:
        return Decision(Verdict.RELAY, rule)
    return _prevailing([decision, on_other_routes], Verdict.RELAY, Verdict.ADMIT, Verdict.KERNEL, Verdict.REJECT)


def _admission_by_first_rule(rules: Rules, target: _Target, address: Address) -> Decision:
    subject = f"its address {_text(address)}"
    rule = _first_match(rules, target).rule
    unlisted = _first_match(rules, target._replace(listing=()))
    if rule is not None and rule.action == "reject":
        admitting = tuple(other for other in target.listing if other.admits)
        admitted = _first_match(rules, target._replace(listing=admitting))
        kernel_agrees = all(match.rule and match.rule.action == "reject" for match in (unlisted, admitted))
        return _rejection(rule, subject) if kernel_agrees else Decision(Verdict.RELAY, rule)
    if rule is None or rule not in target.listing:
        return Decision(Verdict.KERNEL, rule)
    if rule.action == "direct" and (unlisted.last is None or unlisted.last.action == "direct"):
        return Decision(Verdict.KERNEL, rule)
    if not rule.admits:
        return Decision(Verdict.RELAY, rule)
    if address.place != "remote" or _is_localhost(address):
        return Decision(Verdict.REJECT, rule, refusal=f"{subject} is this host, link-local or multicast")
    if not any(override.lists_address(address) for override in rule.overrides):
        return Decision(Verdict.ADMIT, rule, sets=(rule.admits,))
    # If the address is rejected only for other senders or ports, the set can't tell them apart, but the proxy can.
    explicit = _later_rejection(rules, target, address)
    return _rejection(explicit, subject) if explicit else Decision(Verdict.RELAY, rule)


def _later_rejection(rules: Rules, target: _Target, address: Address) -> NameRule | None:
    """Return the rule that lists and rejects an address. With real addresses, it holds even after the name's rule."""
    for rule in _address_rules(rules, None, target):
        if rule.action == "reject" and rule.lists_address(address):
            return rule
        if rule.action == "direct" and rule.takes_address(address) and not rule.interfaces:
            break
    return None


def _strictness(match: _Match) -> tuple[bool, bool, bool]:
    rule = match.rule
    if rule is None:
        return False, False, False
    return rule.action == "reject", bool(rule.via), rule.refuses


def _treatment(sender: SenderGroup, listing: Rules) -> NameDecision:
    specs = [
        SpecRules(tuple(rule for rule in rules if _may_take_name(rule, listing, looks_up)), looks_up)
        for rules, looks_up in sender.specs_with_names
    ]
    uses = list(_uses([rule for spec in specs for rule in spec.rules]))
    by_family = {
        family: [_decide_name(specs, _Target(listing, None, family, *use)).rule for use in uses] for family in FAMILIES
    }
    families = tuple(
        key for key, some in by_family.items() if not all(rule and rule.action == "reject" for rule in some)
    )
    if not families:
        return NameDecision(Treatment.REJECT, max(filter(None, by_family[4]), key=lambda rule: rule.takes_every_port))
    decision = _open_treatment(sender, listing, [rule for family in families for rule in by_family[family] if rule])
    # The kernel closes a family for a name that no rule lists, so its answer can stay true.
    is_listed = any(rule in listing for rules in by_family.values() for rule in rules)
    return (
        decision._replace(families=families) if is_listed or decision.treatment is not Treatment.FORWARD else decision
    )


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


def _is_localhost(address: Address) -> bool:
    return address.number == 0 or LOOPBACK[address.family].contains(address.family, address.number)


def _text(address: Address) -> str:
    return format_address(address.family, address.number)
