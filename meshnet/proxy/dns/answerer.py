"""Answer the DNS queries of ``run`` and ``up``, as ``model/decision.py`` decides for their names."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import time
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from typing import Any

from meshnet.model.decision import decide_query, leaves_to_kernel
from meshnet.model.errors import MeshnetError, NotAllowed
from meshnet.model.name_policy import NameDecision, Treatment
from meshnet.proxy.dns import choice
from meshnet.proxy.dns.cache import Cache
from meshnet.proxy.dns.channels import connect_stream, framed, receive_message
from meshnet.proxy.dns.choice import Asker
from meshnet.proxy.dns.failures import LookupFailed, NotCarried, TooManyLookups, UpstreamDown
from meshnet.proxy.dns.host_files import LOOPBACK, host_files, is_localhost
from meshnet.proxy.dns.lookup import NameAddresses, read_addresses
from meshnet.proxy.dns.resolver import (
    MAX_WAITING_PER_CLIENT,
    RECORD_BYTES,
    TIMEOUT_SECONDS,
    Result,
    running_resolver,
)
from meshnet.proxy.dns.site import ReportRefusal, Site
from meshnet.proxy.dns.through_upstream import RETRY_SECONDS, Upstream
from meshnet.proxy.local_addresses import locate
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.way_out import OWN_WAY, WayOut
from meshnet.proxy.wire import dns_message as wire
from meshnet.proxy.wire.dns_message import TTL_SECONDS, Query
from meshnet.proxy.wire.dns_records import BLOCKED, Reply, negative_reply, shared_request, spellings

HINT_TYPES = (wire.SVCB, wire.HTTPS)
"""These records hold a site's real addresses, and the key that hides its name from the check of the TLS server name."""

FAMILY_OF_TYPE = {wire.A: 4, wire.AAAA: 6}
SHORT_TTL_SECONDS = 2
"""For an answer that a change of the rules or of a file would end."""

FIRST_PAUSE_SECONDS = 0.001
MAX_QUERY_BYTES, MEMORY_BYTES = 4096, 8 << 20
UNKNOWN_NAME = (
    "{} doesn't exist for the public resolver that was asked through {}. "
    "For names that only the upstream's network knows, name its resolver with --resolver or names.resolver"
)
ERRORS = (OSError, ValueError, MeshnetError, NotAllowed)

Send = Callable[[bytes], None]
Earlier = tuple[float, bytes | Reply, ReportRefusal | None]
"""Until when a reply may be repeated, the reply, and what to report each time."""


class Answerer:
    """Replies are remembered for each ``Asker`` object, so new rules must come with new ones."""

    def __init__(self, site: Site) -> None:
        self.site, self.resolver = site, running_resolver()
        self.earlier: Cache[tuple[Asker, bytes], Earlier] = Cache(MEMORY_BYTES)
        self.tasks: dict[asyncio.Task[NameAddresses], str] = {}

    def repeat(self, asker: Asker, port: int, message: bytes, now: float) -> bytes | None:
        """Return the reply if it is known without reading the query, because the client has sent the same before."""
        earlier = self.earlier.get((asker, message[2:]))
        if earlier is None or now >= earlier[0]:
            return None
        _, reply, report = earlier
        if report is not None:
            report(port)
        return message[:2] + (reply if isinstance(reply, bytes) else reply.aged(now))[2:]

    def answer(self, asker: Asker, port: int, message: bytes, send: Send) -> bool:
        """Call ``send`` once with the reply, now or later. Return False instead if the message is no query."""
        query = wire.parse_query(message)
        if query is None or len(message) > MAX_QUERY_BYTES:
            return False
        if query.error_rcode == wire.NOT_IMPLEMENTED and asker.group.is_local:
            # For another host's update, the server would see this host's address, and might trust it.
            query = wire.parse_other_operation(message) or query
        if query.error_rcode:
            send(wire.build_reply(query))
        else:
            question = _Question(self, asker, query, message, send)
            question.attempt(question.start, port)
        return True

    def transfer(self, asker: Asker, message: bytes) -> AsyncIterator[bytes] | None:
        """Return the replies to a zone transfer that no rule takes, or None for any other message. Raises OSError."""
        query = wire.parse_query(message)
        if query is None or query.record_type not in wire.TRANSFER_TYPES or query.name is None:
            return None
        server = asker.direct_resolver()
        if server is None or (choice.is_on_this_host(server.host) and not asker.group.is_local):
            return None
        is_untouched = decide_query(asker.group, query.name).treatment is Treatment.FORWARD
        return _all_replies(server, self.site.way(asker, query.name), message) if is_untouched else None


async def _all_replies(server: Endpoint, way: WayOut, message: bytes) -> AsyncIterator[bytes]:
    with await asyncio.wait_for(connect_stream(server, way), TIMEOUT_SECONDS) as sock:
        await asyncio.get_running_loop().sock_sendall(sock, framed(message))
        with contextlib.suppress(EOFError, TimeoutError):
            while True:
                yield await asyncio.wait_for(receive_message(sock), TIMEOUT_SECONDS)


class _Question:
    """One query on the way to its reply. Each step either replies, or starts a lookup that calls the next one."""

    __slots__ = ("answerer", "asker", "decision", "message", "name", "query", "send", "site")
    decision: NameDecision

    def __init__(self, answerer: Answerer, asker: Asker, query: Query, message: bytes, send: Send) -> None:
        self.answerer, self.site, self.asker = answerer, answerer.site, asker
        self.query, self.message, self.send = query, message, send
        self.name = query.name or spellings(query.question)[0]

    def attempt(self, step: Callable[[Any], None], argument: object) -> None:
        try:
            step(argument)
        except ERRORS as error:
            self.site.report_failure(self.asker, self.name, error)
            rcode = wire.REFUSED if isinstance(error, TooManyLookups) else wire.SERVER_FAILURE
            self.send(wire.build_reply(self.query, rcode=rcode))

    def start(self, port: int) -> None:
        if self.site.real_answers and self.query.record_type in FAMILY_OF_TYPE:
            self.name = self.site.real_answers.original_name(self.asker.group, self.name)
        name = self.name
        reverse = wire.parse_reverse_name(name) if name.endswith(".arpa") else None
        self.decision = decide_query(self.asker.group, name) if self.query.name else self._decide_unusual_name()
        treatment = self.decision.treatment
        if is_localhost(name):
            self._reply_with(LOOPBACK, TTL_SECONDS)
        elif reverse and self.site.names.is_synthetic(reverse):
            self._reply_to_reverse(reverse)
        elif self.query.record_type in wire.TRANSFER_TYPES:
            self.send(wire.build_reply(self.query, rcode=wire.REFUSED))
        elif treatment is Treatment.FORWARD or self._stays_local(reverse):
            self._forward(self._pass_on, is_untouched=True)
        elif own := self._own_addresses():
            self._reply_with(own, SHORT_TTL_SECONDS)
        elif treatment is Treatment.REJECT:
            self._reject(port)
        else:
            self._answer_allowed()

    def _decide_unusual_name(self) -> NameDecision:
        """Decide for a name that is no host name. It must not smuggle one past the rules that they treat otherwise."""
        exact, careless = (decide_query(self.asker.group, text) for text in spellings(self.query.question))
        return exact if exact == careless else NameDecision(Treatment.REJECT, careless.rule or exact.rule)

    def _stays_local(self, reverse: str | None) -> bool:
        """Return whether a name is for the local network, or is an upstream's, which the proxy itself must resolve."""
        group, name = self.asker.group, self.name
        if group.is_local and name in self.site.upstream_names:
            return True
        if reverse is None:
            is_local_name = bool(self.query.name) and group.keeps_local_name(name, self.decision)
        else:
            is_local_name = choice.is_near(reverse) and group.keeps_local_names(self.decision)
        resolver = self.asker.direct_resolver() if is_local_name else None
        return resolver is not None and choice.is_near(resolver.host)

    def _own_addresses(self) -> Sequence[str]:
        """Return the addresses that /etc/hosts gives one of this host's own names, unless a rule lists that name."""
        group, addresses = self.asker.group, host_files().hosts.get(self.name)
        if not addresses or group.is_sandbox or self.query.record_type not in FAMILY_OF_TYPE:
            return ()
        usable = [one for one in addresses if group.is_local or not Endpoint(one, 0).is_loopback]
        return usable if self._bypasses_proxy(usable) else ()

    def _bypasses_proxy(self, addresses: Sequence[str]) -> bool:
        """Return whether only a rule for ``any`` took the name, and its addresses are such as ``any`` leaves out."""
        group = self.asker.group
        if group.is_sandbox or not all(map(choice.is_on_this_host, addresses)) or group.listing(self.name):
            return False
        return all(leaves_to_kernel(group, locate(one)) for one in addresses)

    def _reply_to_reverse(self, address: str) -> None:
        # With several clients, the answer would show one of them another's names.
        name = self.site.names.find_name(address) if self.asker.group.is_sandbox else None
        if name and self.query.record_type == wire.PTR:
            self.send(wire.build_reply(self.query, [wire.ptr_record(name)]))
        else:
            self._reply_without_records(wire.NO_ERROR if name else wire.NO_SUCH_NAME, 0)

    def _reject(self, port: int) -> None:
        query = self.query
        report = self.site.refusal(self.asker, self.name, self.decision, int(query.record_type == wire.A))
        if report is None:
            self._reply_with_synthetic(TTL_SECONDS)
            return
        report(port)
        rcode = wire.NO_ERROR if query.is_for_root else wire.NO_SUCH_NAME
        self._reply(negative_reply(query, rcode, SHORT_TTL_SECONDS, BLOCKED), TTL_SECONDS, report)

    def _answer_allowed(self) -> None:
        query, decision = self.query, self.decision
        is_for_address = query.record_type in FAMILY_OF_TYPE and query.name is not None
        only_by_address = decision.rule is None  # ``run --allow CIDR`` allows a name's addresses, and no other record
        if query.flags & wire.OPCODE_MASK:
            self.send(wire.build_reply(query, rcode=wire.NOT_IMPLEMENTED))
        elif query.record_type in HINT_TYPES or (only_by_address and not is_for_address):
            self._reply_without_records(wire.NO_ERROR, TTL_SECONDS)
        elif decision.treatment is Treatment.FORWARD_IF_DIRECT:
            self._forward(self._admit if self.asker.group.admits else self._pass_on_if_direct)
        elif decision.treatment is Treatment.UPSTREAM or self.asker.group.is_sandbox:
            self._ask_through_upstream(is_for_address=is_for_address)
        else:
            self._ask_directly(is_for_address=is_for_address)

    def _forward(self, step: Callable[[Result], None], *, is_untouched: bool = False) -> None:
        """Ask the client's resolver, or the host's if the rules keep the client from its own."""
        asker, query, way = self.asker, self.query, self.site.way(self.asker, self.name)
        source = choice.forwarding_source(asker, way, self.site.configured_resolver, int(time.monotonic()))
        is_verbatim = query.has_records and is_untouched and asker.direct_resolver()  # a signature covers every byte
        if query.flags & wire.OPCODE_MASK and not is_verbatim:
            raise NotAllowed("the rules keep it from the server that it wants to update")
        request = self.message if is_verbatim else shared_request(query, with_options=is_untouched)
        self.answerer.resolver.ask(source, request, len(query.question), asker.client, partial(self.attempt, step))

    def _pass_on(self, result: Result, *, may_repeat: bool = True) -> None:
        if isinstance(result, LookupFailed):
            raise result
        query, now = self.query, time.monotonic()
        reply = result.aged(now) if result.expires > now else result.message
        if len(reply) > query.max_reply_bytes and self.asker.transport == "udp":
            reply = wire.truncated_reply(query)
        elif reply[5] and not reply.startswith(query.question, wire.HEADER.size):  # clients check their own capitals
            reply = reply[: wire.HEADER.size] + query.question + reply[wire.HEADER.size + len(query.question) :]
        elif may_repeat and result.expires > now:
            size = len(reply) + RECORD_BYTES * len(result.records)
            self._remember((min(result.expires, now + TTL_SECONDS), result, None), size)
        self.send(self.message[:2] + reply[2:])

    def _pass_on_if_direct(self, result: Result) -> None:
        addresses = () if isinstance(result, LookupFailed) else wire.record_addresses(result.message, result.answers)
        if all(leaves_to_kernel(self.asker.group, locate(one)) for one in addresses):
            self._pass_on(result)
        else:
            self._relay_instead(result)

    def _admit(self, result: Result, *, pause: float = FIRST_PAUSE_SECONDS) -> None:
        """Pass a reply on once the kernel has its addresses. A resolver that the client chose could claim any."""
        if isinstance(result, LookupFailed):
            raise result
        answers, asker, name = self.site.real_answers, self.asker, self.name
        assert answers is not None
        is_trusted = not asker.chose_resolver(self.site.configured_resolver)
        elements = answers.needed_elements(asker.group, name, result)
        if elements and not is_trusted:
            self.asker = dataclasses.replace(asker, resolver=None)
            self._forward(self._admit)
            return
        try:
            is_direct = elements is not None and (not elements or answers.admit(name, elements, result))
        except BlockingIOError:
            if pause > TIMEOUT_SECONDS:
                raise
            again = partial(self._admit, pause=2 * pause)
            asyncio.get_running_loop().call_later(pause, self.attempt, again, result)
            return
        if is_trusted:
            answers.note_aliases(asker.group, name, result)
        if is_direct:
            self._pass_on(result, may_repeat=False)
        else:
            self._relay_instead(result)

    def _relay_instead(self, result: Result) -> None:
        self._note_own_way(self.site.way(self.asker, self.name))
        seconds = read_addresses(result).expires - time.monotonic()
        self._reply_with_synthetic(0 if self.asker.group.admits else seconds)  # the next lookup may be admitted

    def _ask_directly(self, *, is_for_address: bool) -> None:
        if not is_for_address:
            self._forward(self._pass_on)
            return
        asker, name, files, way = self.asker, self.name, host_files(), self.site.way(self.asker, self.name)
        self._note_own_way(way)
        if addresses := files.hosts.get(name):
            self._reply_as_found(NameAddresses(addresses, True, time.monotonic() + SHORT_TTL_SECONDS))
        elif self.site.direct.search or (files.needs_libc(name) and way is OWN_WAY):
            self._look_up_in_steps()
        else:
            source = choice.lookup_source(asker, way, self.site.configured_resolver, int(time.monotonic()))
            done = partial(self.attempt, self._on_addresses)
            self.answerer.resolver.ask_in_full(source, asker.client, wire.plain_request(self.query), done)

    def _note_own_way(self, way: WayOut) -> None:
        if way is not OWN_WAY:
            self.site.remember_resolver(self.asker, self.name)

    def _look_up_in_steps(self) -> None:
        tasks, client = self.answerer.tasks, self.asker.client
        if len(tasks) >= MAX_WAITING_PER_CLIENT and list(tasks.values()).count(client) >= MAX_WAITING_PER_CLIENT:
            raise self.answerer.resolver.refuse(client)
        task = asyncio.create_task(self.site.direct.find(self.name, OWN_WAY, client))
        tasks[task] = client
        task.add_done_callback(partial(self.attempt, self._on_task_done))

    def _on_task_done(self, task: asyncio.Task[NameAddresses]) -> None:
        del self.answerer.tasks[task]
        if not task.cancelled():
            self._reply_as_found(task.result())

    def _on_addresses(self, result: Result) -> None:
        self._reply_as_found(read_addresses(result))

    def _ask_through_upstream(self, *, is_for_address: bool) -> None:
        asker, site, query, name = self.asker, self.site, self.query, self.name
        try:
            upstream = site.upstream(self.decision)
        except UpstreamDown:
            if not is_for_address:
                raise
            self._reply_with_synthetic(0)
            return
        if upstream is None:
            self._ask_directly(is_for_address=is_for_address)
            return
        is_hidden = upstream.hides(asker.group, name)
        if is_for_address and (is_hidden or name in host_files().hosts):
            self._reply_with_synthetic(TTL_SECONDS)
            return
        servers = choice.servers_for_query(asker, upstream.resolver, is_for_address, int(time.monotonic()))
        if is_hidden and not (servers and choice.is_near(servers[0].host) and upstream.resolver is None):
            self._reply_without_records(wire.NO_ERROR, TTL_SECONDS)
            return
        if is_for_address and servers == (asker.resolver,):
            site.remember_resolver(asker, name)
        request = wire.plain_request(query) if is_for_address else shared_request(query, with_options=False)
        done = partial(self.attempt, partial(self._on_upstream_result, upstream, is_for_address))
        way = site.way(asker, name)
        site.through_upstream.ask(upstream, servers, way, asker.client, request, len(query.question), done)

    def _on_upstream_result(self, upstream: Upstream, is_for_address: bool, result: Result) -> None:
        if isinstance(result, NotCarried):
            self.site.report_unchecked(upstream, str(result), loses_records=not is_for_address)
            self._reply_with_synthetic(RETRY_SECONDS if is_for_address else 0)
        elif not is_for_address:
            self._pass_on(result)
        elif isinstance(result, UpstreamDown):  # the connection then fails, and is logged with the reason
            self._reply_with_synthetic(0)
        else:
            answer = read_addresses(result)
            if not answer.exists and upstream.resolver is None:
                self.site.say_once("unknown name", UNKNOWN_NAME.format(self.name, upstream.address))
            self._reply_as_found(answer, is_direct=False)

    def _reply_as_found(self, answer: NameAddresses, *, is_direct: bool = True) -> None:
        """Reply with a synthetic address only where the name has a real one."""
        addresses, seconds, group = answer.addresses, answer.expires - time.monotonic(), self.asker.group
        may_be_real = is_direct and addresses
        if may_be_real and group.is_local and all(Endpoint(one, 0).is_loopback for one in addresses):
            self._reply_with(LOOPBACK if group.is_sandbox else addresses, seconds)
        elif may_be_real and self._bypasses_proxy(addresses):
            self._reply_with(addresses, seconds)
        elif (self.query.record_type == wire.AAAA) in [":" in one for one in addresses]:
            self._reply_with_synthetic(seconds)
        else:
            self._reply_without_records(wire.NO_ERROR if answer.exists else wire.NO_SUCH_NAME, seconds)

    def _reply_with_synthetic(self, seconds: float) -> None:
        query, family = self.query, FAMILY_OF_TYPE.get(self.query.record_type)
        if query.name is None or family not in self.decision.families:
            self._reply_without_records(wire.NO_ERROR, min(seconds, SHORT_TTL_SECONDS))
        else:
            address = self.site.assign(self.asker, self.name)[family == 6]
            self._reply(wire.build_reply(query, (Endpoint(address, 0).packed,)), seconds)

    def _reply_with(self, addresses: Sequence[str], seconds: float) -> None:
        kind, plain = self.query.record_type, (one.partition("%")[0] for one in addresses)
        if kind in FAMILY_OF_TYPE and (records := wire.address_records(kind, plain)):
            self.send(wire.build_reply(self.query, records, ttl=_ttl(seconds)))
        else:
            self._reply_without_records(wire.NO_ERROR, seconds)

    def _reply_without_records(self, rcode: int, seconds: float) -> None:
        ttl = _ttl(seconds / 2)  # the client may get it at the end of the first half, and keep it for the second
        self._reply(negative_reply(self.query, rcode, ttl), seconds - ttl)

    def _reply(self, reply: bytes, seconds: float, report: ReportRefusal | None = None) -> None:
        """Send a reply that may be repeated for some seconds."""
        if seconds > 0:
            self._remember((time.monotonic() + min(seconds, TTL_SECONDS), reply, report), len(reply))
        self.send(reply)

    def _remember(self, earlier: Earlier, size: int) -> None:
        self.answerer.earlier.put((self.asker, self.message[2:]), earlier, len(self.message) + size)


def _ttl(seconds: float) -> int:
    return max(0, min(TTL_SECONDS, int(seconds)))
