"""Track the senders' UDP sockets whose client is unknown, because that client could forge a PROXY header."""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Iterator
from typing import NamedTuple

from meshnet.proxy.original_destination import Endpoint

MAX_LINKS = 65536
"""More than one sender has ports."""

Link = tuple[Endpoint, Endpoint]
"""The sender's socket, and the address that it sends to."""


class _Loss(NamedTuple):
    end: float
    idle_seconds: float
    reason: str


class LostLinks:
    """The links, or senders' UDP sockets, whose client is unknown.

    A link stays lost until it has been idle for as long as its sender keeps a socket open.
    """

    def __init__(self, limit: int = MAX_LINKS) -> None:
        self._limit = limit
        self._links: OrderedDict[Link, _Loss] = OrderedDict()
        self._all_until = -math.inf

    def add(self, link: Link, last_used: float, seconds: float, now: float, reason: str = "") -> None:
        earlier = self._links.pop(link, None)
        if earlier and now < earlier.end:
            seconds = max(seconds, earlier.idle_seconds)
            reason = earlier.reason
        self._links[link] = _Loss(last_used + seconds, seconds, reason)
        while self._links and (len(self._links) > self._limit or next(iter(self._links.values())).end <= now):
            # The link that there is no room for can't be told from a new one any more.
            self._all_until = max(self._all_until, self._links.popitem(last=False)[1].end)

    def has(self, link: Link, now: float) -> bool:
        return now < self._all_until or (link in self._links and now < self._links[link].end)

    def reason(self, link: Link) -> str:
        """Return why the link's first datagram was refused, or "" if the link was lost in another way."""
        return self._links[link].reason if link in self._links else ""

    def current(self, now: float) -> Iterator[tuple[Link, float]]:
        """Yield each lost link with its idle time."""
        return ((link, loss.idle_seconds) for link, loss in self._links.items() if now < loss.end)
