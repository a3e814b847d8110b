"""The answerer behind real sockets, with the rules of ``meshnet run``.

``tests/netns/proxy/test_names.py`` has ``up``.
"""

import asyncio
import contextlib
import random
import socket
from types import SimpleNamespace

import dns.edns
import dns.flags
import dns.message
import dns.rcode
import dns.reversename
import pytest

from meshnet.core.model.errors import NotAllowed
from meshnet.core.model.proxy_address import ProxyAddress
from meshnet.proxy.dns import resolver, server, through_upstream
from meshnet.proxy.dns.answerer import Answerer
from meshnet.proxy.dns.channels import framed
from meshnet.proxy.dns.failures import LookupFailed
from meshnet.proxy.dns.server import DnsServer
from meshnet.proxy.gateway import Gateway
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.policy.access import build_access_rules, parse_rules
from tests.unit.proxy.dns.name_server import NameServer, in_loop, rrset, summary, until, use_host_files


class Sandbox:
    """``near`` is the host's resolver. ``far`` is behind an HTTP proxy, which answers CONNECT with ``status``."""

    def __init__(self):
        self.notices, self.status = [], None

    def set_rules(self, allow="", deny=""):
        self.rules = build_access_rules(*(parse_rules(text, "") if text else () for text in (allow, deny)))

    async def tunnel(self, reader, writer):
        with contextlib.suppress(EOFError, OSError, asyncio.CancelledError), contextlib.closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 %d X\r\n\r\n" % self.status)
            if self.status == 200:
                await self.far.serve(reader, writer)

    async def ask(self, name, kind="A", **options):
        query = dns.message.make_query(name, kind, **options)
        with self.client() as sock:
            sock.send(query.to_wire())
            reply = dns.message.from_wire(await asyncio.get_running_loop().sock_recv(sock, 65535))
        assert query.is_response(reply) and reply.question[0].name.labels == query.question[0].name.labels
        return reply

    def client(self):
        sock = socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        sock.setblocking(False)
        sock.connect(self.udp)
        return sock


@pytest.fixture
def sandbox(monkeypatch):
    @contextlib.asynccontextmanager
    async def start(status=None, **rules):
        box = Sandbox()
        box.status = status
        box.set_rules(**rules)
        box.proxy = await asyncio.start_server(box.tunnel, "127.0.0.1", 0)
        async with NameServer() as box.near, NameServer() as box.far:
            use_host_files(monkeypatch, box.near.endpoint, hosts="10.0.0.7 nas")
            proxy = status and ProxyAddress("http", *box.proxy.sockets[0].getsockname())
            options = {"resolver": Endpoint("192.0.2.53", 53), "notify": box.notices.append}
            box.gateway = Gateway(lambda: box.rules, proxy, None, **options)
            with socket.socket(type=socket.SOCK_DGRAM) as udp, socket.create_server(("127.0.0.1", 0)) as tcp:
                udp.bind(("127.0.0.1", 0))
                for sock in (udp, tcp):
                    sock.setblocking(False)
                box.udp, box.tcp = udp.getsockname(), tcp.getsockname()
                task = asyncio.create_task(DnsServer(Answerer(box.gateway), box.gateway.asker).serve((udp, tcp)))
                try:
                    yield box
                finally:
                    box.proxy.close()
                    task.cancel()
                    await asyncio.wait((task,))
                    assert task.cancelled()

    return start


async def read_reply(reader):
    return dns.message.from_wire(await reader.readexactly(int.from_bytes(await reader.readexactly(2))))


def framed_query(name, query_id):
    return framed(dns.message.make_query(name, "A", id=query_id).to_wire())


TRUTH = {
    ("both.test", "A"): "synthetic",
    ("Both.Test", "AAAA"): "synthetic",
    ("four.test", "AAAA"): "NOERROR",
    ("fOur.test", "TXT"): '"hello"',
    ("four.test", "HTTPS"): "NOERROR",
    ("mail.test", "A"): "NOERROR",
    ("mail.test", "MX"): "10 four.test.",
    ("many.test", "A"): "synthetic",
    ("no.test", "A"): "NXDOMAIN",
    ("no.test", "SRV"): "NXDOMAIN",
    ("broken.test", "A"): "SERVFAIL",
    ("nas", "A"): "synthetic",
    ("localhost", "A"): "127.0.0.1",
    ("db.localhost", "AAAA"): "::1",
    ("127.1", "A"): "NXDOMAIN",
    (r"My\032Printer._ipp._tcp.test", "TXT"): '"colour"',
    ("1.0/25.2.0.192.in-addr.arpa", "PTR"): "both.test.",
    ("1.0.18.198.in-addr.arpa", "PTR"): "NXDOMAIN",
}


@pytest.mark.parametrize("status", [None, 200], ids=["direct", "upstream"])
@in_loop
async def test_replies_tell_the_truth(sandbox, status):
    async with sandbox(status) as box:
        for options in ({}, {}, {"use_edns": 0}):
            replies = {question: await box.ask(*question, **options) for question in TRUTH}
            assert {question: summary(reply) for question, reply in replies.items()} == TRUTH
            assert all(one.authority for one in replies.values() if summary(one) in ("NOERROR", "NXDOMAIN"))
        assert not (box.near if status else box.far).queries and not box.notices


@in_loop
async def test_loopback_and_reverse_names(sandbox):
    async with sandbox() as box:
        assert summary(await box.ask("loop.test")) == "127.0.0.1"
        address = (await box.ask("four.test")).answer[0][0].address
        assert summary(await box.ask(dns.reversename.from_address(address), "PTR")) == "four.test."


@pytest.mark.parametrize("status", [None, 200])
@pytest.mark.parametrize("rules", [{"allow": "*.a.test:443"}, {"deny": "*.spy.test"}, {"allow": "*", "deny": "*"}])
@in_loop
async def test_a_refused_name_is_not_looked_up_in_any_spelling(sandbox, status, rules):
    async with sandbox(status, **rules) as box:
        assert summary(await box.ask("secret.spy.test")) == "synthetic"
        for name in ("x.SPY.test", r"a\032b.spy.test", r"x.spy\.test", r"x.spy.test\000.a.test"):
            await box.ask(name)
            assert not (await box.ask(name, "TXT")).answer
        assert box.near.queries == box.far.queries == []


@in_loop
async def test_new_rules_end_earlier_answers_and_a_cidr_allows_only_addresses(sandbox):
    async with sandbox() as box:
        assert (await box.ask("four.test", "TXT")).answer
        box.set_rules(allow="192.0.2.0/24")
        assert [summary(await box.ask("four.test", kind)) for kind in ("A", "TXT")] == ["synthetic", "NOERROR"]


@in_loop
async def test_cached_records_age_and_cookies_do_not_matter(sandbox, skip_time):
    async with sandbox() as box:
        for age, cookie in enumerate([b"a", b"a", b"b"]):
            reply = await box.ask("four.test", "TXT", options=[dns.edns.GenericOption(10, 8 * cookie)])
            assert 260 - 40 * age < reply.answer[0].ttl <= 300 - 40 * age
            skip_time(40)
        assert [query.options for query in box.near.queries] == [()]


@pytest.mark.parametrize("status", [None, 200])
@in_loop
async def test_edns(sandbox, status):
    async with sandbox(status) as box:
        reply = await box.ask("four.test", use_edns=1)
        assert (reply.rcode(), reply.edns, reply.answer) == (dns.rcode.BADVERS, 0, [])
        assert (await box.ask("four.test")).edns == -1
        assert (await box.ask("four.test", want_dnssec=True)).ednsflags == dns.flags.DO
        for options, fits in [({"payload": 1232}, True), ({"payload": 600}, False), ({}, False)]:
            reply = await box.ask("long.test", "TXT", **options)
            assert (bool(reply.answer), not reply.flags & dns.flags.TC) == (fits, fits)


@pytest.mark.parametrize("status", [None, 200])
@in_loop
async def test_a_dead_name_gives_servfail_and_turns_no_check_off(sandbox, status, skip_time):
    async with sandbox(status, deny="192.0.2.4") as box:
        reply = asyncio.create_task(box.ask("dead.test"))
        await until(lambda: box.near.queries or box.far.queries)
        skip_time(through_upstream.PROBE_SECONDS)
        await until(lambda: not status or len(box.far.queries) > 1)
        for _ in range(20):
            await asyncio.sleep(0.001)
        skip_time(resolver.TIMEOUT_SECONDS)
        assert summary(await reply) == "SERVFAIL"
        with pytest.raises(NotAllowed):
            await box.gateway.allowed_addresses("four.test", 80)
        with pytest.raises(LookupFailed):
            await box.gateway.allowed_addresses("broken.test", 80)
        assert not box.notices and not (status and box.near.queries)


@pytest.mark.parametrize("fault", ["forbidden", "silent", "refusing"])
@in_loop
async def test_names_work_unchecked_while_the_upstream_carries_no_dns(sandbox, fault, skip_time):
    async with sandbox(403 if fault == "forbidden" else 200) as box:
        box.far.alter = lambda reply: [] if fault == "silent" else reply.set_rcode(dns.rcode.REFUSED) or [reply]
        reply = asyncio.create_task(box.ask("no.test"))
        await until(lambda: skip_time(0.1) or reply.done())
        assert [summary(await reply), summary(await box.ask("mail.test", "MX"))] == ["synthetic", "NOERROR"]
        assert len(box.notices) == 1 and "--resolver" in box.notices[0] and not box.near.queries
        box.status, box.far.alter = 200, lambda reply: [reply]
        while summary(await box.ask("no.test")) != "NXDOMAIN":
            skip_time(1)
            await asyncio.sleep(0.002)


@in_loop
async def test_hidden_names_and_an_upstream_that_is_down(sandbox):
    async with sandbox(200) as box:
        assert [summary(await box.ask("x.onion", kind)) for kind in ("A", "TXT")] == ["synthetic", "NOERROR"]
        box.proxy.close()
        assert [summary(await box.ask("mail.test", kind)) for kind in ("A", "MX")] == ["synthetic", "SERVFAIL"]
        assert box.far.queries == box.near.queries == box.notices == []


@in_loop
async def test_many_queries_over_udp(sandbox, monkeypatch):
    monkeypatch.setattr(server, "MAX_QUERIES", 3)
    async with sandbox() as box:
        with box.client() as sock:
            for message in (b"", b"rubbish", b"\xff" * 5000):
                sock.send(message)
        replies = await asyncio.gather(*(box.ask(f"{number}.test") for number in range(50)))
        assert set(map(summary, replies)) == {"NXDOMAIN"}


@in_loop
async def test_each_damaged_query_gets_at_most_one_reply_which_is_valid(sandbox):
    rng, whole = random.Random(1), dns.message.make_query("a.four.test", "A", use_edns=0, id=1).to_wire()
    async with sandbox(deny="*") as box:
        answerer = Answerer(box.gateway)
        for _ in range(1500):
            message, replies = bytearray(whole), []
            for _ in range(rng.randint(1, 3)):
                message[rng.randrange(3, len(whole))] = rng.choice([0, 1, 2, 46, 192, rng.randrange(256)])
            message = bytes(message[: rng.choice([None, rng.randrange(len(whole))])])
            assert answerer.answer(box.gateway.asker("udp"), 1, message, replies.append) == len(replies)
            assert all(dns.message.from_wire(reply).id == 1 for reply in replies)


@in_loop
async def test_fragmented_queries_over_tcp_do_not_wait_for_each_other(sandbox, skip_time):
    async with sandbox() as box:
        reader, writer = await asyncio.open_connection(*box.tcp)
        queries = framed_query("dead.test", 1) + framed_query("four.test", 2)
        for start in range(0, len(queries), 7):
            writer.write(queries[start : start + 7])
            await asyncio.sleep(0)
        writer.write_eof()
        for expected in ((2, "synthetic"), (1, "SERVFAIL")):
            reply = await read_reply(reader)
            assert (reply.id, summary(reply)) == expected
            skip_time(resolver.TIMEOUT_SECONDS)
        assert await reader.read() == b""
        writer.close()


@pytest.mark.parametrize("message", [b"\0\0", b"\xff\xff", b"\0\1a", b"\0\x0c" + b"\xff" * 12])
@in_loop
async def test_invalid_message_closes_the_connection(sandbox, message):
    async with sandbox() as box:
        reader, writer = await asyncio.open_connection(*box.tcp)
        writer.write(message)
        assert await reader.read() == b""
        writer.close()


@in_loop
async def test_idle_connections_are_closed(sandbox, monkeypatch):
    monkeypatch.setattr(server, "IDLE_TIMEOUT_SECONDS", 0.01)
    monkeypatch.setattr(server, "MAX_CONNECTIONS", 2)
    async with sandbox() as box:
        for reader, writer in [await asyncio.open_connection(*box.tcp) for _ in range(5)]:
            assert await reader.read() == b""
            writer.close()


async def route_to(box, name, port=80):
    address = (await box.ask(name)).answer[-1][0].address
    return box.gateway.router.route_from(Endpoint("198.18.0.1", 4000), Endpoint(address, port), "tcp")


@pytest.mark.parametrize("status", [None, 200, 403], ids=["direct", "proxy", "proxy without DNS"])
@pytest.mark.parametrize(
    ("allow", "deny", "is_allowed", "may_ask"),
    [
        ("*.second.test", "", True, {"second"}),
        ("wiki:80", "", True, {"first", "second"}),
        ("wiki:22 *.second.test", "private", True, {"first", "second"}),
        ("", "*.first.test", True, {"second"}),
        ("", "*.second.test", False, {"first"}),
        ("wiki", "*.second.test:80", False, {"first", "second"}),
        ("*.second.test", "wiki", False, set()),
        ("four.test", "", False, set()),
    ],
)
@in_loop
async def test_rules_match_the_short_and_the_full_name(sandbox, monkeypatch, status, allow, deny, is_allowed, may_ask):
    async with sandbox(status, allow=allow, deny=deny) as box:
        use_host_files(monkeypatch, box.near.endpoint, resolv_conf="search first.test second.test")
        route = await route_to(box, "wiki")
        assert bool(route.refusal) != is_allowed
        if is_allowed:
            final, addresses = await box.gateway.router.resolve(route)
            assert (*addresses, final.host)[0] in ("wiki.second.test", "192.0.2.5")
            box.gateway.router.check_server_name(route, SimpleNamespace(), "wiki")
        asked = {name.split(".")[1] for name in box.near.names + box.far.names if name.startswith("wiki.")}
        assert asked == may_ask
        assert status != 200 or not box.near.names


@in_loop
async def test_fake_ips_dont_end_the_search_of_a_sandbox(sandbox, monkeypatch):
    async with sandbox(200) as box:
        use_host_files(monkeypatch, box.near.endpoint, resolv_conf="search first.test second.test\noptions ndots:5")
        box.far.records = [rrset(f"{name}.first.test. 9 A 198.18.0.2") for name in ("wiki", "four.test")]
        box.far.records += [rrset(f"{name}.test. 9 A 198.18.0.3") for name in ("wiki.second", "four")]
        assert (await route_to(box, "four.test")).host == "four.test"
        assert not box.near.names
        assert (await route_to(box, "wiki")).host == "wiki.second.test"


@pytest.mark.parametrize("kinds", [["AAAA"], ["AAAA", "A"]])
@in_loop
async def test_a_query_on_which_the_resolver_hangs_up_fails_alone(sandbox, kinds):
    def hang_up_on_aaaa(reply):
        if reply.question[0].rdtype.name == "AAAA":
            raise EOFError
        return [reply]

    async with sandbox(200) as box:
        box.far.alter = hang_up_on_aaaa
        for name in ("no.test", "none.test"):
            replies = await asyncio.gather(*(box.ask(name, kind) for kind in kinds))
            assert list(map(summary, replies)) == ["SERVFAIL", "NXDOMAIN"][: len(kinds)]
        assert not box.notices


@in_loop
async def test_cidr_rules_find_a_partial_name_behind_a_proxy_without_dns(sandbox, monkeypatch):
    async with sandbox(403, deny="private") as box:
        use_host_files(monkeypatch, box.near.endpoint, resolv_conf="search test")
        final, _ = await box.gateway.router.resolve(await route_to(box, "wiki.second"))
        assert final.host == "192.0.2.5"
