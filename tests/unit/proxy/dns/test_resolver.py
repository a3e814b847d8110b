import asyncio
import os
from unittest.mock import Mock

import dns.message
import dns.rcode
import pytest

from meshnet.core.model.errors import NotAllowed
from meshnet.proxy.dns import channels, resolver
from meshnet.proxy.dns.cache import ENTRY_BYTES, Cache
from meshnet.proxy.dns.failures import LookupFailed, NoAnswer, TooManyLookups
from meshnet.proxy.dns.resolver import running_resolver
from meshnet.proxy.route_changes import RouteChanges
from meshnet.proxy.way_out import OWN_WAY
from meshnet.proxy.wire.dns_message import A, build_query
from tests.unit.proxy.dns.name_server import NameServer, in_loop, rrset, until


def ask(name, *servers, transport="udp", client="one", way=OWN_WAY):
    future = asyncio.get_running_loop().create_future()
    source = running_resolver().source(tuple(server.endpoint for server in servers), way, transport)
    running_resolver().ask_in_full(source, client, build_query(name, A, 0), future.set_result)
    return future


@pytest.mark.parametrize("transport", ["udp", "tcp"])
@in_loop
async def test_equal_queries_share_one(transport):
    async with NameServer() as server:
        replies = await asyncio.gather(*(ask("zero.test", server, transport=transport, client=one) for one in "abc"))
        assert [reply.addresses() for reply in replies] == [["192.0.2.3"]] * 3
        assert server.names == ["zero.test"]


@pytest.mark.parametrize(
    ("name", "counts"),
    [("four.test", [1, 1, 1]), ("no.test", [1, 1, 2]), ("mail.test", [1, 1, 2]), ("brief.test", [1, 2, 3]),
     ("zero.test", [1, 2, 3]), ("broken.test", [1, 2, 3])],
)  # fmt: skip
@in_loop
async def test_replies_are_cached_within_their_ttl(name, counts, skip_time):
    async with NameServer() as server:
        for count in counts:
            await ask(name, server)
            assert len(server.queries) == count
            skip_time(10)


class OtherWay:
    def __init__(self, is_closed=False):
        self.is_closed, self.routing, self.changes = is_closed, self, 0

    def version(self):
        return self.changes

    def socket(self, kind, destination):
        if self.is_closed:
            raise NotAllowed("only through wg0")
        return OWN_WAY.socket(kind, destination)


@pytest.mark.parametrize("transport", ["udp", "tcp"])
@in_loop
async def test_each_server_and_way_has_its_own_cache(transport):
    async with NameServer() as first, NameServer(["four.test. 300 A 10.0.0.4"]) as second:
        assert (await ask("four.test", first, transport=transport)).addresses() == ["192.0.2.4"]
        assert (await ask("four.test", second, transport=transport)).addresses() == ["10.0.0.4"]
        await ask("four.test", first, transport=transport, way=OtherWay())
        assert "wg0" in str(await ask("four.test", first, transport=transport, way=OtherWay(is_closed=True)))
        assert len(first.queries) == 2


@in_loop
async def test_a_truncated_reply_is_fetched_over_tcp():
    async with NameServer() as server:
        assert len((await ask("many.test", server)).addresses()) == 40


@in_loop
async def test_only_the_reply_to_the_question_counts():
    def with_strays(reply):
        true = reply.to_wire()
        false = true[:-1] + b"\x09"
        return [b"", true[:5], bytes([true[0] ^ 1]) + false[1:], false.replace(b"four", b"five"), true]

    async with NameServer() as server:
        server.alter = with_strays
        assert (await ask("four.test", server)).addresses() == ["192.0.2.4"]
        server.alter = lambda reply: [reply.to_wire()[:-1]]
        assert "malformed" in str(await ask("both.test", server))


@in_loop
async def test_aliases_are_followed_and_other_names_ignored():
    def with_aliases(reply):
        lines = [
            "four.test. 9 CNAME B.test.",
            "x.test. 9 A 10.0.0.9",
            "b.test. 9 CNAME c.test.",
            "c.test. 9 A 10.0.0.1",
        ]
        reply.answer = list(map(rrset, lines))
        return [reply]

    async with NameServer() as server:
        server.alter = with_aliases
        assert (await ask("four.test", server)).addresses() == ["10.0.0.1"]


@in_loop
async def test_the_next_server_is_asked_after_a_failure(skip_time):
    async with NameServer() as refusing, NameServer() as silent, NameServer() as working:
        async with NameServer() as closed:
            pass
        refusing.alter = lambda reply: reply.set_rcode(dns.rcode.REFUSED) or [reply]
        silent.alter = lambda _: []
        assert isinstance(await ask("four.test", closed), LookupFailed)
        result = ask("four.test", closed, refusing, silent, working)
        await until(lambda: silent.queries)
        skip_time(resolver.RETRY_SECONDS)
        assert (await result).addresses() == ["192.0.2.4"]
        await ask("both.test", closed, refusing, silent, working)
        assert silent.names == ["four.test"]


@in_loop
async def test_a_lost_query_is_repeated_and_then_given_up(skip_time):
    async with NameServer() as server:
        running_resolver()
        files = len(os.listdir("/proc/self/fd"))
        result = ask("dead.test", server)
        skip_time(resolver.RETRY_SECONDS)
        await until(lambda: len(server.queries) > 1)
        skip_time(resolver.TIMEOUT_SECONDS)
        assert isinstance(await result, NoAnswer)
        assert len(os.listdir("/proc/self/fd")) <= files


@pytest.mark.parametrize("transport", ["udp", "tcp"])
@in_loop
async def test_a_client_at_its_share_leaves_room_for_others(transport, monkeypatch, skip_time):
    monkeypatch.setattr(resolver, "MAX_WAITING_PER_CLIENT", 5)
    async with NameServer() as server:
        refused = []
        running_resolver().on_share_reached = refused.append
        dead = [ask(f"dead{number}.test", server, transport=transport) for number in range(6)]
        assert isinstance(await dead.pop(), TooManyLookups)
        assert (await ask("four.test", server, transport=transport, client="two")).addresses()
        assert refused == ["one"] and not any(one.done() for one in dead)
        skip_time(resolver.TIMEOUT_SECONDS)
        await asyncio.gather(*dead)
        assert (await ask("both.test", server, transport=transport)).addresses()


@in_loop
async def test_a_query_leaves_a_connection_that_a_dead_name_blocks(skip_time):
    async with NameServer() as server:
        dead, live = (ask(name, server, transport="tcp") for name in ("dead.test", "four.test"))
        skip_time(channels.STALL_SECONDS)
        assert (await live).addresses() and not dead.done()


@in_loop
async def test_connections_are_reused_until_the_server_closes_them():
    async with NameServer(per_connection=3) as server:
        replies = await asyncio.gather(*(ask(f"{number}.test", server, transport="tcp") for number in range(9)))
        assert [reply.rcode for reply in replies] == [dns.rcode.NXDOMAIN] * 9
        assert server.connections < 9


@in_loop
async def test_a_connection_is_not_reused_after_a_change_of_routes():
    async with NameServer() as server:
        way = OtherWay()
        for way.changes in range(3):
            await ask("zero.test", server, transport="tcp", way=way)
        assert server.connections == 3


@in_loop
async def test_a_change_of_routes_also_ends_the_reuse_on_the_proxys_own_way(monkeypatch):
    routes = Mock(spec=RouteChanges)
    monkeypatch.setattr(resolver, "RouteChanges", lambda: routes)
    async with NameServer() as server:
        for routes.version.return_value in (0, 0, 1, 1):
            await ask("zero.test", server, transport="tcp")
        assert server.connections == 2


@in_loop
async def test_ports_and_ids_change(skip_time):
    async with NameServer() as server:
        for _ in range(8):
            await ask("zero.test", server)
            skip_time(channels.PORT_SECONDS)
        assert len(server.ports) > 5 and len({query.id for query in server.queries}) > 5


def test_a_full_cache_drops_its_oldest_entries():
    cache = Cache(20 * ENTRY_BYTES)
    for number in range(100):
        cache.put(number, "value", ENTRY_BYTES)
    left = [number for number in range(100) if cache.get(number)]
    assert 8 <= len(left) <= 10 and left[0] >= 90
