"""Test the upstreams and resolvers that keep clients waiting, and go on testing those that fail until they recover.

Nothing is sent while clients get their answers. A test tells a broken upstream or resolver from one broken destination.

These are the tests, as the other side's log shows them:

- An upstream: A request for ``0.0.0.0:0``, which it should refuse.
- An upstream that missed a site: Connections without data to a few recent sites, or ``OPTIONS /`` where CONNECT is
  forbidden. One success passes.
- An HTTP upstream that refused the login: A request for ``meshnet.invalid:443``.
- A resolver: A query for the NS records of the root.

After a refused login, the pause between tests doubles from 30 seconds to five minutes, because an upstream may lock the
account. A new password is used at once.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from meshnet.core.model.errors import NotAllowed
from meshnet.core.model.text import printable
from meshnet.proxy.dns.choice import is_on_this_host
from meshnet.proxy.dns.failures import LookupFailed, TooManyLookups, UpstreamDown
from meshnet.proxy.dns.host_files import host_files
from meshnet.proxy.dns.resolver import Resolver, Result, ServerGroup
from meshnet.proxy.dns.through_upstream import Upstream
from meshnet.proxy.egress.routes import Router
from meshnet.proxy.egress.upstream_states import UpstreamState
from meshnet.proxy.egress.usage import MAX_REASON_LENGTH
from meshnet.proxy.upstream.liveness import check_site, check_upstream
from meshnet.proxy.upstream.reach import Site
from meshnet.proxy.upstream_failures import failure_kind
from meshnet.proxy.wire import dns_message as wire

TICK_SECONDS = 0.5
PATIENCE_SECONDS = 2.0
"""How long a client may wait before its upstream or resolver is tested."""

TEST_SECONDS = 5.0
PAUSE_SECONDS = 2.0
SITE_SECONDS = 8.0
SITE_STAGGER_SECONDS = 0.25
HOLD_SECONDS = 6.0
"""How long a test's tunnel must stay open if the upstream confirms early. It may take five seconds to give up."""

MIN_LOGIN_PAUSE_SECONDS = 30.0
MAX_LOGIN_PAUSE_SECONDS = 300.0
"""A refused login is repeated ever more rarely, because the upstream may lock the account."""

RESOLVERS = "the resolvers"
"""The name under which all resolvers behind an upstream count as one site."""

FORGET_SECONDS = 600.0
MAX_RESOLVERS = 32
MIN_ERROR_REPLIES = 3
RECURSION_DESIRED = 0x0100
ROOT_SERVERS = b"\0" + wire.QUESTION_FIELDS.pack(wire.NS, wire.CLASS_IN)


@dataclass(slots=True)
class _Trouble:
    """What clients have met at a resolver since its last good answer. ``reason`` is set once a test has failed too."""

    last: float
    tested_at: float = 0.0
    error_replies: int = 0
    reason: str = ""


class Monitor:
    """Runs one worker's tests. ``share`` exchanges the upstreams' states with the other workers."""

    def __init__(self, router: Router, resolver: Resolver, share: Callable[[], None] = lambda: None) -> None:
        self._share = share
        self._router = router
        self._resolver = resolver
        self._troubles: dict[ServerGroup, _Trouble] = {}
        self._tests: dict[object, asyncio.Task[None]] = {}
        self._query_ids = itertools.cycle(range(1, 1 << 16))
        self._own_query: dict[ServerGroup, bytes] = {}
        resolver.on_trouble = self._note_trouble

    async def run(self) -> None:
        try:
            while True:
                await asyncio.sleep(TICK_SECONDS)
                self._share()
                self._start_tests(time.monotonic())
        finally:
            for task in list(self._tests.values()):
                task.cancel()

    def report(self) -> dict[str, Any]:
        """Return the state of each upstream, the resolvers that fail, and whether the table of names is full."""
        self._share()
        now = time.monotonic()
        upstreams = self._router.upstreams
        resolvers = [
            {
                "servers": [server.host for server in source.servers],
                "via": self._upstreams_of(source),
                "reason": trouble.reason,
            }
            for source, trouble in self._troubles.items()
            if trouble.reason and self._is_troubled(source, now)
        ]
        return {
            "upstreams": {name: state.report(now) for name, state in upstreams.items()},
            "resolvers": resolvers,
            "names_full": self._router.lookups.is_table_full(),
        }

    def _start_tests(self, now: float) -> None:
        for name, state in self._router.upstreams.items():
            state.reach.miss_overdue(now - PATIENCE_SECONDS)
            state.review()
            if state not in self._tests and _needs_test(state, now):
                self._start(state, self._test_upstream(name, state))
            if (state, "uplink") not in self._tests and _needs_uplink_test(state, now):
                self._start((state, "uplink"), self._test_uplink(name, state))
        for source, trouble in list(self._troubles.items()):
            if not self._is_troubled(source, now):
                del self._troubles[source]
            elif source not in self._tests and (trouble.reason or trouble.last > trouble.tested_at):
                trouble.tested_at = now
                self._start(source, self._test_resolver(source, trouble))

    def _start(self, subject: object, test: Coroutine[Any, Any, None]) -> None:
        task = self._tests[subject] = asyncio.create_task(test)
        task.add_done_callback(lambda _: self._tests.pop(subject))

    async def _test_upstream(self, name: str, state: UpstreamState) -> None:
        started = time.monotonic()
        checks_login = state.failure is not None and state.failure.kind == "login"
        assert state.way is not None and not isinstance(state.address, str)
        try:
            await check_upstream(state.address, state.way, TEST_SECONDS, checks_login=checks_login)
        except NotAllowed:  # the sender may not reach it now, as while its VPN is down
            state.waiting_since = 0.0
            state.is_suspect = False
        except OSError as error:
            is_news = state.reached_at < started and self._router.upstreams.get(name) is state
            if is_news and (kind := failure_kind(error)):
                if state.failure is None:
                    self._router.log_upstream_failure(name, error)
                state.fail(kind, error)
        else:
            has_new_login_failure = not checks_login and state.failure is not None and state.failure.kind == "login"
            if not has_new_login_failure:
                state.succeed()
        self._share()
        await asyncio.sleep(PAUSE_SECONDS)

    async def _test_uplink(self, name: str, state: UpstreamState) -> None:
        """Ask an upstream for the sites that clients have lately used. It is out if it reaches none of them."""
        started = time.monotonic()
        reach = state.reach
        sites = [site for site in reach.sites_to_test() if self._may_test(site, name)]
        if not reach.are_enough(sites):
            if state.lacks_uplink:  # the rules have changed, so only clients can tell
                reach.passed_at = started
            return
        try:
            error = await _try_sites(state, sites)
        except NotAllowed:  # the sender may not reach the upstream now
            pass
        else:
            if error is None:
                reach.passed_at = started
                state.review()
            elif reach.passed_at < started and self._router.upstreams.get(name) is state:
                self._note_outage(name, state, len(sites), error)
        self._share()
        await asyncio.sleep(PAUSE_SECONDS)

    def _may_test(self, site: Site, via: str) -> bool:
        is_resolver = site.name == RESOLVERS
        return is_resolver or self._router.still_relays(site, via)

    def _note_outage(self, name: str, state: UpstreamState, site_count: int, error: OSError) -> None:
        if failure_kind(error) not in (None, "silent", "closed"):  # the upstream itself is at fault
            self._router.note_attempt(name, error)
            return
        outage = ConnectionError(f"it reached none of {site_count} sites: {error}")
        if state.failure is None:
            self._router.log_upstream_failure(name, outage)
        if state.failure is None or state.lacks_uplink:
            state.fail("uplink", outage)

    def _note_trouble(self, source: ServerGroup, message: bytes, result: Result | None) -> None:
        """Note a query that has failed, or with None one that is overdue."""
        cause = result.__cause__ if isinstance(result, LookupFailed) else None
        if isinstance(cause, NotAllowed) or message is self._own_query.get(source):
            return
        has_replied = result is not None and not isinstance(result, LookupFailed)
        if not has_replied:
            for name in self._upstreams_of(source):
                state = self._router.upstreams[name]
                state.way = source.way
                state.is_suspect = True
                if isinstance(cause, UpstreamDown):
                    self._router.note_attempt(name, cause)
                elif source.heard_at:  # while lookups fail, clients that use names never get as far as a site
                    server = next(iter(source.heard_at))
                    state.reach.missed.add(Site(RESOLVERS, server.host, server.port), time.monotonic())
        if not self._is_relied_on(source):
            return
        now = time.monotonic()
        trouble = self._troubles.get(source)
        if trouble is None or trouble.last < source.answered_at:
            if trouble is None and len(self._troubles) >= MAX_RESOLVERS:
                return
            trouble = self._troubles[source] = _Trouble(now)
        trouble.last = now
        trouble.error_replies += has_replied

    def _upstreams_of(self, source: ServerGroup) -> list[str]:
        if not isinstance(source.tunnel, Upstream):
            return []
        return [name for name, state in self._router.upstreams.items() if state.address == source.tunnel.address]

    def _is_relied_on(self, source: ServerGroup) -> bool:
        """Return whether this host or a spec names the servers. A client's own choice must not fail the proxy."""
        if source.tunnel is not None and not (source.heard_at and self._upstreams_of(source)):
            return False  # names go unchecked instead
        try:
            if not source.heard_at and source.transport != host_files().transport:
                return False  # a client chose this transport, which the resolver may never have served
            named = (*host_files().servers, *self._router.plan.resolvers.values())
            return all(
                server in named or (server in source.heard_at and is_on_this_host(server.host))
                for server in source.servers
            )
        except OSError:
            return False

    def _is_troubled(self, source: ServerGroup, now: float) -> bool:
        last = self._troubles[source].last
        return source.answered_at < last and now - last < FORGET_SECONDS and self._is_relied_on(source)

    async def _test_resolver(self, source: ServerGroup, trouble: _Trouble) -> None:
        # The id keeps the cache from answering.
        message = wire.HEADER.pack(next(self._query_ids), RECURSION_DESIRED, 1, 0, 0, 0) + ROOT_SERVERS
        results: asyncio.Queue[Result] = asyncio.Queue()
        self._own_query[source] = message
        self._resolver.ask(source, message, len(ROOT_SERVERS), "meshnet", results.put_nowait)
        waiting = asyncio.ensure_future(results.get())
        try:
            if not (await asyncio.wait([waiting], timeout=TEST_SECONDS))[0]:
                trouble.reason = f"no answer within {TEST_SECONDS:g} s"
            result = await waiting
        finally:
            waiting.cancel()
            del self._own_query[source]
        if not isinstance(result, LookupFailed):
            # A resolver for local names refuses this query although it works, so only the clients' replies can tell.
            has_error = result.rcode not in (wire.NO_ERROR, wire.NO_SUCH_NAME)
            fails_clients = has_error and trouble.error_replies >= MIN_ERROR_REPLIES
            trouble.reason = f"it answers every query with an error (rcode {result.rcode})" if fails_clients else ""
        elif not isinstance(result, TooManyLookups) and not isinstance(result.__cause__, NotAllowed):
            trouble.reason = printable(str(result), MAX_REASON_LENGTH)
        await asyncio.sleep(PAUSE_SECONDS)


def _needs_test(state: UpstreamState, now: float) -> bool:
    if state.way is None or isinstance(state.address, str):
        return False
    failure = state.failure
    if failure is None or state.lacks_uplink:
        return state.is_suspect or 0 < state.waiting_since <= now - PATIENCE_SECONDS
    if failure.kind != "login" or not state.address.user:
        return True
    pause = min(max(failure.last - failure.first, MIN_LOGIN_PAUSE_SECONDS), MAX_LOGIN_PAUSE_SECONDS)
    return now - failure.last >= pause


def _needs_uplink_test(state: UpstreamState, now: float) -> bool:
    if state.way is None or isinstance(state.address, str):
        return False
    if state.failure is None:
        return state.reach.are_enough(state.reach.sites_to_test())
    return state.lacks_uplink and now - state.failure.last >= PAUSE_SECONDS


async def _try_sites(state: UpstreamState, sites: list[Site]) -> OSError | None:
    """Return None as soon as the upstream reaches one of the sites, or else the last error. Raises NotAllowed."""
    hold_seconds = HOLD_SECONDS if state.reach.confirms_early else 0.0

    async def attempt(position: int, site: Site) -> OSError | NotAllowed | None:
        assert state.way is not None and not isinstance(state.address, str)
        await asyncio.sleep(position * SITE_STAGGER_SECONDS)  # the first one usually works
        try:
            await check_site(state.address, state.way, site, SITE_SECONDS, hold_seconds)
        except (OSError, NotAllowed) as error:
            return error
        return None

    attempts = [asyncio.create_task(attempt(position, site)) for position, site in enumerate(sites)]
    result = None
    try:
        for finished in asyncio.as_completed(attempts):
            result = await finished
            if not isinstance(result, OSError):
                break
    finally:
        for task in attempts:
            task.cancel()
    if isinstance(result, NotAllowed):
        raise result
    return result
