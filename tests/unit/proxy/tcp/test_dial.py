from __future__ import annotations

import asyncio
import socket
from typing import TYPE_CHECKING

import pytest

from meshnet.core.model.ports import PortRange
from meshnet.core.model.spec import port
from meshnet.core.model.value import replace
from meshnet.proxy.ledger import Ledger
from meshnet.proxy.original_destination import Endpoint, endpoint_from_sockaddr
from meshnet.proxy.settings import Settings
from meshnet.proxy.tcp.dial import MAX_BIND_ATTEMPTS, SOURCE_PORTS, DirectConnector, UpstreamParams, upstream_params
from meshnet.proxy.udp.dial import choose_path
from meshnet.proxy.udp.flows import Flow
from tests.unit.proxy.pairs import connection_from

if TYPE_CHECKING:
    from meshnet.core.model.spec import ConnectTo

CLIENT, POD = Endpoint("10.0.0.20", 4000), Endpoint("10.0.0.10", 80)
CLIENT6, POD6 = Endpoint("fd00::20", 4000), Endpoint("fd00::10", 80)


def test_upstream_params_for_each_mode() -> None:
    original_source = Settings(inbound_mark=5, outbound_mark=6)
    assert upstream_params(original_source, "inbound", CLIENT, POD) == UpstreamParams(
        "inbound", POD, Endpoint("10.0.0.20", 0), mark=5, transparent=True
    )
    assert upstream_params(original_source, "inbound", CLIENT6, POD6) == UpstreamParams(
        "inbound", POD6, Endpoint("fd00::20", 0), mark=5, transparent=True
    )
    link_local = upstream_params(original_source, "inbound", Endpoint("fe80::20", 4000, 2), Endpoint("fe80::10", 80, 2))
    assert link_local == UpstreamParams("inbound", Endpoint("fe80::10", 80, 1), Endpoint("::6", 0), mark=5)
    assert upstream_params(original_source, "outbound", CLIENT, POD) == UpstreamParams("outbound", POD, mark=6)
    passthrough = replace(original_source, original_source=False)
    assert upstream_params(passthrough, "inbound", CLIENT, POD) == UpstreamParams(
        "inbound", POD, Endpoint("127.0.0.6", 0)
    )
    assert upstream_params(passthrough, "inbound", CLIENT6, POD6) == UpstreamParams("inbound", POD6, Endpoint("::6", 0))
    loopback = replace(passthrough, connect_to="loopback", loopback_ports=(port(80),))
    assert upstream_params(loopback, "inbound", CLIENT6, POD6) == UpstreamParams("inbound", Endpoint("::1", 80), mark=6)
    params = upstream_params(replace(loopback, original_source=True), "inbound", CLIENT, POD)
    assert (params.destination, params.source) == (Endpoint("127.0.0.1", 80), CLIENT), "the client's port is preserved"


@pytest.mark.parametrize(("host", "is_kept"), [("2001:db8::20", True), ("fe80::20", False), ("169.254.7.1", True)])
def test_gateway_keeps_only_a_client_address_that_can_be_routed(monkeypatch, host, is_kept):
    monkeypatch.setattr("meshnet.proxy.tcp.dial.is_local", lambda _host: False)
    settings = Settings(outbound_original_source=True)
    client = Endpoint(host, 4000)
    server = POD6 if client.family == 6 else POD
    flow = Flow("outbound", None, client, server, client, server, started=0, last_used=0)
    assert upstream_params(settings, "outbound", client, server).source == (Endpoint(host, 0) if is_kept else None)
    assert choose_path(settings, flow).source.host == (host if is_kept else "")


@pytest.mark.parametrize("connect_to", ["original", "loopback"])
def test_client_of_the_other_family_gets_the_passthrough_address(connect_to: ConnectTo) -> None:
    settings = Settings(connect_to=connect_to, loopback_ports=(port(80),))
    assert upstream_params(settings, "inbound", CLIENT6, POD).source == Endpoint("127.0.0.6", 0)
    assert upstream_params(settings, "inbound", CLIENT, POD6).source == Endpoint("::6", 0)


def test_unlisted_port_is_never_forwarded_to_loopback() -> None:
    settings = Settings(original_source=False, connect_to="loopback", loopback_ports=(port(80), PortRange(90, 99)))
    for number, host in ((80, "127.0.0.1"), (95, "127.0.0.1"), (6379, POD.host)):
        assert upstream_params(settings, "inbound", CLIENT, Endpoint(POD.host, number)).destination.host == host


class BusyLedger(Ledger):
    """Reports every flow as in use until call number ``free_at``."""

    calls = 0

    def in_use(self, flow: object) -> bool:
        self.calls += 1
        return self.calls < self.free_at

    free_at = 3


async def upstream_source(target: Endpoint, ledger: Ledger) -> Endpoint:
    """Return the source endpoint that the proxy uses for a client at 127.0.0.77."""
    connection = connection_from("127.0.0.77", target)
    with await DirectConnector(Settings(inbound_mark=0), ledger).connect(connection) as upstream:
        source = endpoint_from_sockaddr(upstream.getsockname())
        assert ledger.is_loop("inbound", (source, target))
        return source


@pytest.mark.root
def test_source_port_in_use_is_skipped() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        target = endpoint_from_sockaddr(server.getsockname())
        ledger = BusyLedger()
        source = asyncio.run(upstream_source(target, ledger))
        assert (source.host, source.port in SOURCE_PORTS) == ("127.0.0.77", True)
        assert ledger.calls == 3
        ledger.free_at = 1000
        with pytest.raises(OSError, match="no free source port"):
            asyncio.run(upstream_source(target, ledger))
        assert ledger.calls == 3 + MAX_BIND_ATTEMPTS


@pytest.mark.root
def test_closed_port_raises() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        closed = endpoint_from_sockaddr(server.getsockname())
    with pytest.raises(ConnectionRefusedError):
        asyncio.run(upstream_source(closed, Ledger()))
