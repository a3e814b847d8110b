"""The sandbox's gateway: the router and the DNS server of ``up``, with the access rules of ``run``.

DNS in the sandbox gives each name a synthetic IP address. When a program connects to that address, the gateway maps it
back to the name.
"""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Awaitable, Callable, Collection
from functools import lru_cache, partial

from meshnet.core.kernel.netlink.sockets import ClientProcesses
from meshnet.core.model.decision import Decision, Verdict
from meshnet.core.model.name_policy import NameDecision, NameRule, SenderGroup
from meshnet.core.model.own_proxy import SYNTHETIC_CIDRS
from meshnet.core.model.ports import Transport
from meshnet.core.model.proxy_address import ProxyAddress
from meshnet.proxy.dns.choice import Asker, upstream_servers
from meshnet.proxy.dns.failures import NotCarried
from meshnet.proxy.dns.fake_addresses import FAKE_UPSTREAM, FakeAnswers, real_addresses
from meshnet.proxy.dns.host_files import host_files
from meshnet.proxy.dns.lookup import CACHE_TTL_SECONDS as CACHE_TTL_SECONDS
from meshnet.proxy.dns.lookup import MAX_CACHE_ENTRIES as MAX_CACHE_ENTRIES
from meshnet.proxy.dns.lookup import CachingResolver as CachingResolver
from meshnet.proxy.dns.search_list import SearchList
from meshnet.proxy.dns.site import Site
from meshnet.proxy.dns.synthetic_addresses import UNASSIGNED_ADDRESS, NameTable
from meshnet.proxy.dns.through_upstream import Upstream
from meshnet.proxy.egress.configured_clients import open_onward
from meshnet.proxy.egress.plan import EgressPlan
from meshnet.proxy.egress.router import CONNECT_TIMEOUT_SECONDS as CONNECT_TIMEOUT_SECONDS
from meshnet.proxy.egress.router import BaseRouter, note_server_address
from meshnet.proxy.egress.state import Route
from meshnet.proxy.events.event import Event
from meshnet.proxy.limited_log import LimitedLog
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.policy import access
from meshnet.proxy.policy.access import AccessRules
from meshnet.proxy.tcp.connections import Connection
from meshnet.proxy.tcp.connector import NotAllowed
from meshnet.proxy.tcp.hello_filter import HelloFilter, describe_site, is_short_form
from meshnet.proxy.tcp.relay import close_with_reset
from meshnet.proxy.upstream.connect import connect
from meshnet.proxy.way_out import OWN_WAY, WayOut
from meshnet.proxy.wire.socks import is_name

LOOPBACK_NAME = "localhost"
LOOPBACK_ADDRESSES = ("127.0.0.1", "::1")
PROXY = "--proxy"
VERDICTS = {"allowed": Verdict.RELAY, "refused": Verdict.REJECT, "needs lookup": Verdict.LOOK_UP}
UNCHECKED = (
    "warning: no resolver can be asked through {}: {}. All names seem to exist, records such as MX and SRV are empty, "
    "and this host looks names up for CIDR rules. Set --resolver to a server that the proxy reaches on TCP port 53"
)


@lru_cache(maxsize=256)
def _as_decision(verdict: str, entry: str, via: str) -> Decision:
    """Return a decision whose rule has the name of the matching entry, such as ``--deny example.org``."""
    is_refused = verdict == "refused"
    rule = NameRule(entry, "reject" if is_refused else "proxy", access.ANYWHERE, via=via)
    return Decision(VERDICTS[verdict], rule, via, entry if is_refused else "")


class SandboxRouter(BaseRouter):
    """Decides by the access rules that hold now, and sends everything through ``proxy`` if there is one."""

    def __init__(
        self,
        get_rules: Callable[[], AccessRules],
        proxy: ProxyAddress | None,
        look_up: Callable[[str], Awaitable[tuple[str, ...]]],
        on_proxy_failure: Callable[[OSError], None],
        search_list: SearchList | None = None,
    ) -> None:
        plan = EgressPlan({}, {PROXY: proxy} if proxy else {}, SYNTHETIC_CIDRS)
        super().__init__(plan, NameTable(), LimitedLog(lambda _: None))
        self.get_rules = get_rules
        self._look_up = look_up
        self._on_proxy_failure = on_proxy_failure
        self._via = PROXY if proxy else ""
        self._proxy_endpoint = (proxy.host, proxy.port) if proxy else None
        self._search_list = search_list

    def route(self, group: SenderGroup, client: Endpoint, destination: Endpoint, transport: Transport) -> Route:
        route = super().route(group, client, destination, transport)
        is_for_proxy = (route.name, destination.port) == self._proxy_endpoint  # it is recognised by that name
        return route if is_for_proxy else self._with_full_name(route)

    def reroute(self, route: Route, host: str, port: int) -> Route:
        return self._with_full_name(super().reroute(route, host, port))

    def _with_full_name(self, route: Route) -> Route:
        if route.name is None or self._search_list is None or not host_files().search_domains:
            return route
        name = self._search_list.name_for_rules(route.name, route.destination.port)
        decision = self.decide(route.group, name, route.destination, route.transport)
        return route._replace(name=name, host=self._search_list.full_name(route.name), decision=decision)

    def route_from(self, client: Endpoint, destination: Endpoint, transport: Transport) -> Route:
        """Return the route of a new connection. Raises OSError, also for a synthetic address without a name."""
        route = self.route(self.get_rules().sender, client, destination, transport)
        if route.name is None and self.names.is_synthetic(destination.host):
            raise ConnectionRefusedError(UNASSIGNED_ADDRESS)
        return route

    def decide(self, _group: SenderGroup, name: str | None, destination: Endpoint, _: Transport, /) -> Decision:
        return self._decision(self.get_rules().check_host(name or destination.host, destination.port))

    def decide_address(self, route: Route, host: str, /) -> Decision:
        return self._decision(self.get_rules().check_addresses((host,), route.destination.port, route.name or ""))

    def _decision(self, result: access.Decision) -> Decision:
        return _as_decision(result.verdict, result.reason, self._via)

    async def find_addresses(self, route: Route, name: str, _way: WayOut, /) -> tuple[str, ...]:
        if is_name(route.host):
            name = route.host
        elif self._search_list:  # an open flow checks whether its server has moved
            name = self._search_list.full_name(name)
        if addresses := await self._look_up(name):
            if route.via:  # many upstreams lack IPv6, whatever this host has, and not all of them say so
                return tuple(sorted(addresses, key=lambda address: ":" in address))
            return addresses
        raise NotAllowed(access.NO_ALLOW_RULE, access.NO_ALLOW_RULE)  # the proxy must not get an unchecked name

    def note_attempt(self, via: str, error: BaseException | None) -> bool:
        if via and isinstance(error, OSError):
            self._on_proxy_failure(error)
        return False

    def check_server_name(self, route: Route, connection: Connection, name: str) -> None:
        """Raise NotAllowed if the rules refuse the TLS server name (SNI) or the host of an HTTP request.

        Without this check, a program could reach a forbidden site that shares an IP address with an allowed one.
        """
        group = self.get_rules().sender
        connection.server_name = name
        if name == route.name or is_short_form(group, name, route.name):
            return
        search_list = self._search_list
        if search_list and "." not in name and search_list.name_for_rules(name, route.destination.port) == route.name:
            return
        decision = self.decide(group, name, route.destination, "tcp")
        if decision.verdict is Verdict.LOOK_UP:
            decision = self.decide_address(route._replace(name=name), connection.address or "")
        if decision.verdict is Verdict.REJECT:
            raise NotAllowed(f"{decision.refusal} ({describe_site(name)})", decision.rejected_by)


class Gateway(Site):
    """Opens connections on behalf of a sandbox, if the access rules allow them.

    ``get_rules`` returns the active rules, which can change at any time. ``processes`` finds the process that owns a
    connection. ``host_ports`` are forwarded from the sandbox's 127.0.0.1 to the host's.
    ``on_proxy_failure`` gets the reason why a connection through ``proxy`` failed. ``resolver`` is asked through
    ``proxy``, and ``notify`` prints a line for the user.
    """

    def __init__(
        self,
        get_rules: Callable[[], AccessRules],
        proxy: ProxyAddress | None,
        processes: ClientProcesses,
        host_ports: Collection[int] = (),
        on_proxy_failure: Callable[[OSError], None] = lambda _: None,
        resolver: Endpoint | None = None,
        notify: Callable[[str], None] = lambda _: None,
    ) -> None:
        super().__init__(search=True)  # the sandbox has no search list of its own
        self._upstream = None if proxy is None else Upstream(proxy, resolver)
        search_list = SearchList(self, get_rules, self._upstream)
        self.search = search_list.find
        self.direct.may_search = search_list.may_search_unseen
        self.router = SandboxRouter(get_rules, proxy, self._look_up, on_proxy_failure, search_list)
        self.names = self.router.names
        self._notify = notify
        self._topics: set[str] = set()
        self._askers: dict[Transport, Asker] = {}
        self._get_rules = get_rules
        self._processes = processes
        self._host_ports = host_ports

    def asker(self, transport: Transport) -> Asker:
        """Return the command as a DNS client, with the rules that hold now."""
        sender = self._get_rules().sender
        asker = self._askers.get(transport)
        if asker is None or asker.group is not sender:
            asker = self._askers[transport] = Asker(sender, "the command", None, transport)
        return asker

    def find_owner(self, event: Event) -> None:
        """Give an event its program and its user. Only a command that runs as root can have several users."""
        transport: Transport = "udp" if event.protocol == "udp" else "tcp"
        with contextlib.suppress(OSError):
            event.process = self._processes.find_process(event.client, event.destination, transport)
        event.uid = event.process.uid if event.process else os.geteuid() or None

    def upstream(self, _decision: NameDecision, /) -> Upstream | None:
        return self._upstream

    def say_once(self, topic: str, text: str) -> None:
        if topic not in self._topics:
            self._topics.add(topic)
            self._notify(text)

    def report_unchecked(self, upstream: Upstream, reason: str, *, loses_records: bool) -> None:
        # Rules for addresses still hold, so most commands lose nothing, and their output should stay their own.
        if loses_records or upstream.resolver is not None:
            self.say_once("unchecked", UNCHECKED.format(upstream.address, reason))

    async def connect(self, connection: Connection) -> socket.socket:
        """Connect to the original destination, set up the check of the TLS server name, and return the socket.

        Raises NotAllowed if the rules refuse the host, and OSError if connecting fails.
        """
        router = self.router
        destination = connection.destination
        # Only the forwarded ports may bypass the access rules and reach the host's localhost.
        if destination.is_loopback and destination.port in self._host_ports:
            return await connect(
                proxy=None,
                host=LOOPBACK_NAME,
                port=destination.port,
                addresses=LOOPBACK_ADDRESSES,
                timeout=CONNECT_TIMEOUT_SECONDS,
            )
        route = router.route_from(connection.client, destination, "tcp")
        route.describe(connection)
        if route.name is not None:
            connection.address = None  # do not log the synthetic address
        return await open_onward(router, self.events, route, connection, self._open_route)

    async def _open_route(self, route: Route, connection: Connection) -> socket.socket:
        router = self.router

        async def connect_onward(final: Route, addresses: tuple[str, ...]) -> socket.socket:
            if not is_name(final.host):
                connection.address = final.host
            return await router.connect(final, addresses)

        upstream = await router.open(route, connect_onward)
        try:
            if not route.via:
                note_server_address(connection, upstream)
            rules = self._get_rules()
            strict = rules.default_deny or not rules.deny.is_empty()
            on_name = partial(self._on_server_name, route, connection)
            connection.filter = HelloFilter(on_name, strict=strict, is_learning=self.events.destinations is not None)
        except BaseException:
            close_with_reset(upstream)
            raise
        return upstream

    def _on_server_name(self, route: Route, connection: Connection, name: str) -> None:
        self.router.check_server_name(route, connection, name)
        if name != route.name:  # one connection can ask for several sites, and its record has only the last
            self.events.announce(connection)

    async def allowed_addresses(self, host: str, port: int) -> tuple[str, ...]:
        """Return the addresses that a connection to ``host`` would try, or () if the proxy would get the name.

        Raises NotAllowed if the host is refused, and OSError if the lookup fails.
        """
        destination = Endpoint(self.names.assign_addresses(host)[0] if is_name(host) else host, port)
        route, addresses = await self.router.resolve(self.router.route_from(destination, destination, "tcp"))
        return addresses if is_name(route.host) else (route.host,)

    async def _look_up(self, name: str) -> tuple[str, ...]:
        """Return the addresses of a name, through the upstream proxy if that is possible. Raises OSError."""
        upstream = self._upstream
        if upstream is not None and not upstream.hides(self._get_rules().sender, name):
            servers = upstream_servers(None, upstream.resolver)
            try:
                return await self.through_upstream.resolve(upstream, servers, OWN_WAY, "", name)
            except FakeAnswers:
                self.say_once("fake", FAKE_UPSTREAM.format(upstream.address))
                return await real_addresses(self.direct.resolve, name)
            except NotCarried as error:
                self.report_unchecked(upstream, str(error), loses_records=False)
        return await self.direct.resolve(name)
