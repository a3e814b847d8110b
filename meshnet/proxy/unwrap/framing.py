"""Find out which client a sender's datagram belongs to, from its PROXY header or an earlier one.

Senders for go-mmproxy put a header before every datagram, and may use one socket for all clients. frp opens a socket
for each client, and puts a header only before its first datagram. What looks like a header in a later one was written
by the client. Replies never have a header.
"""

from __future__ import annotations

import json
from collections import OrderedDict
from dataclasses import astuple, dataclass
from typing import Any

from meshnet.core.model.errors import NotAllowed
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.unwrap.addresses import reported_client
from meshnet.proxy.unwrap.lost_links import Link as Link
from meshnet.proxy.unwrap.lost_links import LostLinks
from meshnet.proxy.unwrap.settings import UdpHeaders, to_endpoint
from meshnet.proxy.wire.proxy_header import MAX_V2_BYTES, V2_SIGNATURE, ProxyHeader, has_signature, parse_header

SOCKET_SECONDS = 31.0
"""frp closes a socket after 30 idle seconds. Its port may then serve another client."""

FORGET_SECONDS = 601.0
"""nginx closes one after 600 by default. It frames like frp, and is the only sender of version 1 over UDP."""

NO_HEADER = "no PROXY header"
SECOND_HEADER = "a PROXY header for another client; if the sender wrote it, use --udp-headers every"
UNKNOWN_CLIENT = "the sender's socket was in use before, by an unknown client; it must pause for 30 seconds"


@dataclass(slots=True)
class Session:
    """The last client of a link. ``dialled`` is the destination in its header. A pinned link has only that client."""

    client: Endpoint
    dialled: Endpoint | None
    is_pinned: bool
    last_used: float
    pin_seconds: float = SOCKET_SECONDS

    def holds_link(self, now: float) -> bool:
        """Return whether the sender's socket may still be open for this client alone."""
        return self.is_pinned and now - self.last_used < self.pin_seconds


class Framing:
    """Remembers the clients of at most ``limit`` links. Of a link in use whose client is unknown, it takes nothing."""

    def __init__(self, headers: UdpHeaders, limit: int) -> None:
        self._headers = headers
        self._limit = limit
        self.sessions: OrderedDict[Link, Session] = OrderedDict()
        self._lost = LostLinks()

    def read(self, link: Link, data: memoryview, now: float) -> tuple[Session, memoryview]:
        """Return a datagram's session and payload. Raises NotAllowed."""
        session = self.sessions.get(link)
        if session is not None and now - session.last_used > FORGET_SECONDS:
            session = None
        if session is not None and session.holds_link(now):
            session.last_used = now  # a dropped datagram keeps the sender's socket open too
            return self._read(link, session, data, now, is_pinned=True)
        if self._lost.has(link, now):
            self.lose(link, now)
            raise NotAllowed(self._lost.reason(link) or UNKNOWN_CLIENT)
        try:
            return self._read(link, session, data, now, is_pinned=False)
        except NotAllowed as refusal:
            if self._headers == "first":  # the sender has spent its one header
                self._lost.add(link, now, SOCKET_SECONDS, now, f"{refusal.rule} in the first datagram from its socket")
            raise

    def lose(self, link: Link, now: float) -> None:
        """Take no header from a link until its sender may have closed the socket. One with a client keeps that."""
        self._lost.add(link, now, SOCKET_SECONDS, now)

    def _read(
        self, link: Link, session: Session | None, data: memoryview, now: float, *, is_pinned: bool
    ) -> tuple[Session, memoryview]:
        header = _parse(data, is_optional=session is not None)
        if header is None:
            if session is None:
                raise NotAllowed(NO_HEADER)
            session.is_pinned = True
        else:
            announced = self._announced(header, link, now)
            if self._headers == "auto" and data[: len(V2_SIGNATURE)] != V2_SIGNATURE:
                announced.is_pinned = True
                announced.pin_seconds = FORGET_SECONDS
            if session is None or not is_pinned:
                session = announced
            elif announced.client != session.client:
                raise NotAllowed(SECOND_HEADER)
            data = data[header.length :]
        session.last_used = now
        if self._headers != "every":
            self._remember(link, session, now)
        return session, data

    def _announced(self, header: ProxyHeader, link: Link, now: float) -> Session:
        sender, local = link
        dialled = None if header.destination is None else to_endpoint(*header.destination)
        # frp reports the address that it sends to. No remote client can have sent to this host's loopback address.
        is_from_frp = dialled == local and local.is_loopback
        return Session(reported_client(header, sender), dialled, is_from_frp or self._headers == "first", now)

    def _remember(self, link: Link, session: Session, now: float) -> None:
        self.sessions[link] = session
        self.sessions.move_to_end(link)
        if len(self.sessions) > self._limit:
            oldest_link, oldest = self.sessions.popitem(last=False)
            if oldest.holds_link(now):
                self._lost.add(oldest_link, oldest.last_used, oldest.pin_seconds, now)

    def dump(self, now: float = 0.0) -> bytes:
        """Return what is known, for the proxy that takes over after a restart."""
        sessions = [(*link, *astuple(session)) for link, session in self.sessions.items()]
        lost = [(*link, seconds) for link, seconds in self._lost.current(now)]
        return json.dumps({"time": now, "sessions": sessions, "lost": lost}).encode()

    def load(self, data: bytes, now: float = 0.0) -> None:
        """Take over from ``dump``. Raises ValueError if the data is damaged."""
        try:
            self._restore(json.loads(data), now)
        except (TypeError, LookupError, RecursionError) as error:
            raise ValueError("invalid sessions") from error

    def _restore(self, state: dict[str, Any], now: float) -> None:
        # A client may have kept its socket open meanwhile, with unread datagrams.
        for sender, local, seconds in state["lost"]:
            self._lost.add((Endpoint(*sender), Endpoint(*local)), now, seconds, now)
        for sender, local, client, dialled, *pin in state["sessions"]:
            link = Endpoint(*sender), Endpoint(*local)
            session = Session(Endpoint(*client), dialled and Endpoint(*dialled), *pin)
            if session.holds_link(state["time"]):
                self._lost.add(link, now, session.pin_seconds, now)
            self._remember(link, session, now)


def _parse(data: memoryview, *, is_optional: bool) -> ProxyHeader | None:
    """Return the header, or None if there is none. Where one is optional, a malformed text line is payload."""
    if not has_signature(bytes(data[: len(V2_SIGNATURE)])):
        return None
    try:
        if header := parse_header(bytes(data[:MAX_V2_BYTES]), "udp"):
            return header
        raise NotAllowed("incomplete PROXY header")
    except NotAllowed:
        if is_optional and data[: len(V2_SIGNATURE)] != V2_SIGNATURE:
            return None
        raise
