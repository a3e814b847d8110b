"""Start a real Redis in protected mode, and ask it whether it admits a client."""

from __future__ import annotations

import functools
import select

from meshnet.core.model.errors import MissingToolError
from meshnet.lab.testbed.client import TIMEOUT_SECONDS, Endpoints, failure_outcome, open_socket
from meshnet.lab.testbed.installed import redis_binary, redis_version
from meshnet.lab.testbed.process import Child, Enterable
from meshnet.lab.testbed.servers import is_listening, launch_server
from meshnet.proxy.runtime.privilege import CAP_NET_BIND_SERVICE

ADMITTED = "admitted"
DENIED = "denied"
ADMITTED_BY_NEW_VERSIONS = "admitted since Redis 7.2"
"""The expected outcome for a client in 127.0.0.0/8. Earlier versions take only 127.0.0.1 for local."""

DENIAL_SECONDS = 0.5
"""Redis denies a client unasked. A command that crossed the denial would cause a reset, which may hide it."""


def start_redis(namespace: Enterable, *, port: int, uid: int | None) -> Child:
    """Start Redis on all addresses, without a password. Raises ToolError if it is missing or fails to start."""
    return launch_server(
        "redis",
        [redis_binary(), "--port", str(port), "--protected-mode", "yes", "--save", "", "--logfile", "/dev/null"],
        namespace,
        uid=uid,
        gid=uid,
        capabilities=(CAP_NET_BIND_SERVICE,),
        ready=lambda child: is_listening(child.pid, port),
    )


def ping(endpoints: Endpoints) -> str:
    """Return ADMITTED if Redis runs a command, DENIED if protected mode refuses it, or a failure outcome."""
    with open_socket(endpoints) as sock:
        sock.settimeout(TIMEOUT_SECONDS)
        try:
            sock.connect((endpoints.host, endpoints.port))
            if not select.select([sock], [], [], DENIAL_SECONDS)[0]:
                sock.sendall(b"PING\r\n")
            with sock.makefile("rb") as replies:
                status = replies.read(5)
        except TimeoutError:
            return "timeout"
        except OSError as error:
            return failure_outcome(error.errno or 0)
    return {b"+PONG": ADMITTED, b"-DENI": DENIED, b"": "reset"}.get(status, "garbage")


@functools.cache
def trusts_loopback_network() -> bool:
    """Return whether the installed Redis takes all of 127.0.0.0/8 for local. Without Redis, assume a current one."""
    try:
        version = redis_version()
    except MissingToolError:
        return True
    return not version or version >= (7, 2)
