"""Answer the DNS queries of the senders whose rules use names. ``model/name_policy.py`` decides how."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import time
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from meshnet.compiler.intent.host import PRIVATE
from meshnet.kernel.facts import gather_facts
from meshnet.kernel.netns import CURRENT_NAMESPACE
from meshnet.model.cidr import LOOPBACK
from meshnet.model.decision import decide, decide_query, leaves_to_kernel
from meshnet.model.errors import MeshnetError
from meshnet.model.name_policy import Address, NameDecision, SenderGroup, Treatment
from meshnet.model.own_proxy import DNS_PORT
from meshnet.model.ports import Transport
from meshnet.model.proxy_address import ProxyAddress
from meshnet.proxy.dns import forward
from meshnet.proxy.dns.server import LOOPBACK as LOCALHOST_ADDRESSES
from meshnet.proxy.dns.server import RESOLVE_TIMEOUT_SECONDS
from meshnet.proxy.egress.routes import Router, locate
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.upstream.connect import connect
from meshnet.proxy.wire import dns_message as dns

HOLD_MINUTES = 60
"""An address gets another name only after it was unused for this long, which is 60 times its TTL."""

CLIENT_SHARE = 8
"""In that time, one client may add at most one name in this many, so that it can't fill the table."""

MAX_CLIENTS = 4096
HINT_TYPES = (dns.SVCB, dns.HTTPS)
"""These records hold a site's real addresses, and the key that hides its name from the check of the TLS server name."""


class Question(NamedTuple):
    """``resolver`` is the server that the client asked."""

    group: SenderGroup
    client: Endpoint
    resolver: Endpoint
    transport: Transport


class Queries:
    def __init__(self, router: Router) -> None:
        self._router = router
        self._new_names: Counter[tuple[int, str]] = Counter()
        self._period = 0

    def takes(self, group: SenderGroup, destination: Endpoint) -> bool:
        """Return whether traffic for a destination is DNS that the rules captured."""
        is_query = destination.port == DNS_PORT and group.uses_names
        return is_query and not self._router.names.is_synthetic(destination.host)

    async def answer(self, question: Question, message: bytes) -> bytes | None:
        """Return the reply to a DNS message, or None to ignore it."""
        query = dns.parse_query(message)
        if query is None:
            return None
        if query.error_rcode:
            return dns.build_reply(query)
        name = "" if query.is_for_root else query.name
        if name is None:  # no pattern could match it, so it would get past every list
            return dns.build_reply(query, rcode=dns.NO_SUCH_NAME)
        try:
            async with asyncio.timeout(RESOLVE_TIMEOUT_SECONDS):
                return await self._answer_name(question, query, name, message)
        except (OSError, EOFError, ValueError, MeshnetError) as error:
            self._router.log.warn("dns", f"cannot answer {question.client.host} for {name}: {error or 'timed out'}")
            return dns.build_reply(query, rcode=dns.SERVER_FAILURE)

    async def _answer_name(self, question: Question, query: dns.Query, name: str, message: bytes) -> bytes:
        if name == "localhost" or name.endswith(".localhost"):
            return _with_addresses(query, LOCALHOST_ADDRESSES)
        reverse = dns.parse_reverse_name(name)
        if reverse and self._router.names.is_synthetic(reverse):  # the answer would show one client another's names
            return dns.build_reply(query, rcode=dns.NO_SUCH_NAME)
        decision = decide_query(question.group, name)
        if decision.treatment is Treatment.FORWARD or self._stays_local(question, name, reverse, decision):
            return await self._forward(question, message)
        if query.record_type in HINT_TYPES:
            return dns.build_reply(query)
        if decision.treatment is Treatment.FORWARD_IF_DIRECT:
            reply = await self._forward(question, message)
            if all(leaves_to_kernel(question.group, locate(one)) for one in dns.answered_addresses(reply)):
                return reply
        if query.record_type in (dns.A, dns.AAAA) and name:
            return await self._answer_with_synthetic(question, query, name, decision)
        return await self._answer_other_type(question, query, decision, message)

    def _stays_local(self, question: Question, name: str, reverse: str | None, decision: NameDecision) -> bool:
        """Return whether a name is for the local network, or is an upstream's, which the proxy itself must resolve."""
        upstreams = self._router.plan.upstreams.values()
        if question.group.is_local and any(isinstance(one, ProxyAddress) and one.host == name for one in upstreams):
            return True
        if reverse is None:
            is_local_name = bool(name) and question.group.keeps_local_name(name, decision)
        else:
            is_local_name = _is_near(locate(reverse)) and question.group.keeps_local_names(decision)
        return is_local_name and _is_near(locate(question.resolver.host)) and _may_ask_resolver(question)

    async def _answer_with_synthetic(
        self, question: Question, query: dns.Query, name: str, decision: NameDecision
    ) -> bytes:
        if decision.treatment is Treatment.LOOK_UP:
            try:
                addresses = await self._router.resolver.resolve(name)
            except ConnectionError:
                return dns.build_reply(query, rcode=dns.NO_SUCH_NAME)
            if question.group.is_local and all(Endpoint(one, 0).is_loopback for one in addresses):
                return _with_addresses(query, addresses)  # such as the host's own name in /etc/hosts
        elif decision.treatment is Treatment.REJECT and decision.rule:
            self._router.usage.count(decision.rule.label, name, is_name=True, is_refused=True, connections=0)
        if (4 if query.record_type == dns.A else 6) not in decision.families:
            return dns.build_reply(query)
        return _with_addresses(query, self._assign(question, name))

    def _assign(self, question: Question, name: str) -> tuple[str, str]:
        names, period = self._router.names, int(time.monotonic()) // 60 // HOLD_MINUTES
        if not names.has_name(name):
            if period != self._period or len(self._new_names) > MAX_CLIENTS:
                self._period, self._new_names = period, Counter()
            client = question.group.port, "" if question.group.is_local else question.client.host
            if self._new_names[client] >= names.capacity // CLIENT_SHARE:
                raise OSError(f"it has asked for {self._new_names[client]:,} new names within {HOLD_MINUTES} minutes")
            self._new_names[client] += 1
        return names.assign_addresses(name)

    async def _answer_other_type(
        self, question: Question, query: dns.Query, decision: NameDecision, message: bytes
    ) -> bytes:
        """Answer for records such as MX. An upstream can carry the query only to a resolver that it may reach."""
        if decision.treatment is Treatment.LOOK_UP:
            return await self._forward(question, message)
        rule = decide(question.group, None, locate(question.resolver.host), DNS_PORT, "tcp").rule
        if decision.treatment is not Treatment.UPSTREAM or not (rule and rule.via):
            return dns.build_reply(query)
        upstream = self._router.upstream(rule.via)
        with await connect(upstream, question.resolver.host, DNS_PORT, (), RESOLVE_TIMEOUT_SECONDS) as tunnel:
            tunnel.setblocking(False)
            reply = await forward.ask_over_stream(tunnel, message)
        is_too_long = question.transport == "udp" and len(reply) > query.max_reply_bytes
        return dns.truncated_reply(query) if is_too_long else reply

    async def _forward(self, question: Question, message: bytes) -> bytes:
        """Ask the client's resolver. If the rules keep the client from it, a query must not carry data there either."""
        *earlier, last = (question.resolver,) if _may_ask_resolver(question) else _host_resolvers()
        for resolver in earlier:
            with contextlib.suppress(OSError, EOFError):
                return await forward.ask_resolver(resolver, question.transport, message)
        return await forward.ask_resolver(last, question.transport, message)


def _with_addresses(query: dns.Query, addresses: tuple[str, ...]) -> bytes:
    is_for_addresses = query.record_type in (dns.A, dns.AAAA)
    return dns.build_reply(query, dns.address_records(query.record_type, addresses) if is_for_addresses else ())


def _may_ask_resolver(question: Question) -> bool:
    if question.resolver.may_reach_loopback and not question.group.is_local:
        return False
    rule = decide(question.group, None, locate(question.resolver.host), DNS_PORT, question.transport).rule
    return rule is None or (rule.action in ("direct", "proxy") and not rule.via)


def _is_near(address: Address) -> bool:
    is_private = any(first <= address.number <= last for first, last in PRIVATE.ranges(address.family))
    return is_private or address.place != "remote" or LOOPBACK[address.family].contains(*address[:2])


def _host_resolvers() -> Iterator[Endpoint]:
    return (Endpoint(address, DNS_PORT) for address in _read_resolvers(int(time.monotonic())))


@functools.lru_cache(maxsize=1)
def _read_resolvers(_second: int) -> tuple[str, ...]:
    return tuple(cidr.address for cidr in gather_facts(CURRENT_NAMESPACE).resolvers) or LOCALHOST_ADDRESSES[:1]
