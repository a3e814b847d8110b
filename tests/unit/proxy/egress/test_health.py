import asyncio
import json
import time
from types import SimpleNamespace

import pytest

from meshnet.core.model.captures import Destinations
from meshnet.core.model.name_policy import FAMILIES, NameRule, SenderGroup
from meshnet.core.model.own_proxy import SYNTHETIC_CIDRS, Upstream
from meshnet.core.model.proxy_address import ProxyAddress
from meshnet.host.health.egress_faults import FULL_TABLE, lookup_faults, upstream_faults, without_replacement
from meshnet.host.health.egress_reports import parse_egress_report
from meshnet.proxy.dns import synthetic_addresses
from meshnet.proxy.dns.choice import Asker
from meshnet.proxy.dns.resolver import running_resolver
from meshnet.proxy.dns.synthetic_addresses import NameTable, TableFull
from meshnet.proxy.egress import monitor
from meshnet.proxy.egress.plan import EgressPlan
from meshnet.proxy.egress.routes import Router
from meshnet.proxy.limited_log import LimitedLog
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.upstream.liveness import check_site, check_upstream
from meshnet.proxy.upstream.reach import Site
from meshnet.proxy.upstream_failures import failure_kind, is_missed_site
from meshnet.proxy.way_out import OWN_WAY
from tests.unit.proxy.servers import reply_with, serving

ANY = Destinations(remote=FAMILIES)
URLS = {"a": Upstream("a", "socks5://a.test:1"), "b": Upstream("b", "http://b.test:1")}


async def close_after_request(reader, _writer):
    await reader.read(100)


async def refuse_like_ssh(reader, writer):
    await reader.read(100)
    writer.write(b"\5\0")
    await reader.read(100)


async def hang_after_greeting(reader, writer):
    await reader.read(100)
    writer.write(b"\5\0")
    await reader.read()


def new_router(ports=None, names=None):
    upstreams = {name: ProxyAddress("http", "127.0.0.1", port) for name, port in (ports or {}).items()}
    via, *fallbacks = upstreams or [""]
    group = SenderGroup(1, True, (NameRule("rules[0]", "proxy", ANY, via=via, fallbacks=tuple(fallbacks)),))
    return Router(EgressPlan({1: group}, upstreams, SYNTHETIC_CIDRS), names or NameTable(), LimitedLog(lambda _: None))


def report_of(watcher):
    return parse_egress_report(json.loads(json.dumps(watcher.report())))


async def connect(router):
    """Return the name of the upstream that takes a connection."""

    async def use(route, addresses):
        (await router.connect(route, addresses)).close()
        return route.via

    route = router.route(router.plan.groups[1], Endpoint("192.0.2.1", 1), Endpoint("192.0.2.2", 443), "tcp")
    return await router.open(route, use)


@pytest.mark.parametrize(
    ("scheme", "handler", "kind"),
    [
        ("socks5", refuse_like_ssh, None),
        ("socks5", close_after_request, "closed"),
        ("socks5", hang_after_greeting, "silent"),
        ("socks5", reply_with(b"\5\xff", after=b"\0"), "login"),
        ("socks5", reply_with(b"HTTP/1.1 400 Bad\r\n\r\n", after=b"\0"), "protocol"),
        ("http", reply_with(b"HTTP/1.1 400 Bad\r\n\r\n"), None),
        ("http", reply_with(b"HTTP/1.1 407 Who\r\n\r\n"), "login"),
        ("http", reply_with(b"SSH-2.0\r\n\r\n"), "protocol"),
    ],
)
def test_a_check_tells_a_broken_upstream_from_a_refusal(scheme, handler, kind):
    async def check():
        async with serving(handler) as port:
            try:
                await check_upstream(ProxyAddress(scheme, "127.0.0.1", port), OWN_WAY, 0.1 if kind == "silent" else 60)
            except OSError as error:
                return failure_kind(error)
        return None

    assert asyncio.run(check()) == kind


@pytest.mark.parametrize(
    ("reply", "is_missed"),
    [(b"200 OK\r\n\r\nhello", None), (b"200 OK\r\n\r\n", True), (b"503 No\r\n\r\n", True), (b"403 No\r\n\r\n", False)],
)
def test_a_site_is_missed_after_a_server_error_or_a_success_without_data(reply, is_missed):
    async def check():
        async with serving(reply_with(b"HTTP/1.1 " + reply)) as port:
            try:
                await check_site(ProxyAddress("http", "127.0.0.1", port), OWN_WAY, Site("a", "a", 443), 60, 60)
            except OSError as error:
                return is_missed_site(error)
        return None

    assert asyncio.run(check()) is is_missed


def test_a_destination_that_one_upstream_refuses_is_not_tried_at_the_next():
    requests = []

    async def run():
        async with (
            serving(reply_with(b"HTTP/1.1 403 No\r\n\r\n")) as first,
            serving(reply_with(b"HTTP/1.1 200 OK\r\n\r\n", received=requests)) as second,
        ):
            router = new_router({"a": first, "b": second})
            with pytest.raises(ConnectionError, match="403"):
                await connect(router)
            assert not router.upstreams.is_failing("a")

    asyncio.run(run())
    assert requests == []


def test_a_refused_login_is_skipped_and_tested_until_it_works(monkeypatch):
    monkeypatch.setattr(monitor, "TICK_SECONDS", 0.01)
    monkeypatch.setattr(monitor, "PAUSE_SECONDS", 0.01)
    status = [b"407"]

    async def answer(reader, writer):
        await reply_with(b"HTTP/1.1 %s\r\n\r\n" % status[0])(reader, writer)

    async def run():
        async with serving(answer) as first, serving(reply_with(b"HTTP/1.1 200 OK\r\n\r\n")) as second:
            router = new_router({"a": first, "b": second})
            watcher = monitor.Monitor(router, running_resolver())
            task = asyncio.create_task(watcher.run())
            assert await connect(router) == "b"
            faults = upstream_faults(URLS, [report_of(watcher)])
            assert {name: fault.fix for name, fault in faults.items()} == {
                "a": "check the user and password for socks5://a.test:1"
            }
            status[0] = b"200"
            while upstream_faults(URLS, [report_of(watcher)]):
                await asyncio.sleep(0.01)
            assert await connect(router) == "a"
            task.cancel()

    asyncio.run(asyncio.wait_for(run(), 60))


@pytest.mark.parametrize(
    ("failing", "transports", "needed"),
    [("b", None, ""), ("a", ("tcp",), ""), ("a", None, "a"), ("ab", ("tcp",), "ab")],
)
def test_a_failing_upstream_is_a_fault_only_without_a_replacement(failing, transports, needed):
    rule = NameRule("", "proxy", ANY, transports=transports, via="a", fallbacks=("b",))
    assert without_replacement(failing, URLS, [rule]) == set(needed)


def test_a_full_table_is_reported_until_it_has_room(monkeypatch):
    async def run():
        router = new_router(names=NameTable(16, hold_minutes=60))
        watcher = monitor.Monitor(router, running_resolver())
        for number in range(16):
            router.names.assign_addresses(f"{number}.test")
        with pytest.raises(TableFull):
            router.lookups.assign(Asker(router.plan.groups[1], "127.0.0.1", None, "udp"), "new.test")
        assert list(lookup_faults([report_of(watcher)], ())) == [FULL_TABLE]
        later = time.time() + 2 * 3600
        monkeypatch.setattr(synthetic_addresses, "time", SimpleNamespace(time=lambda: later))
        assert list(lookup_faults([report_of(watcher)], ())) == []

    asyncio.run(run())
