"""Answer the DNS queries of ``run`` and ``up``, as ``core/model/decision.py`` decides for their names."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from meshnet.core.model.decision import decide_query
from meshnet.core.model.name_policy import Treatment
from meshnet.proxy.dns import choice, parents
from meshnet.proxy.dns.channels import connect_stream, framed, receive_message
from meshnet.proxy.dns.choice import Asker
from meshnet.proxy.dns.question import Question
from meshnet.proxy.dns.resolver import TIMEOUT_SECONDS
from meshnet.proxy.dns.responder import ANSWER_COUNT, RCODE_MASK, Send, SharedState
from meshnet.proxy.dns.responder import MEMORY_BYTES as MEMORY_BYTES
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.way_out import WayOut
from meshnet.proxy.wire import dns_message as wire

MAX_QUERY_BYTES = 4096


class Answerer(SharedState):
    """Answers the DNS queries of one proxy.

    Replies are remembered for each ``Asker`` object, so new rules must come with new ones.
    """

    def forget(self) -> None:
        """Drop all that is cached. It refers to the old rules, and would keep their lists in memory."""
        self.earlier.clear()
        choice.forget()
        parents.forget()
        for part in (self.resolver, self.site.direct, self.site.through_upstream):
            part.forget()

    def repeat(self, asker: Asker, port: int, message: bytes, now: float) -> bytes | None:
        """Return the reply if it is known without reading the query, because the client has sent the same before."""
        earlier = self.earlier.get((asker, message[2:]))
        if earlier is None or now >= earlier[0]:
            return None
        _, reply, report = earlier
        if not isinstance(reply, bytes):
            reply = reply.aged(now)
        if report is None:
            self.replies_by_code[reply[3] & RCODE_MASK] += 1
        else:
            report(port)
        if self.search_noise and (report or reply[ANSWER_COUNT]):
            self.search_noise.note_query(asker.client, message, now, is_refused=report is not None)
        return message[:2] + reply[2:]

    def answer(self, asker: Asker, port: int, message: bytes, send: Send) -> bool:
        """Call ``send`` once with the reply, now or later. Return False instead if the message is no query."""
        query = wire.parse_query(message)
        if query is None or len(message) > MAX_QUERY_BYTES:
            return False
        if query.error_rcode == wire.NOT_IMPLEMENTED and asker.group.is_local:
            # For another host's update, the server would see this host's address, and might trust it.
            query = wire.parse_other_operation(message) or query
        if query.error_rcode:
            self.replies_by_code[wire.SERVER_FAILURE] += 1
            send(wire.build_reply(query))
        else:
            question = Question(self, asker, query, message, send)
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
