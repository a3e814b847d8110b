"""Fetch Envoy's configuration from its admin interface inside a pod."""

from __future__ import annotations

import contextlib
import http.client
import time
from collections.abc import Iterable

from meshnet.kernel.netns import Namespace

ADMIN_PORTS = (15000, 9901, 19000)
"""The admin ports used by Istio and Kuma, by Envoy's documentation, and by Consul."""

CONNECT_TIMEOUT_SECONDS, READ_TIMEOUT_SECONDS = 0.5, 2.0
MAX_RESPONSE_BYTES = 16 << 20


def fetch_config_dump(namespace: Namespace, ports: Iterable[int]) -> str:
    """Return the ``/config_dump`` response from the first port that serves one, or "" if none does.

    The pod is untrusted, so the response is limited in both time and size.
    """
    for port in ports:
        with contextlib.suppress(OSError, http.client.HTTPException), namespace.entered():
            connection = http.client.HTTPConnection("127.0.0.1", port, timeout=CONNECT_TIMEOUT_SECONDS)
            try:
                if text := _request_dump(connection):
                    return text
            finally:
                connection.close()
    return ""


def _request_dump(connection: http.client.HTTPConnection) -> str:
    """Request ``/config_dump`` and return the body, or "" if the response is an error, too large or too slow."""
    deadline = time.monotonic() + READ_TIMEOUT_SECONDS
    connection.request("GET", "/config_dump")
    response = connection.getresponse()
    chunks: list[bytes] = []
    size = 0
    while response.status == 200 and (chunk := response.read1(1 << 16)):
        size += len(chunk)
        if size > MAX_RESPONSE_BYTES or time.monotonic() > deadline:
            return ""
        chunks.append(chunk)
    return b"".join(chunks).decode("utf-8", "replace")
