"""Fetch Envoy's configuration from its admin interface inside a pod."""

from __future__ import annotations

import contextlib
import http.client
import socket
import threading

from meshnet.core.kernel.netns import Namespace

ADMIN_PORTS = (15000, 9901, 19000)
"""The admin ports used by Istio and Kuma, by Envoy's documentation, and by Consul."""

CONNECT_TIMEOUT_SECONDS = 0.5
READ_TIMEOUT_SECONDS = 10.0
MAX_RESPONSE_BYTES = 64 << 20


def fetch_config_dump(namespace: Namespace, address: str, port: int) -> str:
    """Return the ``/config_dump`` response, or raise OSError with the reason.

    The pod is untrusted, so the response is limited in both time and size.
    """
    with contextlib.closing(http.client.HTTPConnection(address, port, timeout=CONNECT_TIMEOUT_SECONDS)) as connection:
        with namespace.entered():
            connection.connect()
        sock = connection.sock
        sock.settimeout(None)  # it would restart with each byte, so a timer ends the request instead
        expired = threading.Event()

        def expire() -> None:
            expired.set()
            with contextlib.suppress(OSError):  # closed meanwhile
                sock.shutdown(socket.SHUT_RDWR)

        timer = threading.Timer(READ_TIMEOUT_SECONDS, expire)
        timer.start()
        try:
            return _request_dump(connection)
        except http.client.HTTPException as error:
            raise OSError("invalid HTTP response") from error
        finally:
            timer.cancel()
            timer.join()
            if expired.is_set():
                raise TimeoutError(f"no complete response within {READ_TIMEOUT_SECONDS:g} s")


def _request_dump(connection: http.client.HTTPConnection) -> str:
    connection.request("GET", "/config_dump")
    body = bytearray()
    with connection.getresponse() as response:
        if response.status != 200:
            raise OSError(f"HTTP status {response.status}")
        while chunk := response.read1(1 << 16):
            body += chunk
            if len(body) > MAX_RESPONSE_BYTES:
                raise OSError(f"the response is larger than {MAX_RESPONSE_BYTES >> 20} MiB")
    return body.decode("utf-8", "replace")
