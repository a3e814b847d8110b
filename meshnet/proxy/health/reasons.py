"""Why this process refused or lost its latest connections. ``doctor`` shows the one for the connection that it watched.

The stream of events fills the list, which belongs to the whole process and has no rate limit.
"""

from __future__ import annotations

import json
import time
from collections import deque

from meshnet.proxy.original_destination import Endpoint

MAX_REASONS = 256
MAX_TEXT_LENGTH = 200
_latest: deque[tuple[float, str, Endpoint, str]] = deque(maxlen=MAX_REASONS)


def note_reason(transport: str, peer: Endpoint, text: str) -> None:
    _latest.append((time.monotonic(), transport, peer, text[:MAX_TEXT_LENGTH]))


def report_reasons() -> bytes:
    """Return a JSON list of [age in seconds, transport, address, port, text]."""
    now = time.monotonic()
    entries = [[now - moment, transport, peer.host, peer.port, text] for moment, transport, peer, text in _latest]
    return json.dumps(entries).encode()
