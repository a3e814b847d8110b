"""Send the reply to one query, and remember it for equal ones. ``question.py`` chooses the reply."""

from __future__ import annotations

import asyncio
import errno
import time
from collections.abc import Callable, Sequence
from typing import Any

from meshnet.core.model.decision import decide_query
from meshnet.core.model.errors import MeshnetError, NotAllowed
from meshnet.core.model.name_policy import LOCAL_ZONES, NameDecision, Treatment
from meshnet.proxy.dns.cache import Cache
from meshnet.proxy.dns.choice import Asker
from meshnet.proxy.dns.failures import LookupFailed, TooManyLookups
from meshnet.proxy.dns.resolver import RECORD_BYTES, Result, running_resolver
from meshnet.proxy.dns.site import ReportRefusal, Site
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.wire import dns_message as wire
from meshnet.proxy.wire.dns_message import TTL_SECONDS, Query
from meshnet.proxy.wire.dns_records import Reply, name_text, negative_reply, spellings
from meshnet.proxy.wire.dns_rewrite import AddressRecord, rewrite

FAMILY_OF_TYPE = {wire.A: 4, wire.AAAA: 6}
SHORT_TTL_SECONDS = 2
"""For an answer that a change of the rules or of a file would end."""

# When /run fills up, a query waits for the supervisor to move the table of names to memory.
FULL_DISK_RETRIES = 6
FULL_DISK_SECONDS = 0.25

RCODE_MASK = 15
ANSWER_COUNT = 7  # the offset of its low byte
MEMORY_BYTES = 8 << 20
ERRORS = (OSError, ValueError, MeshnetError, NotAllowed)

Send = Callable[[bytes], None]
Screen = Callable[[AddressRecord], bytes | None]
Earlier = tuple[float, bytes | Reply, ReportRefusal | None]
"""Until when a reply may be repeated, the reply, and what to report each time."""


class SharedState:
    """What all queries of one proxy share: earlier replies, and the running lookups with the client of each."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.search_noise = site.events.search_noise
        self.resolver = running_resolver()
        self.earlier: Cache[tuple[Asker, bytes], Earlier] = Cache(MEMORY_BYTES)
        self.tasks: dict[asyncio.Task[Any], str] = {}
        self.replies_by_code = [0] * (RCODE_MASK + 1)  # a refused name is an event instead


class Responder:
    """A query, and the ways to answer it. ``name`` is its name as the rules see it."""

    __slots__ = ("_send", "asker", "decision", "message", "name", "query", "shared", "site")
    decision: NameDecision

    def __init__(self, shared: SharedState, asker: Asker, query: Query, message: bytes, send: Send) -> None:
        self.shared = shared
        self.site = shared.site
        self.asker = asker
        self.query = query
        self.message = message
        self._send = send
        self.name = query.name or spellings(query.question)[0]

    def send(self, reply: bytes) -> None:
        self.shared.replies_by_code[reply[3] & RCODE_MASK] += 1
        if reply[ANSWER_COUNT]:
            self._note_query()
        self._send(reply)

    def _note_query(self, *, is_refused: bool = False) -> None:
        if search_noise := self.shared.search_noise:
            search_noise.note_query(self.asker.client, self.message, time.monotonic(), is_refused=is_refused)

    def attempt(self, step: Callable[[Any], None], argument: object, retries: int = FULL_DISK_RETRIES) -> None:
        try:
            step(argument)
        except ERRORS as error:
            if retries and isinstance(error, OSError) and error.errno == errno.ENOSPC:
                asyncio.get_running_loop().call_later(FULL_DISK_SECONDS, self.attempt, step, argument, retries - 1)
                return
            self.site.report_failure(self.asker, self.name, error)
            rcode = wire.REFUSED if isinstance(error, TooManyLookups) else wire.SERVER_FAILURE
            self.send(wire.build_reply(self.query, rcode=rcode))

    def _pass_on(self, result: Result, *, may_repeat: bool = True) -> None:
        if isinstance(result, LookupFailed):
            raise result
        query = self.query
        now = time.monotonic()
        reply = result.aged(now) if result.expires > now else result.message
        if len(reply) > query.max_reply_bytes and self.asker.transport == "udp":
            reply = wire.truncated_reply(query)
        elif reply[5] and not reply.startswith(query.question, wire.HEADER.size):  # clients check their own capitals
            reply = reply[: wire.HEADER.size] + query.question + reply[wire.HEADER.size + len(query.question) :]
        elif may_repeat and result.expires > now:
            size = len(reply) + RECORD_BYTES * len(result.records)
            self._remember((min(result.expires, now + TTL_SECONDS), result, None), size)
        self.send(self.message[:2] + reply[2:])

    def _pass_on_screened(self, rdata_for: Screen, result: Result, *, may_repeat: bool = True) -> None:
        """Pass a reply on without the addresses that a query for their name wouldn't get."""
        if isinstance(result, LookupFailed):
            raise result
        screened = rewrite(result, self.query.question, rdata_for)
        if result.is_truncated:  # the records that it may have can't be read
            self.send(wire.truncated_reply(self.query))
        elif result.answers and not screened.answers:
            self._reply_without_records(wire.NO_ERROR, min(result.expires - time.monotonic(), SHORT_TTL_SECONDS))
        else:
            self._pass_on(screened, may_repeat=may_repeat)

    def _for_untouched_name(self, record: AddressRecord) -> bytes | None:
        """Keep the answers, and the additional records of other names that no rule needs."""
        if record.is_answer:
            return record.rdata
        is_untouched = decide_query(self.asker.group, name_text(record.owner)) == NameDecision(Treatment.FORWARD)
        return record.rdata if is_untouched else None

    def _for_direct_name(self, record: AddressRecord) -> bytes | None:
        if record.is_answer and FAMILY_OF_TYPE.get(record.record_type) not in self.decision.families:
            return None
        return self._for_untouched_name(record)

    def _for_relayed_name(self, record: AddressRecord) -> bytes | None:
        """Replace the name's own addresses in the answer to ANY, and remove all others."""
        if not record.is_answer:
            return self._for_untouched_name(record)
        query = self.query
        family = FAMILY_OF_TYPE.get(record.record_type)
        is_own = query.record_type == wire.ANY and query.name and name_text(record.owner) == query.name
        if not is_own or record.is_signature or family not in self.decision.families:
            return None
        return Endpoint(self.site.assign(self.asker, self.name)[family == 6], 0).packed

    def _reply_with_synthetic(self, seconds: float, aliases: Sequence[bytes] = ()) -> None:
        query = self.query
        family = FAMILY_OF_TYPE.get(self.query.record_type)
        if query.name is None or family not in self.decision.families:
            self._reply_without_records(wire.NO_ERROR, min(seconds, SHORT_TTL_SECONDS))
            return
        if query.edns_flags and query.flags & wire.CHECKING_DISABLED:
            self.site.report_validation(self.asker)
        records = (Endpoint(self.site.assign(self.asker, self.name)[family == 6], 0).packed,)
        reply = self._with_aliases(records, aliases, TTL_SECONDS) if aliases else wire.build_reply(query, records)
        self._reply(reply, seconds)

    def _reply_with(self, addresses: Sequence[str], seconds: float, aliases: Sequence[bytes] = ()) -> None:
        kind = self.query.record_type
        plain = (address.partition("%")[0] for address in addresses)
        if kind in FAMILY_OF_TYPE and (records := wire.address_records(kind, plain)):
            self.send(self._with_aliases(records, aliases, _ttl(seconds)))
        else:
            self._reply_without_records(wire.NO_ERROR, seconds)

    def _with_aliases(self, records: Sequence[bytes], aliases: Sequence[bytes], ttl: int) -> bytes:
        """Return a reply with the name's CNAME records, from which a program learns its canonical name.

        If other rules apply to a target, a cache must not keep this address for it, so the TTL is 0. A recursive
        resolver, which sets the DO flag, would look the target up and might be refused, so it gets no CNAME.
        """
        query = self.query
        if aliases and not self._have_same_rules(aliases):
            aliases, ttl = ((), ttl) if query.edns_flags else (aliases, 0)
        reply = wire.build_reply(query, records, ttl=ttl, aliases=aliases)
        is_too_long = len(reply) > query.max_reply_bytes and self.asker.transport == "udp"
        return wire.truncated_reply(query) if is_too_long else reply

    def _have_same_rules(self, aliases: Sequence[bytes]) -> bool:
        group = self.asker.group
        listing = group.listing(self.name)
        return all(
            group.listing(name) == listing and name.partition(".")[2] not in LOCAL_ZONES
            for name in map(name_text, aliases)
        )

    def _reply_without_records(self, rcode: int, seconds: float) -> None:
        ttl = _ttl(seconds / 2)  # the client may get it at the end of the first half, and keep it for the second
        self._reply(negative_reply(self.query, rcode, ttl), seconds - ttl)

    def _reply(self, reply: bytes, seconds: float, report: ReportRefusal | None = None) -> None:
        """Send a reply that may be repeated for some seconds."""
        if seconds > 0:
            self._remember((time.monotonic() + min(seconds, TTL_SECONDS), reply, report), len(reply))
        (self.send if report is None else self._send)(reply)

    def _remember(self, earlier: Earlier, size: int) -> None:
        self.shared.earlier.put((self.asker, self.message[2:]), earlier, len(self.message) + size)


def _ttl(seconds: float) -> int:
    return max(0, min(TTL_SECONDS, int(seconds)))
