"""The TCP proxy, DNS server and UDP forwarder that the parent process runs for a sandbox."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from meshnet.core.kernel.netlink.sockets import ClientProcesses
from meshnet.core.model.own_proxy import DNS_PORT
from meshnet.core.model.proxy_address import ProxyAddress
from meshnet.proxy.dns.answerer import Answerer
from meshnet.proxy.dns.server import DnsServer
from meshnet.proxy.events.stream import Report, as_stream
from meshnet.proxy.gateway import Gateway
from meshnet.proxy.listener import Listener
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.policy.access import AccessRules
from meshnet.proxy.settings import Settings
from meshnet.proxy.tcp.late_refusal import LateRefusalConnector
from meshnet.proxy.tcp.server import Proxy
from meshnet.sandbox.launch.rules import TCP_PORT
from meshnet.sandbox.launch.supervisor import Sockets
from meshnet.sandbox.pending_uploads import Drain

SETTINGS = Settings(
    inbound_mode="none", outbound_port=TCP_PORT, max_connections=16384, max_per_client=16384, connect_seconds=86400
)
"""``connect_seconds`` is long, because the gateway applies its own timeouts."""

PERIOD_SECONDS = 0.1


async def serve(
    sockets: Sockets,
    get_rules: Callable[[], AccessRules],
    proxy: ProxyAddress | None,
    report: Report,
    *,
    behind_transparent_proxy: bool = False,
    on_proxy_failure: Callable[[OSError], None] = lambda _: None,
    resolver: str | None = None,
    notify: Callable[[str], None] = lambda _: None,
    periodic: Sequence[Callable[[], None]] = (),
) -> None:
    """Serve a sandbox until cancelled, then close its sockets. ``report`` gets the events.

    After the first cancellation, data that the command has already sent is still delivered. A second one gives up.

    Set ``behind_transparent_proxy`` if connections arrive through a proxy such as mitmproxy. meshnet then waits for
    that proxy's first bytes before it refuses a connection.
    """
    listeners = [Listener("outbound", port=sock.getsockname()[1], socket=sock) for sock in sockets["tcp"]]
    host_ports = {listener.port for listener in listeners} - {TCP_PORT}  # the other listeners are for --host-port
    processes = ClientProcesses(sockets["sock_diag"][0])
    server = Endpoint(resolver, DNS_PORT) if resolver else None
    gateway = Gateway(get_rules, proxy, processes, host_ports, on_proxy_failure, server, notify)
    events = gateway.events = as_stream(report)
    events.find_owner = gateway.find_owner
    refusals = None
    if "refusals" in sockets:
        from meshnet.sandbox.kernel_refusals import SandboxRefusals

        refusals = SandboxRefusals(sockets["refusals"][0], gateway.names, events, has_udp="udp" in sockets)
        periodic = [*periodic, refusals.poll]
    connector = LateRefusalConnector(gateway) if behind_transparent_proxy else gateway
    dns = DnsServer(Answerer(gateway), gateway.asker)
    tcp_proxy = Proxy(SETTINGS, connector, events)
    forwarder = None
    if "udp" in sockets:
        from meshnet.proxy.udp.forwarder import DatagramForwarder

        forwarder = DatagramForwarder(gateway, sockets["conntrack"][0], events)

    def has_datagrams() -> bool:
        return forwarder is not None and forwarder.has_unsent(sockets["udp"])

    try:
        async with asyncio.TaskGroup() as tasks:
            servers = [tasks.create_task(tcp_proxy.serve(listeners)), tasks.create_task(dns.serve(sockets["dns"]))]
            if forwarder is not None:
                servers.append(tasks.create_task(forwarder.serve(sockets["udp"])))
            try:
                while periodic:
                    await asyncio.sleep(PERIOD_SECONDS)
                    for work in periodic:
                        work()
                await asyncio.Event().wait()
            finally:
                if not any(server.done() for server in servers):
                    await Drain(tcp_proxy, sockets["sock_diag"], has_datagrams).run()
    finally:
        if refusals is not None:
            refusals.read()
        for group in sockets.values():
            for sock in group:
                sock.close()
