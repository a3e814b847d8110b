"""Ask meshnet's own proxies why they refused or lost recent connections. A pod can answer with anything."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator

from meshnet.core.kernel import debug
from meshnet.core.kernel.abstract_sockets import abstract_names, connect_abstract
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.cidr import parse_address
from meshnet.core.model.errors import MeshnetError
from meshnet.core.model.observed.recording import ProxyReason
from meshnet.core.model.text import printable
from meshnet.host.health.proxies import MAX_SOCKETS, TIMEOUT_SECONDS
from meshnet.host.health.reports import MAX_REPORT_BYTES
from meshnet.proxy.health.reasons import MAX_REASONS, MAX_TEXT_LENGTH
from meshnet.proxy.health.server import PREFIX


def read_reasons(namespace: Namespace, since: float) -> list[ProxyReason]:
    """Return the reasons from after ``since``, a value of ``time.monotonic``. A proxy that gives none is skipped."""
    reasons: list[ProxyReason] = []
    deadline = time.monotonic() + TIMEOUT_SECONDS
    with debug.suppress(OSError, MeshnetError), namespace.entered():
        for name in sorted(abstract_names(PREFIX))[:MAX_SOCKETS]:
            with debug.suppress(OSError, ValueError, RecursionError, MeshnetError):
                connection, uid = connect_abstract(PREFIX + name)
                with connection:
                    connection.settimeout(max(0.0, deadline - time.monotonic()))
                    connection.recv(1)  # the health report comes first
                    reasons += _parse(connection.recv(MAX_REPORT_BYTES), uid, time.monotonic() - since)
    return reasons


def _parse(data: bytes, uid: int, max_age: float) -> Iterator[ProxyReason]:
    entries = json.loads(data)
    if not isinstance(entries, list):
        return
    for entry in entries[:MAX_REASONS]:
        match entry:
            case [float(age), "tcp" | "udp", str(host), int(port), str(text)] if age <= max_age:
                family, address = parse_address(host.partition("%")[0])
                yield ProxyReason(family, entry[1], address, int(port), printable(text, MAX_TEXT_LENGTH), uid)
