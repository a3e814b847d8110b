"""Find out whether a pod has its rules, by making a connection that they send back to the proxy.

Reading the rules would need CAP_NET_ADMIN, which a pod that relies on the CNI plugin may not have.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import socket
from typing import Any

from meshnet.core.kernel.netlink import rtnetlink
from meshnet.core.model.cidr import format_address
from meshnet.core.model.errors import InvalidValue, UsageError
from meshnet.core.model.ports import parse_port
from meshnet.core.model.spec import Passthrough, Spec
from meshnet.proxy.limited_log import print_line
from meshnet.proxy.listener import LOOPBACK
from meshnet.proxy.original_destination import Endpoint, endpoint_from_sockaddr
from meshnet.proxy.settings import Settings
from meshnet.proxy.tcp.connections import reset_on_close

PORT_VARIABLE = "MESHNET_CHECK_PORT"
ADVICE = "Check that meshnet's CNI plugin is installed on this node, then wait for its agent or delete the pod"
ATTEMPTS = 3
ATTEMPT_SECONDS = 1.0
RETRY_SECONDS = 0.3
INTERVAL_SECONDS = 2.0


def check_settings(spec: Spec) -> dict[str, Any]:
    """Return the fields of ``Settings`` that the environment asks for. Raises UsageError."""
    if not (text := os.environ.get(PORT_VARIABLE)):
        return {}
    try:
        port = parse_port(text)
    except InvalidValue:
        raise UsageError(f"invalid {PORT_VARIABLE}", "use a port number, or remove the variable") from None
    return {"check_port": port, "checks_passthrough": goes_to_passthrough(spec, port)}


def goes_to_passthrough(spec: Spec, port: int) -> bool:
    """Return whether a test connection to ``port`` goes to 127.0.0.6 or ::6, instead of the pod's own address."""
    return spec.profile == "istio" or port == spec.inbound.validation_port


class RuleCheck:
    """Checks with a test connection that the pod's rules lead to the proxy.

    ``problem`` says why the rules are not known to work, and is empty after a test connection has arrived.
    """

    def __init__(self, settings: Settings, port: int) -> None:
        self._settings = settings
        self._port = port
        self._arrivals: dict[Endpoint, asyncio.Event] = {}
        self.problem = "the rules have not been tested yet"

    def claim(self, client: Endpoint) -> bool:
        """Return whether a connection that the proxy accepted is a test connection."""
        if arrival := self._arrivals.get(client):
            arrival.set()
        return arrival is not None

    async def update(self) -> None:
        for attempt in range(ATTEMPTS):  # NAT may have changed the source port, or the proxy was busy
            await asyncio.sleep(RETRY_SECONDS if attempt else 0)
            if not (failure := await self._test_each_family()):
                self.problem = ""
                return
        self.problem = f"the pod's interception rules are missing or don't work: {failure}. {ADVICE}"

    async def repeat(self) -> None:
        """Keep ``problem`` up to date and log its changes, until cancelled."""
        while True:
            await asyncio.sleep(INTERVAL_SECONDS)
            was_ready = not self.problem
            await self.update()
            if was_ready and self.problem:
                print_line(f"sidecar: not ready: {self.problem}")
            elif not was_ready and not self.problem:
                print_line("sidecar: ready again: the pod's interception rules work")

    async def _test_each_family(self) -> str:
        """Return the first failure, or an empty string."""
        try:
            targets = self._targets()
        except OSError as error:
            return f"cannot read the pod's addresses ({error.strerror})"
        for index, (source, target) in enumerate(targets):
            subject = f"a test connection to {target} did not reach the proxy"
            try:
                await self._connect(source, target)
            except TimeoutError:
                return subject
            except OSError as error:
                # Without a route to ::6, the packet never meets a rule. IPv4 has answered the question by then.
                is_untestable = self._settings.checks_passthrough and error.errno == errno.ENETUNREACH
                if not (index and is_untestable):
                    return f"{subject} ({os.strerror(error.errno or errno.EIO)})"
        return "" if targets else "the pod has no IP address to test with"

    def _targets(self) -> list[tuple[str, Endpoint]]:
        """Return a source address and a destination for each family that the pod uses."""
        targets = []
        for family in sorted(self._settings.families):
            addresses = rtnetlink.addresses(family)
            own = [address.number for address in addresses if address.is_global and not address.on_loopback]
            is_first_family = family == min(self._settings.families)
            if self._settings.checks_passthrough and (own or is_first_family):
                targets.append((LOOPBACK[family], Endpoint(Passthrough().for_family(family).address, self._port)))
            elif own:
                address = format_address(family, own[0])
                targets.append((address, Endpoint(address, self._port)))
        return targets

    async def _connect(self, source: str, target: Endpoint) -> None:
        """Connect, and wait until the proxy has accepted the connection. Raises OSError."""
        with socket.socket(target.address_family) as sock, contextlib.ExitStack() as stack:
            sock.setblocking(False)
            reset_on_close(sock)
            if self._settings.outbound_mark is not None:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, self._settings.outbound_mark)
            sock.bind((source, 0))
            client = endpoint_from_sockaddr(sock.getsockname())
            arrival = self._arrivals[client] = asyncio.Event()
            stack.callback(self._arrivals.pop, client)
            async with asyncio.timeout(ATTEMPT_SECONDS):
                await asyncio.get_running_loop().sock_connect(sock, target.sockaddr)
                await arrival.wait()
