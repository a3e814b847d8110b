"""Track the senders' UDP sockets whose client is unknown, because that client could forge a PROXY header."""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Iterator

from meshnet.proxy.original_destination import Endpoint

MAX_LINKS = 65536
"""More than one sender has ports."""

Link = tuple[Endpoint, Endpoint]
"""The sender's socket, and the address that it sends to."""


class LostLinks:
    """The links, or senders' UDP sockets, whose client is unknown.

    A link stays lost until it has been idle for as long as its sender keeps a socket open.
    """

    def __init__(self, limit: int = MAX_LINKS) -> None:
        self._limit = limit
        self._links: OrderedDict[Link, tuple[float, float]] = OrderedDict()  # when it ends, and its idle time
        self._all_until = -math.inf

    def add(self, link: Link, last_used: float, seconds: float, now: float) -> None:
        end, idle_seconds = self._links.pop(link, (-math.inf, seconds))
        seconds = max(seconds, idle_seconds) if now < end else seconds
        self._links[link] = (last_used + seconds, seconds)
        while self._links and (len(self._links) > self._limit or next(iter(self._links.values()))[0] <= now):
            # The link that there is no room for can't be told from a new one any more.
            self._all_until = max(self._all_until, self._links.popitem(last=False)[1][0])

    def has(self, link: Link, now: float) -> bool:
        return now < self._all_until or (link in self._links and now < self._links[link][0])

    def current(self, now: float) -> Iterator[tuple[Link, float]]:
        """Yield each lost link with its idle time."""
        return ((link, seconds) for link, (end, seconds) in self._links.items() if now < end)
