import asyncio
import socket
import threading

import dns.message
import pytest

from meshnet.proxy.dns import host_files, libc_names, lookup
from meshnet.proxy.dns.failures import LookupFailed, NoSuchName
from meshnet.proxy.dns.lookup import CachingResolver, look_up
from meshnet.proxy.wire.dns_message import AAAA
from tests.unit.proxy.dns.name_server import NameServer, in_loop, rrset, use_host_files

MDNS = "hosts: files mdns4_minimal [NOTFOUND=return] dns"


@in_loop
async def test_names_and_addresses(monkeypatch):
    async with NameServer() as server:
        use_host_files(monkeypatch, server.endpoint, hosts="bad line\n10.0.0.1 NAS four.test # both.test")
        monkeypatch.setattr(threading.Thread, "start", pytest.fail)
        assert "127.0.0.1" in await look_up("localhost")
        assert await look_up("192.0.2.7") == ("192.0.2.7",)
        assert await look_up("nas") == await look_up("Four.test.") == ("10.0.0.1",)
        assert set(await look_up("both.test")) == {"192.0.2.1", "2001:db8::1"}
        assert set(server.names) == {"both.test"}


@pytest.mark.parametrize(
    ("name", "kind", "reason"),
    [
        ("no.test", NoSuchName, "Name or service not known"),
        ("mail.test", NoSuchName, "No address associated with hostname"),
        ("broken.test", LookupFailed, "the resolver answered SERVFAIL"),
    ],
)
@in_loop
async def test_failures_are_told_apart(monkeypatch, name, kind, reason):
    async with NameServer() as server:
        use_host_files(monkeypatch, server.endpoint)
        with pytest.raises(ConnectionError, match=f"^cannot resolve {name}: {reason}$") as error:
            await look_up(name)
        assert error.type is kind


@in_loop
async def test_a_new_address_is_used_after_the_ttl(monkeypatch, skip_time):
    async with NameServer() as server:
        use_host_files(monkeypatch, server.endpoint)
        resolver = CachingResolver()
        assert await resolver.resolve("brief.test") == ("192.0.2.2",)
        server.records = [rrset("brief.test. 2 A 192.0.2.22")]
        skip_time(2)
        assert await resolver.resolve("brief.test") == ("192.0.2.22",)


@in_loop
async def test_the_search_list_applies_only_on_request(monkeypatch):
    async with NameServer() as server:
        use_host_files(monkeypatch, server.endpoint, resolv_conf="search first.test broken.test second.test")
        with pytest.raises(NoSuchName):
            await CachingResolver(search=False).resolve("wiki")
        assert set(server.names) == {"wiki"}
        assert await look_up("wiki") == ("192.0.2.5",)


@in_loop
async def test_a_resolver_that_drops_ipv6_queries(monkeypatch):
    async with NameServer() as server:
        use_host_files(monkeypatch, server.endpoint)
        server.alter = lambda reply: [] if reply.question[0].rdtype == AAAA else [reply]
        assert await look_up("both.test") == ("192.0.2.1",)


def test_the_files_are_read_again_when_they_change(monkeypatch, tmp_path):
    path = tmp_path / "resolv.conf"
    monkeypatch.setattr(host_files, "PATHS", (path, tmp_path / "missing", tmp_path))
    assert [server.host for server in host_files._files_at(-1).servers] == ["127.0.0.1"]
    path.write_bytes(b"nameserver \xff\n;nameserver 10.0.0.9\nnameserver fe80::1%lo\ndomain a\noptions ndots:2 use-vc")
    files = host_files._files_at(-2)
    assert (files.servers, files.transport) == ((("fe80::1", 53, 1),), "tcp")
    assert files.candidates("x.y") + files.candidates("x.y.z") == ["x.y.a", "x.y", "x.y.z", "x.y.z.a"]


@in_loop
async def test_libc_is_asked_for_the_names_of_its_modules(monkeypatch):
    use_host_files(monkeypatch, nsswitch=MDNS)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: [(0, 0, 0, "", ("fe80::1", 0, 0, 3))])
    assert await look_up("printer.local") == ("fe80::1%3",)


def test_a_blocked_libc_does_not_delay_exit(monkeypatch):
    released, threads = threading.Event(), threading.active_count()
    use_host_files(monkeypatch, nsswitch=MDNS)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: released.wait(60) and [])

    async def run():
        done, _ = await asyncio.wait([asyncio.create_task(look_up(f"{one}.local")) for one in "abcde"], timeout=0.05)
        assert not done and threading.active_count() <= threads + libc_names.THREADS

    asyncio.run(run())
    released.set()


def test_thread_start_failure_fails_only_that_lookup(monkeypatch):
    """The command can exhaust its user's process limit."""

    def start(_):
        raise RuntimeError("can't start new thread")

    use_host_files(monkeypatch, nsswitch=MDNS)
    monkeypatch.setattr(threading.Thread, "start", start)
    with pytest.raises(ConnectionError, match=r"cannot resolve a\.local: can't start new thread"):
        asyncio.run(look_up("a.local"))


class SlowForIpv6(NameServer):
    def datagram_received(self, data, client):
        is_for_ipv6 = dns.message.from_wire(data).question[0].rdtype == AAAA
        delay = 2 * lookup.IPV6_WAIT_SECONDS if is_for_ipv6 else 0
        asyncio.get_running_loop().call_later(delay, super().datagram_received, data, client)


@in_loop
async def test_a_slow_answer_for_ipv6_is_awaited_if_ipv4_is_no_substitute(monkeypatch):
    monkeypatch.setattr(lookup, "IPV6_WAIT_SECONDS", 0.05)
    async with SlowForIpv6() as server:
        use_host_files(monkeypatch, server.endpoint)
        resolver = CachingResolver()
        assert "192.0.2.1" in await resolver.resolve("both.test")
        assert "2001:db8::1" in await resolver.resolve("both.test", needs_ipv6=True)
