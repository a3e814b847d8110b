"""Make the test connection of Istio's istio-validation container: from localhost to 127.0.0.6 or ::6.

Both profiles redirect it in both modes. So it needs no capabilities, and no knowledge of the CNI plugin's settings.
"""

from __future__ import annotations

import contextlib
import select
import socket
import time

from meshnet.core.model.cidr import LOCALHOST, Family
from meshnet.core.model.spec import Passthrough, Spec
from meshnet.probe.listen import ADDRESS_FAMILY
from meshnet.probe.validation import SO_ORIGINAL_DST, FamilyResult, Validation

RETRY_SECONDS = 0.5


def validate_like_istio(spec: Spec, family: Family, *, probe_port: int, wait: float) -> Validation:
    """Connect as the current user until a connection arrives at a proxy port, for at most ``wait`` seconds."""
    deadline = time.monotonic() + wait
    address = Passthrough().for_family(family).address
    subject = f"the connection to {address if family == 4 else f'[{address}]'}:{probe_port}"
    while True:
        try:
            proxy_port = _find_proxy_port(spec, family, (address, probe_port), wait)
            return Validation((FamilyResult(family, True, f"{subject} was redirected to port {proxy_port}"),))
        except OSError as error:
            if time.monotonic() + RETRY_SECONDS > deadline:
                return Validation(
                    (FamilyResult(family, False, f"{subject} was not redirected: {error.strerror or error}"),)
                )
        time.sleep(RETRY_SECONDS)  # repair may be writing the rules


def _find_proxy_port(spec: Spec, family: Family, target: tuple[str, int], timeout: float) -> int:
    """Return the proxy port at which a connection to ``target`` arrives. Raises OSError if it arrives at none."""
    localhost = LOCALHOST[family].address
    with contextlib.ExitStack() as stack:
        listeners = [
            stack.enter_context(socket.create_server((localhost, port), family=ADDRESS_FAMILY[family]))
            for port in {spec.outbound.port, spec.inbound.port.first}
        ]
        stack.enter_context(socket.create_connection(target, timeout, source_address=(localhost, 0)))
        readable, _, _ = select.select(listeners, [], [], timeout)
        for listener in readable:
            connection = stack.enter_context(listener.accept()[0])
            if _original_port(connection, family) == target[1]:
                return int(listener.getsockname()[1])
    raise OSError("another program accepted it")


def _original_port(connection: socket.socket, family: Family) -> int:
    """Return the port that a redirected connection was opened to."""
    if family == 4:
        address = connection.getsockopt(socket.SOL_IP, SO_ORIGINAL_DST, 16)  # struct sockaddr_in
    else:
        address = connection.getsockopt(socket.IPPROTO_IPV6, SO_ORIGINAL_DST, 28)  # struct sockaddr_in6
    return int.from_bytes(address[2:4])
