from __future__ import annotations

import asyncio
import socket
from types import SimpleNamespace

import pytest

from meshnet.core.model.proxy_address import ProxyAddress
from meshnet.proxy.dns import lookup
from meshnet.proxy.dns.answerer import Answerer
from meshnet.proxy.dns.synthetic_addresses import is_synthetic
from meshnet.proxy.gateway import LOOPBACK_ADDRESSES, Gateway
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.policy.access import build_access_rules, parse_rules
from meshnet.proxy.tcp.connections import Connection
from meshnet.proxy.tcp.connector import NotAllowed
from meshnet.proxy.wire.dns_message import AAAA, A, answered_addresses, build_query
from tests.unit.proxy.dns.name_server import in_loop, use_host_files
from tests.unit.proxy.servers import reply_with, serving

HOSTS = {"shop.test": ("192.0.2.1", "10.0.0.1"), "local.test": ("127.0.0.1",), "inside.test": ("10.0.0.2",)}
PROXY = ProxyAddress("http", "proxy.test", 3128)


class Harness:
    """A gateway with a fake resolver for ``HOSTS``. ``looked_up`` records the names that it resolved."""

    def __init__(
        self, monkeypatch: pytest.MonkeyPatch, allow: str = "", deny: str = "", proxy=None, host_ports=()
    ) -> None:
        self.looked_up: list[str] = []

        async def find(_resolver, _files, name, *_, **_options):
            if name == "127.0.0.1":  # a test's upstream proxy
                return lookup.NameAddresses((name,), True, 0.0)
            self.looked_up.append(name)
            return lookup.NameAddresses(HOSTS.get(name, ()), name in HOSTS, 1e12)

        monkeypatch.setattr(lookup.CachingResolver, "_find_anew", find)
        use_host_files(monkeypatch)
        rules = build_access_rules(*(parse_rules(text, "") if text else () for text in (allow, deny)))
        processes = SimpleNamespace(find_process=lambda *_: None)
        self.gateway = Gateway(lambda: rules, proxy, processes, host_ports)

    def resolve(self, name):
        async def ask():
            answerer, replies = Answerer(self.gateway), asyncio.Queue()
            for kind in (A, AAAA):
                answerer.answer(self.gateway.asker("udp"), 4000, build_query(name, kind), replies.put_nowait)
            return [await replies.get(), await replies.get()]

        return tuple(address for reply in asyncio.run(ask()) for address in answered_addresses(reply)) or None

    def addresses(self, host: str, port: int = 443) -> tuple[str, ...]:
        return asyncio.run(self.gateway.allowed_addresses(host, port))

    def connect(self, host: str, port: int) -> socket.socket:
        connection = Connection("outbound", Endpoint("198.18.0.1", 4000), Endpoint(host, port), client_socket=None)
        return asyncio.run(self.gateway.connect(connection))


def test_existing_names_get_synthetic_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = Harness(monkeypatch)
    assert all(map(is_synthetic, harness.resolve("shop.test")))
    assert harness.resolve("nowhere.test") is None


def test_loopback_name_resolves_to_the_sandbox_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    assert Harness(monkeypatch).resolve("local.test") == LOOPBACK_ADDRESSES


@pytest.mark.parametrize("rules", [{"allow": "shop.test:443"}, {"deny": "*.spy.test"}, {"allow": "*", "deny": "*"}])
def test_refused_name_is_not_looked_up(monkeypatch: pytest.MonkeyPatch, rules: dict[str, str]) -> None:
    harness = Harness(monkeypatch, **rules)
    assert all(map(is_synthetic, harness.resolve("secret.spy.test")))
    with pytest.raises(NotAllowed):
        harness.addresses("secret.spy.test")
    assert harness.looked_up == []


def test_upstream_proxy_resolves_names(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = Harness(monkeypatch, allow="nowhere.test", proxy=PROXY)
    assert all(map(is_synthetic, harness.resolve("nowhere.test")))
    assert harness.addresses("nowhere.test") == ()
    assert harness.looked_up == []


@pytest.mark.parametrize("proxy", [None, PROXY])
def test_cidr_rules_apply_to_resolved_names(monkeypatch: pytest.MonkeyPatch, proxy: ProxyAddress | None) -> None:
    harness = Harness(monkeypatch, deny="10.0.0.0/8", proxy=proxy)
    assert harness.addresses("shop.test") == ("192.0.2.1",)
    with pytest.raises(NotAllowed, match=r"10\.0\.0\.0/8"):
        harness.addresses("inside.test")


def test_lookups_are_cached(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = Harness(monkeypatch)
    harness.resolve("shop.test")
    harness.addresses("shop.test")
    assert harness.looked_up == ["shop.test"]


def test_only_listed_host_ports_are_reachable(monkeypatch: pytest.MonkeyPatch) -> None:
    """A program can fake any loopback port, by suspending the proxy until the conntrack entry has expired."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        Harness(monkeypatch, host_ports=(port,)).connect("127.0.0.1", port).close()
        for address in ("127.0.0.1", "127.0.0.2", "::1"):
            with pytest.raises(NotAllowed, match="localhost is reachable only with --host-port"):
                Harness(monkeypatch, host_ports=(port - 1,)).connect(address, port)


@pytest.mark.parametrize(
    ("rules", "target"),
    [
        ({"deny": "10.0.0.0/8"}, b"192.0.2.1"),
        ({"allow": "10.0.0.0/8"}, b"10.0.0.1"),
        ({"allow": "*.test"}, b"shop.test"),
    ],
)
def test_upstream_proxy_gets_the_address_that_was_checked(monkeypatch, rules, target) -> None:
    requests = []

    async def run() -> None:
        async with serving(reply_with(b"HTTP/1.1 200 OK\r\n\r\n", received=requests)) as port:
            subject = Harness(monkeypatch, **rules, proxy=ProxyAddress("http", "127.0.0.1", port)).gateway
            destination = Endpoint(subject.names.assign_addresses("shop.test")[0], 443)
            (await subject.connect(Connection("outbound", Endpoint("198.18.0.1", 4000), destination, None))).close()

    asyncio.run(run())
    assert requests[0].startswith(b"CONNECT " + target + b":443 ")


@pytest.mark.parametrize("expected", [["192.0.2.1:443"], ["192.0.2.1:443", "[2001:db8::1]:443"]], ids=["ipv4", "ipv6"])
@in_loop
async def test_a_proxy_with_one_family_reaches_a_site_with_both(monkeypatch: pytest.MonkeyPatch, expected) -> None:
    monkeypatch.setitem(HOSTS, "both.test", ("fd00::1", "2001:db8::1", "192.0.2.1", "192.0.2.2"))
    requested = []

    async def answer(reader, writer):
        requested.append((await reader.readuntil(b"\r\n\r\n")).split()[1].decode())
        writer.write(b"HTTP/1.1 %d X\r\n\r\n" % (200 if requested[-1] == expected[-1] else 503))

    async with serving(answer) as port:
        gateway = Harness(monkeypatch, deny="private", proxy=ProxyAddress("http", "127.0.0.1", port)).gateway
        destination = Endpoint(gateway.names.assign_addresses("both.test")[1], 443)
        connection = Connection("outbound", Endpoint("198.18.0.1", 4000), destination, client_socket=None)
        (await gateway.connect(connection)).close()
    assert requested == expected
    assert connection.address in expected[-1]
