"""Wait for file descriptors. select(2) fails beyond number 1023, which a supervisor with many listeners reaches."""

import math
import select
from collections.abc import Iterable


def await_readable(fds: Iterable[int], seconds: float) -> list[int]:
    """Return the descriptors that are readable or closed, after waiting for one for at most ``seconds``."""
    poll = select.poll()
    for fd in fds:
        poll.register(fd, select.POLLIN)
    milliseconds = None if seconds == math.inf else max(0, seconds) * 1000
    return [fd for fd, _ in poll.poll(milliseconds)]
