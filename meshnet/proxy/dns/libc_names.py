"""Ask libc for the few names that only its modules know, such as ``printer.local``.

``getaddrinfo`` blocks, so it needs a thread. That is a daemon, because a slow lookup must not delay the exit.
"""

from __future__ import annotations

import asyncio
import socket
import threading
import weakref
from concurrent.futures import Future
from typing import Any

from meshnet.proxy.dns.failures import LookupFailed
from meshnet.proxy.original_destination import endpoint_from_sockaddr

THREADS = 4
"""The limit for each client."""
MAX_THREADS = 64
"""The limit for all clients together."""

_turns: weakref.WeakValueDictionary[object, asyncio.Semaphore] = weakref.WeakValueDictionary()


async def ask_libc(name: str, client: str) -> tuple[str, ...]:
    """Return a name's addresses, or none if it is unknown. Raises LookupFailed."""
    async with _turns.setdefault((asyncio.get_running_loop(), client), asyncio.Semaphore(THREADS)):
        if threading.active_count() > MAX_THREADS:
            raise LookupFailed("too many local names are being looked up")
        future: Future[tuple[str, ...]] = Future()
        future.set_running_or_notify_cancel()  # lets the thread set a result even if the caller is cancelled
        try:
            threading.Thread(target=_resolve_blocking, args=(name, future), daemon=True).start()
        except RuntimeError as error:
            raise LookupFailed(str(error)) from None
        return await asyncio.wrap_future(future)


def _resolve_blocking(name: str, future: Future[tuple[str, ...]]) -> None:
    try:
        entries = socket.getaddrinfo(name.encode(), None, type=socket.SOCK_STREAM)
    except OSError as error:
        if error.errno not in (socket.EAI_NONAME, socket.EAI_NODATA):
            future.set_exception(LookupFailed(error.strerror))
            return
        entries = []
    future.set_result(tuple(_format_sockaddr(entry[4]) for entry in entries))


def _format_sockaddr(sockaddr: Any) -> str:
    """Return the IP address of a socket address, with a ``%scope`` suffix if it is link-local IPv6."""
    address, _port, scope = endpoint_from_sockaddr(sockaddr)
    return f"{address}%{scope}" if scope else address
