"""The lookups of one worker: what the answerer needs to know about ``up``, and the addresses for a connection.

Queries and connections reach different workers. Notes in the table of names tell them which resolver a client uses.
"""

from __future__ import annotations

import os
import socket
from functools import partial

from meshnet.core.model.decision import Verdict, decide
from meshnet.core.model.errors import NotAllowed
from meshnet.core.model.name_policy import NameDecision, NameRule, SenderGroup
from meshnet.core.model.own_proxy import DNS_PORT
from meshnet.core.model.ports import MAX_PORT, Transport
from meshnet.core.model.proxy_address import ProxyAddress
from meshnet.proxy.dns import choice
from meshnet.proxy.dns.cache import ENTRY_BYTES, Cache
from meshnet.proxy.dns.choice import Asker
from meshnet.proxy.dns.failures import LookupFailed, NoResolver, NotCarried, UpstreamDown, is_blocked_here
from meshnet.proxy.dns.fake_addresses import FAKE_UPSTREAM, FakeAnswers, real_addresses
from meshnet.proxy.dns.holders import holder_of
from meshnet.proxy.dns.host_files import host_files
from meshnet.proxy.dns.name_shares import CLIENT_SHARE as CLIENT_SHARE
from meshnet.proxy.dns.name_shares import ShareReached
from meshnet.proxy.dns.site import ReportRefusal, Site
from meshnet.proxy.dns.synthetic_addresses import HOLD_MINUTES as HOLD_MINUTES
from meshnet.proxy.dns.synthetic_addresses import TableFull
from meshnet.proxy.dns.through_upstream import NO_RESOLVER, Upstream
from meshnet.proxy.egress.state import Route, RoutingState
from meshnet.proxy.events.event import Attempt
from meshnet.proxy.local_addresses import locate
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.sender_routing import Sender
from meshnet.proxy.way_out import OWN_WAY, WayOut

MAX_CLIENTS = 4096
SYNTHETIC = (
    "note: relayed names get synthetic addresses (fake IPs), so ping fails. "
    "With --allow and no --proxy, --real-addresses avoids that"
)
FAKE_RESOLVER = "warning: this host's resolver answers with fake IPs too, so rejected CIDRs don't apply to names"
UNCHECKED = (
    "warning: no resolver can be asked through {}: {}. MX and SRV records are empty, "
    "rejected CIDRs don't apply to names, and a search list may stop at its first domain. "
    "See --resolver or names.resolver"
)


class Lookups(Site):
    """The DNS lookups of one worker of ``up``. Each query that is refused is an event."""

    def __init__(self, router: RoutingState) -> None:
        super().__init__(search=False)  # a client applies its own search list
        self._router = router
        self.events = router.events
        self._name_without_room = ""
        self._topics: set[str] = set()

    def follow_plan(self) -> None:
        plan = self._router.plan
        self.names = self._router.names
        self.configured_resolver = plan.resolvers.get("")
        rules = (rule for group in plan.examples() for spec in group.specs for rule in spec.rules)
        answered = self.through_upstream.answered
        answered.table = self.names
        answered.protects_rule = any(map(_rejects_some_addresses, rules))
        self.upstream_names = frozenset(
            upstream.host for upstream in plan.upstreams.values() if isinstance(upstream, ProxyAddress)
        )
        self._askers: Cache[object, Asker] = Cache(MAX_CLIENTS * ENTRY_BYTES)

    def takes(self, group: SenderGroup, destination: Endpoint) -> bool:
        """Return whether traffic for a destination is DNS that the rules captured."""
        return destination.port == DNS_PORT and group.uses_names and not self.names.is_synthetic(destination.host)

    def asker(self, port: int, client: Endpoint, resolver: Endpoint, transport: Transport) -> Asker:
        """Return the client that reached one of the proxy's ports. Raises OSError."""
        if (group := self._router.plan.group_of(port, client.host)) is None:
            raise ConnectionAbortedError("its rules were removed")
        key = group, client.host, resolver, transport, self._router.identify(group, client, resolver, transport)
        if (asker := self._askers.get(key)) is None:
            self._askers.put(key, asker := Asker(*key))
        return asker

    def way(self, asker: Asker, name: str) -> WayOut:
        return self._router.way(asker.group, asker.sender, name, is_indirect=True)

    def upstream(self, decision: NameDecision) -> Upstream | None:
        rule = decision.rule
        if rule is not None and rule.fallbacks:
            return self._upstream(self._router.upstreams.in_order(rule.upstreams)[0])
        return self._upstream(rule.via if rule else "")

    def has_replaced(self, upstream: Upstream, decision: NameDecision, /) -> bool:
        states = self._router.upstreams
        names = decision.rule.upstreams if decision.rule else ()
        working = [states[name].address for name in names if not states.is_failing(name)]
        return bool(working) and upstream.address not in working

    def _upstream(self, via: str) -> Upstream | None:
        try:
            address = self._router.upstream(via)
        except ConnectionError as error:
            raise UpstreamDown(str(error)) from error
        return None if address is None else Upstream(address, self._router.plan.resolvers.get(via))

    def assign(self, asker: Asker, name: str) -> tuple[str, str]:
        self.say_once("synthetic addresses", SYNTHETIC)
        if self.events.destinations is not None:
            self.report_answer(asker, name)
        if addresses := self.names.find_addresses(name):
            return addresses
        try:
            return self.names.assign_addresses(name, holder_of(asker))
        except (ShareReached, TableFull) as error:
            if isinstance(error, TableFull):
                self._name_without_room = name
            self._router.usage.note_limit(asker.client, "new names")
            raise

    def is_table_full(self) -> bool:
        """Return whether the last name that found no room in the table would still find none."""
        try:
            if self._name_without_room:
                self.names.expected_addresses(self._name_without_room)
        except OSError:
            return True
        self._name_without_room = ""
        return False

    def refusal(self, asker: Asker, name: str, decision: NameDecision, count: int) -> ReportRefusal:
        router = self._router
        label = decision.rule.label if decision.rule else ""
        name = name or "."
        reason = decide(asker.group, name, None, MAX_PORT, "tcp").refusal or f"{label} takes another spelling of it"
        client = Endpoint(asker.client, 0)
        resolver = asker.resolver or Endpoint(asker.client, DNS_PORT)
        event = Attempt("lookup", asker.transport, client, resolver, refusal_reason=reason, rule=label, host=name)
        event.weight = count

        def report(port: int) -> None:
            event.client = tuple.__new__(Endpoint, (asker.client, port, 0))  # for speed
            if asker.group.is_local:
                router.find_owner(event, asker.group)
            router.events.publish(event)

        return report

    def report_validation(self, asker: Asker) -> None:
        super().report_validation(asker)
        self._router.usage.note_validation(asker.client)

    def report_failure(self, asker: Asker, name: str, error: Exception) -> None:
        self._router.log.warn("dns", f"cannot answer {asker.client} for {name}: {error}")

    def report_unchecked(self, upstream: Upstream, reason: str, **_: bool) -> None:
        self.say_once(f"{upstream.address} {upstream.resolver}", UNCHECKED.format(upstream.address, reason))

    def say_once(self, topic: str, text: str) -> None:
        if topic not in self._topics:
            self._topics.add(topic)
            supervisor = os.getppid().to_bytes(4)
            if self.names.read_note(topic) != supervisor:
                self.names.write_note(topic, supervisor)
                self._router.log.warn(topic, text)

    def remember_resolver(self, asker: Asker, name: str) -> None:
        if asker.resolver is not None:
            for key in _note_keys(asker.group, asker.client, asker.sender, name):
                self.names.write_note(key, asker.resolver.scope.to_bytes(4) + asker.resolver.packed)

    async def addresses(self, route: Route, name: str, way: WayOut) -> tuple[str, ...]:
        """Return the name's addresses, or none if only its upstream can know them. Raises OSError."""
        if upstream := self._upstream(route.via):
            return () if upstream.hides(route.group, name) else await self._ask_upstream(route, name, way, upstream)
        return await self._ask_directly(route, way, name)

    async def _ask_directly(self, route: Route, way: WayOut, name: str) -> tuple[str, ...]:
        # Beside ``from.cidrs``, an IPv6 client gets no IPv4 address in place of a late one.
        needs_ipv6 = route.destination.family == 6 and self._router.plan.selects_by_source and not route.via
        if way is OWN_WAY or name in host_files().hosts:
            return await self.direct.resolve(name, way, route.client.host, needs_ipv6=needs_ipv6)
        other_family: tuple[str, ...] = ()
        failure: LookupFailed = NoResolver(f"cannot resolve {name}: {choice.ONLY_LOCAL_RESOLVERS}")
        for asker in sorted(self._likely_askers(route, name, way), key=partial(_is_cut_off, way)):
            try:
                source = choice.direct_source(asker, way)
                addresses = await self.direct.resolve(name, way, asker.client, source, needs_ipv6=needs_ipv6)
            except NoResolver:
                continue
            except LookupFailed as error:
                if not is_blocked_here(error):
                    raise
                failure = error  # the client then has the name from another resolver
                continue
            usable = self._credible(route, source.servers[0], source.transport, addresses)
            has_own_family = any((":" in address) == (route.destination.family == 6) for address in usable)
            if has_own_family or (usable and usable == addresses):
                return usable
            other_family = other_family or usable  # a trusted resolver may still confirm the rest
        if other_family:
            return other_family
        raise failure

    async def _ask_upstream(self, route: Route, name: str, way: WayOut, upstream: Upstream) -> tuple[str, ...]:
        problem = NO_RESOLVER
        for asker in self._likely_askers(route, name, way):
            if not (servers := choice.upstream_servers(asker.public_resolver(), upstream.resolver)):
                continue
            try:
                addresses = await self.through_upstream.resolve(upstream, servers, way, asker.client, name)
            except FakeAnswers:
                return await self._ask_instead_of(upstream, route, way, name)
            except NotCarried as error:
                problem = str(error)
                continue
            if usable := self._credible(route, servers[0], "tcp", addresses):
                return usable
        self.report_unchecked(upstream, problem)
        return ()

    async def _ask_instead_of(self, upstream: Upstream, route: Route, way: WayOut, name: str) -> tuple[str, ...]:
        """Look a name up without the upstream, which has fake IPs. Return nothing if that is needless or no better."""
        destination = route.destination
        decision = decide(route.group, name, None, destination.port, route.transport, destination.family)
        if decision.verdict is not Verdict.LOOK_UP:  # UDP prefers an address, but that is no reason to reveal the name
            return ()
        self.say_once(f"fake {upstream.address}", FAKE_UPSTREAM.format(upstream.address))
        try:
            return await real_addresses(partial(self._ask_directly, route, way), name)
        except FakeAnswers:
            self.say_once("fake resolver", FAKE_RESOLVER)
            return ()

    def _likely_askers(self, route: Route, name: str, way: WayOut) -> list[Asker]:
        """Return the client with its own resolver, with none, and with the one that was last asked for the name.

        The last is for a client that asks from its address in the other family.
        """
        own, latest = map(self._noted_resolver, _note_keys(route.group, route.client.host, way.sender, name))
        resolvers = dict.fromkeys((own, None, latest))
        return [Asker(route.group, route.client.host, resolver, "udp") for resolver in resolvers]

    def _noted_resolver(self, key: str) -> Endpoint | None:
        note = self.names.read_note(key)
        family = {8: socket.AF_INET, 20: socket.AF_INET6}.get(len(note))
        return Endpoint(socket.inet_ntop(family, note[4:]), DNS_PORT, int.from_bytes(note[:4])) if family else None

    def _credible(
        self, route: Route, server: Endpoint, transport: Transport, addresses: tuple[str, ...]
    ) -> tuple[str, ...]:
        """Return the addresses that a server can be believed for."""
        asker = Asker(route.group, route.client.host, server, transport)
        is_named = server in host_files().servers or server in self._router.plan.resolvers.values()
        if is_named or (asker.direct_resolver() and not asker.chose_resolver(None)):
            return addresses
        return tuple(address for address in addresses if not _is_opened_by_name(route, address))


def _rejects_some_addresses(rule: NameRule) -> bool:
    takes_one_family = len(rule.destinations.remote) == 1
    return rule.refuses and (rule.lists_addresses or takes_one_family)


def _is_opened_by_name(route: Route, host: str) -> bool:
    """Return whether only the name allows an address. A resolver that the client chose could claim any for it."""
    target = locate(host), route.destination.port, route.transport, route.destination.family
    by_name = decide(route.group, route.name, *target).verdict
    by_address = decide(route.group, None, *target).verdict
    return by_address is Verdict.REJECT and by_name is not Verdict.REJECT


def _is_cut_off(way: WayOut, asker: Asker) -> bool:
    """Return whether the client has no way to its last resolver. Another one has then given it the name."""
    if asker.resolver is None:
        return False
    try:
        way.route_key(socket.SOCK_DGRAM, asker.resolver)
    except (NotAllowed, OSError):
        return True
    return False


def _note_keys(group: SenderGroup, client: str, sender: Sender | None, name: str) -> tuple[str, str]:
    identity = (sender and sender.origin.uid) if group.is_local else client
    return f"client {group.key} {identity}", f"name {group.key} {name}"
