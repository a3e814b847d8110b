from __future__ import annotations

import asyncio
import socket
from types import SimpleNamespace

import pytest

from meshnet.sandbox import gateway
from meshnet.sandbox.access import access_rules, read_rules
from meshnet.sandbox.gateway import LOOPBACK_ADDRESSES, Gateway
from meshnet.sandbox.names import is_reserved
from meshnet.sandbox.proxy_address import ProxyAddress
from meshnet.sidecar.connections import Connection
from meshnet.sidecar.connector import NotAllowed
from meshnet.sidecar.origin import Endpoint

HOSTS = {"shop.test": ("192.0.2.1", "10.0.0.1"), "local.test": ("127.0.0.1",), "inside.test": ("10.0.0.2",)}
PROXY = ProxyAddress("http", "proxy.test", 3128)


class World:
    """A gateway whose host knows ``HOSTS``; ``asked`` are the names that were looked up."""

    def __init__(
        self, monkeypatch: pytest.MonkeyPatch, allow: str = "", deny: str = "", proxy=None, host_ports=()
    ) -> None:
        self.asked: list[str] = []

        async def look_up(name: str) -> tuple[str, ...]:
            self.asked.append(name)
            if name not in HOSTS:
                raise ConnectionError("no such name")
            return HOSTS[name]

        monkeypatch.setattr(gateway, "look_up", look_up)
        rules = access_rules(*(read_rules(text, "") if text else () for text in (allow, deny)))
        processes = SimpleNamespace(find_process=lambda *_: None)
        self.gateway = Gateway(lambda: rules, proxy, processes, host_ports)

    def resolve(self, name: str) -> tuple[str, ...] | None:
        return asyncio.run(self.gateway.resolve(name))

    def addresses(self, host: str, port: int = 443) -> tuple[str, ...]:
        return asyncio.run(self.gateway.allowed_addresses(host, port))

    def connect(self, host: str, port: int) -> socket.socket:
        connection = Connection("outbound", Endpoint("198.18.0.1", 4000), Endpoint(host, port), accepted=None)
        return asyncio.run(self.gateway.connect(connection))


def test_names_get_reserved_addresses_if_they_exist(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(monkeypatch)
    assert all(map(is_reserved, world.resolve("shop.test")))
    assert world.resolve("nowhere.test") is None


def test_a_name_of_this_host_is_the_sandbox_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    assert World(monkeypatch).resolve("local.test") == LOOPBACK_ADDRESSES


@pytest.mark.parametrize("rules", [{"allow": "shop.test:443"}, {"deny": "*.spy.test"}, {"allow": "*", "deny": "*"}])
def test_a_name_that_can_not_be_reached_is_not_looked_up(
    monkeypatch: pytest.MonkeyPatch, rules: dict[str, str]
) -> None:
    world = World(monkeypatch, **rules)
    assert all(map(is_reserved, world.resolve("secret.spy.test")))
    with pytest.raises(NotAllowed):
        world.addresses("secret.spy.test")
    assert world.asked == []


def test_another_proxy_looks_names_up(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(monkeypatch, allow="nowhere.test", proxy=PROXY)
    assert all(map(is_reserved, world.resolve("nowhere.test")))
    assert world.addresses("nowhere.test") == ()
    assert world.asked == []


@pytest.mark.parametrize("proxy", [None, PROXY])
def test_address_rules_hold_for_names(monkeypatch: pytest.MonkeyPatch, proxy: ProxyAddress | None) -> None:
    world = World(monkeypatch, deny="10.0.0.0/8", proxy=proxy)
    assert world.addresses("shop.test") == ("192.0.2.1",)
    with pytest.raises(NotAllowed, match=r"10\.0\.0\.0/8"):
        world.addresses("inside.test")


def test_an_answer_is_used_again(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(monkeypatch)
    world.resolve("shop.test")
    world.addresses("shop.test")
    assert world.asked == ["shop.test"]


def test_only_chosen_ports_of_this_host_are_reached(monkeypatch: pytest.MonkeyPatch) -> None:
    """Conntrack can name any port here: a program stops the proxy until conntrack has forgotten who has connected."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        World(monkeypatch, host_ports=(port,)).connect("127.0.0.1", port).close()
        for address in ("127.0.0.1", "127.0.0.2", "::1"):
            with pytest.raises(NotAllowed, match="this host's own"):
                World(monkeypatch, host_ports=(port - 1,)).connect(address, port)
