"""What the router and the lookups of one worker share: the plan, the table of names, the upstreams and the counts."""

from __future__ import annotations

import time
from typing import NamedTuple

from meshnet.core.model.confinement import confinement
from meshnet.core.model.decision import Decision, Verdict
from meshnet.core.model.hostname import join_host_port
from meshnet.core.model.name_policy import NameRule, SenderGroup
from meshnet.core.model.ports import Transport
from meshnet.core.model.proxy_address import ProxyAddress
from meshnet.proxy.dns.failures import LookupFailed, UpstreamDown
from meshnet.proxy.dns.synthetic_addresses import NameTable
from meshnet.proxy.egress.plan import EgressPlan
from meshnet.proxy.egress.upstream_states import UpstreamStates
from meshnet.proxy.egress.usage import Usage
from meshnet.proxy.events.event import Event
from meshnet.proxy.events.stream import EventStream
from meshnet.proxy.limited_log import LimitedLog
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.sender_routing import Sender, SenderRouting
from meshnet.proxy.upstream.reach import Site
from meshnet.proxy.upstream_failures import (
    UnusableUpstream,
    failure_kind,
    is_missed_site,
)
from meshnet.proxy.way_out import OWN_WAY, WayOut

REJECT, LOOK_UP = Verdict.REJECT, Verdict.LOOK_UP  # in Python 3.11, reading an enum's member is slow


class Route(NamedTuple):
    """A connection or UDP flow, and the decision about where it goes.

    ``name`` is set for a synthetic address. ``host`` is what to connect to, or to ask the upstream for.
    ``spare_host`` is another checked address of the name, in case the upstream can't reach ``host``.
    """

    group: SenderGroup
    client: Endpoint
    destination: Endpoint
    transport: Transport
    name: str | None
    host: str
    decision: Decision
    way: WayOut = OWN_WAY
    spare_host: str = ""

    @property
    def rule(self) -> NameRule | None:
        return self.decision.rule

    @property
    def via(self) -> str:
        return self.decision.via

    @property
    def upstreams(self) -> tuple[str, ...]:
        return upstreams_of(self.decision)

    @property
    def site(self) -> Site:
        return Site(self.name or self.host, self.host, self.destination.port)

    def describe(self, event: Event) -> None:
        """Give an event the route's name, rule and upstream."""
        decision = self.decision
        event.host = self.name
        event.rule = decision.rule.label if decision.rule else ""
        event.via = decision.via

    def through(self, via: str) -> Route:
        return self if via == self.via else self._replace(decision=self.decision._replace(via=via))

    @property
    def refusal(self) -> str:
        """The reason, or empty if it isn't refused."""
        return self.decision.refusal if self.decision.verdict is REJECT else ""

    @property
    def needs_lookup(self) -> bool:
        return self.name is not None and (self.decision.verdict is LOOK_UP or not self.decision.via)

    def __str__(self) -> str:
        return join_host_port(self.name or self.host, self.destination.port)


def upstreams_of(decision: Decision) -> tuple[str, ...]:
    """Return the upstreams that a decision allows, in order of preference, or only the empty name for none."""
    return decision.rule.upstreams if decision.via and decision.rule else (decision.via,)


def blames_upstream(error: BaseException | None) -> bool:
    """Return whether an attempt through an upstream may have failed because of the upstream itself."""
    is_about_the_name = isinstance(error, LookupFailed) and not isinstance(error, UpstreamDown)
    return not is_about_the_name and failure_kind(error) is not None


class RoutingState:
    """The state that one worker's TCP, UDP and DNS share."""

    def __init__(self, plan: EgressPlan, names: NameTable, log: LimitedLog, events: EventStream | None = None) -> None:
        self.plan = plan
        self.names = names
        self.log = log
        self.usage = Usage()
        self._routing = SenderRouting()
        self.events = events or EventStream()
        self.events.counters = self.usage.add
        self.upstreams = UpstreamStates()
        self.upstreams.follow(plan.upstreams)
        self._replaceable: set[str] = set()
        self.identify = self._routing.identify

    def find_owner(self, event: Event, group: SenderGroup) -> None:
        """Give the event of a local client its user and its program."""
        if group.is_local:
            event.uid = group.only_uid
            event.process = None
            self.events.identify(event)

    def way(self, group: SenderGroup, sender: Sender | None, name: str | None, *, is_indirect: bool) -> WayOut:
        if sender is None and not group.specs_with_interfaces:
            return OWN_WAY
        return WayOut(self._routing, sender, confinement(group, name, is_indirect=is_indirect))

    def onward_way(self, group: SenderGroup, sender: Sender | None, name: str | None, decision: Decision) -> WayOut:
        """Return the way to the decision's upstream, or without one to the destination."""
        if not (decision.via and decision.confining):
            return self.way(group, sender, name, is_indirect=bool(decision.via))
        return WayOut(self._routing, sender, confinement(group, name, is_indirect=True, confining=decision.confining))

    def upstream(self, via: str) -> ProxyAddress | None:
        """Return the upstream of that name, or None for no name. Raises ConnectionError if it can't be used."""
        upstream = self.plan.upstreams.get(via, "it was removed from the spec") if via else None
        if isinstance(upstream, str):
            raise UnusableUpstream(upstream)
        return upstream

    def note_attempt(self, via: str, error: BaseException | None) -> bool:
        """Record the result of using an upstream. If the upstream is at fault, print one line and return True."""
        state = self.upstreams.get(via)
        kind = failure_kind(error)
        if state is None:
            return False
        if error is None or kind is None:
            state.succeed()
            return False
        if not blames_upstream(error):
            return False
        answers = state.failure is None or state.lacks_uplink
        if kind in ("silent", "closed") and answers:  # the destination may be the cause
            state.is_suspect = True
            return False
        state.fail(kind, error)
        self.log_upstream_failure(via, error)
        return True

    def note_request(self, route: Route) -> None:
        """Record that a TCP connection asks its upstream for a site."""
        if state := self.upstreams.get(route.via):
            state.expect_answer(route.way)
            state.reach.waiting.setdefault(route.site, time.monotonic())

    def note_reply(self, route: Route, error: BaseException | None) -> None:
        """Record what the upstream has said about the site of a TCP connection."""
        state = self.upstreams.get(route.via)
        if state is None:
            return
        site = route.site
        now = time.monotonic()
        state.reach.waiting.pop(site, None)
        if error is None:
            for name in route.upstreams:  # one that is being skipped needs live sites to show that it has recovered
                if name in self.upstreams:
                    self.upstreams[name].reach.accepted.add(site, now)
        elif is_missed_site(error):
            state.reach.missed.add(site, now)

    def log_upstream_failure(self, via: str, error: BaseException) -> None:
        effect = "use the next upstream" if via in self._replaceable else "are refused"
        self.log.warn(f"upstream {via}", f"connections through {via} fail, and {effect}: {error}")
