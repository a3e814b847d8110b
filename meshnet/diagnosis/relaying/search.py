"""Find the rules that relaying passes. The proxy connects from this host as its own user, so they don't match it."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import cache
from itertools import permutations
from typing import NamedTuple

from meshnet.core.compiler.intent.policy import Policy
from meshnet.core.model.cidr import LINK_LOCAL, LOOPBACK, Cidr
from meshnet.core.model.decision import TRANSPORTS
from meshnet.core.model.observed.passed_rules import MAX_PASSED_RULES, PassedRule, unchecked
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.model.ports import MAX_PORT
from meshnet.core.model.ranges import merge_ranges, subtract_ranges
from meshnet.core.model.value import replace
from meshnet.diagnosis.relaying.firewall import Firewall, TooManyRules, ranges_of
from meshnet.diagnosis.relaying.messages import describe
from meshnet.diagnosis.relaying.relayed import Relay
from meshnet.diagnosis.relaying.senders import Sender, find_senders
from meshnet.diagnosis.relaying.surveys import Culprit, Passage, Survey, culprit_of
from meshnet.diagnosis.subject import LoadedRules
from meshnet.simulate.classes import FlowClass, divide


class Services(NamedTuple):
    """The host's resolvers and listeners."""

    resolvers: Collection[Cidr] = ()
    listeners: Collection[ListeningSocket] = ()


def find_passed_rules(policy: Policy, loaded: LoadedRules, services: Services) -> tuple[PassedRule, ...]:
    """Return each such rule with its remedy. meshnet's own rules need not be loaded."""
    assert loaded.network is not None
    surveys: list[Survey] = []
    passages: dict[Culprit, list[Passage]] = {}
    gaps = [f"cannot read {entry.what}" for entry in loaded.unread]
    for rules, other_family in permutations((loaded.ruleset(4), loaded.ruleset(6))):
        try:
            for survey in _surveys(policy, Firewall(rules, loaded.network, other_family)):
                surveys.append(survey)
                for passage in _passages(policy, survey, services):
                    passages.setdefault(passage.culprit, []).append(passage)
        except TooManyRules:
            gaps.append("there are too many rules to try them all")
    culprits = list(passages)
    passed = [describe(passages[culprit], [] if gaps else surveys) for culprit in culprits[:MAX_PASSED_RULES]]
    if hidden := len(culprits) - len(passed):
        summary = f"meshnet's proxy also passes other programs' rules in {hidden:,} more chains"
        return (
            *passed,
            PassedRule("stops", summary, "follow the other warnings, and `meshnet status` names the next ones"),
        )
    return (*passed, *map(unchecked, gaps[:1]))


def _surveys(policy: Policy, firewall: Firewall) -> Iterator[Survey]:
    for sender in find_senders(policy, firewall):
        yield Survey(firewall, sender, [])
        # A kill switch stops nothing while its VPN is up.
        if (route := firewall.route(sender.flow)) and (fallback := firewall.without_link(route.link)).route(
            sender.flow
        ):
            yield Survey(fallback, sender, [], route.link)


def _passages(policy: Policy, survey: Survey, services: Services) -> Iterator[Passage]:
    """Fill in a survey's classes, and yield a passage for each rule that the proxy would pass."""
    firewall, sender = survey.firewall, survey.sender
    passed: set[tuple[Culprit | None, str]] = set()
    relay_of = cache(lambda name, group: Relay(policy.hosts[name], group, services.resolvers))
    for flows, verdict in (pair for root in _roots(firewall, sender, services) for pair in firewall.classes(root)):
        # ``any`` leaves link-local addresses out, so a remedy names them only if they are relayed.
        culprit = culprit_of(verdict)
        is_link_local = survey.place(flows) == "link"
        rule = verdict.hop.rule.display_text if verdict.hop and verdict.hop.rule else ""
        relaying: set[str] = set()
        if culprit and (is_link_local or (culprit, rule) not in passed):
            for name, group in sender.groups:
                if name not in relaying and (flow := relay_of(name, group).example(firewall, flows, verdict.link)):
                    relaying.add(name)
                    passed.add((culprit, rule))
                    yield Passage(culprit, rule, name, flow, survey)
        if relaying or not is_link_local:
            survey.classes.append((flows, verdict))


def _roots(firewall: Firewall, sender: Sender, services: Services) -> Iterator[FlowClass]:
    """Yield all flows of a sender, except those to its neighbours, which it reaches without this host."""
    family = firewall.family
    link = sender.flow.interface
    on_link = [*firewall.subnets(link), *([LINK_LOCAL[6]] if family == 6 else [])]
    link_local, remote = divide(subtract_ranges(firewall.external, ranges_of(on_link)), ranges_of([LINK_LOCAL[family]]))
    own = subtract_ranges(firewall.own, ranges_of([LINK_LOCAL[family], *([LOOPBACK[family]] if link else [])]))
    for transport in TRANSPORTS:
        flow = replace(sender.flow, transport=transport)
        yield from (FlowClass(flow, sender.sources, some, ((1, MAX_PORT),)) for some in (remote, link_local) if some)
        listeners = [
            listener
            for listener in services.listeners
            if listener.transport == transport and family in listener.families
        ]
        for address in dict.fromkeys(listener.address for listener in listeners):
            ports = merge_ranges(
                (listener.port, listener.port) for listener in listeners if listener.address == address
            )
            if addresses := divide(own, ((address, address),))[0] if address else own:
                yield FlowClass(flow, sender.sources, addresses, ports)
