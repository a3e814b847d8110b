"""Looking up host names outside of the sandbox, like any other program of the host."""

from __future__ import annotations

import asyncio
import socket
import threading
from concurrent.futures import Future

from meshnet.model.cidr import parse_address
from meshnet.model.errors import InvalidValue

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    Entries = list[tuple[Any, Any, Any, str, Any]]

MOST_THREADS = 64
MOST_ADDRESSES = 16

PAUSE_SECONDS = 0.01


async def look_up(host: str) -> tuple[str, ...]:
    """Return the addresses of a name, the best one first. Errors: ConnectionError.

    The thread is a daemon, unlike asyncio's own: a name server that doesn't answer must not delay the end of a command.
    """
    try:
        parse_address(host)
    except InvalidValue:
        pass
    else:
        return (host,)
    while threading.active_count() > MOST_THREADS:
        await asyncio.sleep(PAUSE_SECONDS)
    answer: Future[Entries] = Future()
    answer.set_running_or_notify_cancel()  # from now on the thread may set a result even if nobody waits for it
    try:
        threading.Thread(target=_ask, args=(host, answer), daemon=True).start()
        entries = await asyncio.wrap_future(answer)
    except (OSError, UnicodeError, RuntimeError) as error:  # the last if the user has too many processes
        reason = error.strerror if isinstance(error, socket.gaierror) else str(error)
        raise ConnectionError(f"can't look up {host}: {reason}") from error
    return tuple(_address(sockaddr) for *_, sockaddr in entries[:MOST_ADDRESSES])


def _ask(host: str, answer: Future[Entries]) -> None:
    try:
        answer.set_result(socket.getaddrinfo(host, None, type=socket.SOCK_STREAM))
    except Exception as error:  # whoever waits gets it
        answer.set_exception(error)


def _address(sockaddr: Any) -> str:
    """Return the address, with its interface if it is valid only there."""
    scope = sockaddr[3] if len(sockaddr) == 4 else 0
    return f"{sockaddr[0]}%{scope}" if scope else str(sockaddr[0])
