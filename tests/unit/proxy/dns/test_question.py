"""Aliases, parents, keys and withheld addresses, for the senders of ``up`` and of ``run``."""

import asyncio
import contextlib
import random
from unittest.mock import AsyncMock, Mock

import dns.message
import dns.rcode
import dns.rdatatype
import pytest

from meshnet.core.model.captures import Destinations
from meshnet.core.model.errors import NotAllowed
from meshnet.core.model.name_policy import FAMILIES, DomainUnion, NameDecision, NameRule, SenderGroup, Treatment
from meshnet.core.model.packed_domains import PackedDomains
from meshnet.core.model.proxy_address import ProxyAddress
from meshnet.proxy.dns.answerer import Answerer
from meshnet.proxy.dns.choice import Asker
from meshnet.proxy.dns.parents import Parents
from meshnet.proxy.dns.real_answers import MAX_REAL_ADDRESSES, RealAnswers
from meshnet.proxy.dns.site import Site
from meshnet.proxy.dns.synthetic_addresses import NameTable, is_synthetic
from meshnet.proxy.dns.through_upstream import Upstream
from meshnet.proxy.local_addresses import as_remote
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.wire.dns_records import Reply
from meshnet.proxy.wire.dns_rewrite import rewrite
from tests.unit.proxy.dns.name_server import NameServer, in_loop, rrset, summary, use_host_files

KEY = "257 3 13 AAAA"
ZONE = [
    "www.shop.test. 300 A 192.0.2.1",
    "www.shop.test. 300 A 192.0.2.2",
    "www.shop.test. 300 RRSIG A 13 3 300 20400101000000 20200101000000 1 shop.test. AAAA",
    "www.shop.test. 300 AAAA 2001:db8::1",
    "www.shop.test. 300 HTTPS 1 . ipv4hint=192.0.2.1",
    "www.shop.test. 300 MX 10 mail.shop.test.",
    "www.shop.test. 300 MX 20 mail.other.test.",
    "mail.shop.test. 300 A 192.0.2.3",
    "mail.shop.test. 300 HTTPS 1 . ipv4hint=192.0.2.3",
    "mail.other.test. 300 A 192.0.2.4",
    "other.test. 300 MX 10 mail.shop.test.",
    "wiki.shop.test. 300 CNAME old.shop.test.",
    "old.shop.test. 300 CNAME www.shop.test.",
    "img.shop.test. 300 CNAME edge.cdn.example.",
    "edge.cdn.example. 300 A 192.0.2.5",
    "_dns.resolver.arpa. 300 SVCB 1 dot.test. alpn=dot",
    *(f"{zone}. 300 DNSKEY {KEY}" for zone in ("", "test", "shop.test", "other.test", "example", "cdn.example")),
]
ROUTES = pytest.mark.parametrize("route", ["up", "up with upstream", "run", "run with upstream"])


class FullServer(NameServer):
    """Follows aliases, answers ANY, and adds the records of mail servers."""

    def replies(self, data, is_udp=False):
        query = dns.message.from_wire(data)
        self.queries.append(query)
        reply, name, kind = dns.message.make_response(query), query.question[0].name, query.question[0].rdtype
        while aliases := [one for one in self.records if (one.name, one.rdtype) == (name, dns.rdatatype.CNAME)]:
            reply.answer, name = reply.answer + aliases, aliases[0][0].target
        reply.answer += [one for one in self.records if one.name == name and kind in (one.rdtype, dns.rdatatype.ANY)]
        targets = [one[0].exchange for one in reply.answer if one.rdtype == dns.rdatatype.MX]
        reply.additional = [one for one in self.records if one.name in targets]
        return [reply.to_wire()]


class Proxy(Site):
    def __init__(self, group, upstream):
        super().__init__(search=group.is_sandbox)
        self.names, self.group, self._upstream, self.notices = NameTable(), group, upstream, set()
        self.answerer = Answerer(self)

    def upstream(self, _decision):
        return self._upstream

    def say_once(self, _topic, text):
        self.notices.add(text)

    def report_unchecked(self, _upstream, reason, **_):
        self.notices.add(reason)

    def refusal(self, *_):
        return None if self.group.is_sandbox else lambda _: None

    async def ask(self, name, kind="A", transport="udp", **options):
        query, reply = dns.message.make_query(name, kind, **options), asyncio.Future()
        self.answerer.answer(Asker(self.group, "192.0.2.99", None, transport), 1, query.to_wire(), reply.set_result)
        return dns.message.from_wire(await reply)


def rule(action, *patterns, via=""):
    destinations = Destinations() if patterns else Destinations(remote=FAMILIES)
    return NameRule(action, action, destinations, frozenset(patterns), via=via)


@pytest.fixture
def proxy(monkeypatch):
    """Start a proxy with some rules. ``asked`` is the resolver for its route, and no other may get a query."""

    @contextlib.asynccontextmanager
    async def start(route, *rules):
        async def tunnel(reader, writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
            await far.serve(reader, writer)

        has_upstream = "upstream" in route
        via = "relay" if has_upstream else ""
        rules = tuple(rule(*one, via=via * (one[0] == "proxy")) for one in rules)
        async with FullServer(ZONE) as near, FullServer(ZONE) as far:
            use_host_files(monkeypatch, near.endpoint, resolv_conf="search shop.test")
            with contextlib.closing(await asyncio.start_server(tunnel, "127.0.0.1", 0)) as relay:
                upstream = Upstream(ProxyAddress("http", *relay.sockets[0].getsockname()), Endpoint("192.0.2.53", 53))
                group = SenderGroup(1, False, rules, is_sandbox=route.startswith("run"))
                site = Proxy(group, upstream if has_upstream else None)
                site.asked, other = (far, near) if has_upstream else (near, far)
                yield site
                assert not other.queries

    return start


def records(section):
    return [
        f"{one.name} {one.rdtype.name} {'synthetic' if is_synthetic_record(rdata) else rdata}"
        for one in section
        for rdata in one
    ]


def is_synthetic_record(rdata):
    return hasattr(rdata, "address") and is_synthetic(rdata.address)


@ROUTES
@in_loop
async def test_no_reply_shows_the_real_address_of_a_relayed_name(proxy, route):
    async with proxy(route, ("proxy", "*.shop.test"), ("reject",)) as site:
        for options in ({}, {"want_dnssec": True}):
            reply = await site.ask("wWw.shop.test", "ANY", **options)
            assert sorted(one.lower().split(" ", 1)[1] for one in records(reply.answer)) == [
                "a synthetic",
                "aaaa synthetic",
                "mx 10 mail.shop.test.",
                "mx 20 mail.other.test.",
            ]
            assert reply.answer[0][0] == (await site.ask("www.shop.test")).answer[0][0]
            assert (reply.additional, reply.edns) == ([], 0 if options else -1)
        reply = await site.ask("www.shop.test", "MX")
        assert (len(records(reply.answer)), reply.additional) == (2, [])
        assert summary(await site.ask("www.shop.test", "A", rdclass="ANY")) == "NOERROR"


@in_loop
async def test_other_names_keep_their_own_addresses(proxy):
    async with proxy("up", ("direct", "www.shop.test"), ("proxy", "*.shop.test")) as site:
        reply = await site.ask("www.shop.test", "ANY")
        assert {one.rdtype.name for one in reply.answer} == {"A", "RRSIG", "AAAA", "MX"}
        assert "www.shop.test. A 192.0.2.1" in records(reply.answer)
        assert records(reply.additional) == ["mail.other.test. A 192.0.2.4"]
        reply = await site.ask("other.test", "MX")
        assert (summary(reply), reply.additional) == ("10 mail.shop.test.", [])


@ROUTES
@pytest.mark.parametrize("rules", [[("reject", "ads.test")], [("proxy",)], [("proxy", "*.arpa"), ("reject",)]])
@in_loop
async def test_no_encrypted_resolver_is_discovered(proxy, route, rules):
    async with proxy(route, *rules) as site:
        for question in (("_DNS.Resolver.arpa", "SVCB"), ("_dns.resolver.arpa", "ANY"), ("resolver.arpa", "A")):
            assert summary(await site.ask(*question)) == "NOERROR"
        assert not site.asked.queries


@ROUTES
@in_loop
async def test_a_relayed_name_keeps_its_canonical_name(proxy, route):
    async with proxy(route, ("proxy", "*.shop.test"), ("reject",)) as site:
        for kind in ("A", "AAAA"):
            reply = await site.ask("wiki.shop.test", kind, want_dnssec=True)
            assert records(reply.answer) == [
                "wiki.shop.test. CNAME old.shop.test.",
                "old.shop.test. CNAME www.shop.test.",
                f"www.shop.test. {kind} synthetic",
            ]
            assert {one.ttl for one in reply.answer} == {60}
            assert site.names.find_name(reply.answer[-1][0].address) == "wiki.shop.test"


@ROUTES
@in_loop
async def test_an_alias_does_not_open_its_target(proxy, route):
    async with proxy(route, ("proxy", "*.shop.test"), ("reject",)) as site:
        reply = await site.ask("img.shop.test")
        assert records(reply.answer) == ["img.shop.test. CNAME edge.cdn.example.", "edge.cdn.example. A synthetic"]
        assert {one.ttl for one in reply.answer} == {0}
        assert records((await site.ask("img.shop.test", want_dnssec=True)).answer) == ["img.shop.test. A synthetic"]
        target = await site.ask("edge.cdn.example", want_dnssec=True)
        assert all(site.names.find_name(one[0].address) == "edge.cdn.example" for one in target.answer)
        assert set(site.asked.names) == {"img.shop.test"}


@in_loop
async def test_a_short_name_in_a_sandbox_is_an_alias_for_the_full_one(proxy):
    async with proxy("run", ("proxy",)) as site:
        assert records((await site.ask("www")).answer) == ["www. CNAME www.shop.test.", "www.shop.test. A synthetic"]


@ROUTES
@in_loop
async def test_parents_exist_and_only_their_keys_are_looked_up(proxy, route):
    async with proxy(route, ("proxy", "www.shop.test"), ("reject",)) as site:
        for kind in ("TXT", "NS", "SOA", "ANY"):
            assert {summary(await site.ask(name, kind)) for name in ("shop.test", "test", ".")} == {"NOERROR"}
        for name in ("other.test", "hop.test", "x.shop.test", "x.www.shop.test", r"shop\.test", r"shop.test\000"):
            for kind in ("DS", "DNSKEY"):
                assert summary(await site.ask(name, kind)) == ("NOERROR" if "run" in route else "NXDOMAIN")
        assert not site.asked.queries and not site.notices
        assert {summary(await site.ask(name, "DNSKEY")) for name in ("Shop.test", "test", ".")} == {KEY}
        assert ["validate DNSSEC" in one for one in site.notices] == [True]


@in_loop
async def test_a_denied_parent_exists_but_is_never_looked_up(proxy):
    async with proxy("up", ("direct", "www.shop.test"), ("reject", "shop.test", "other.test")) as site:
        assert [summary(await site.ask(name, "DNSKEY")) for name in ("shop.test", "other.test")] == [
            "NOERROR",
            "NXDOMAIN",
        ]
        assert not site.asked.queries


@in_loop
async def test_every_worker_looks_up_the_keys_for_an_alias_while_it_is_allowed(proxy):
    async with proxy("up", ("direct", "img.shop.test"), ("direct", "x.test"), ("reject",)) as site:
        other_worker = Proxy(site.group, None)
        other_worker.names = site.names
        assert summary(await other_worker.ask("cdn.example", "DNSKEY")) == "NXDOMAIN"
        await site.ask("img.shop.test", "TXT", want_dnssec=True)
        assert {summary(await other_worker.ask(name, "DNSKEY")) for name in ("cdn.example", "example")} == {KEY}
        assert summary(await other_worker.ask("x.cdn.example", "DS")) == "NXDOMAIN"
        other_worker.group = SenderGroup(1, False, site.group.rules[1:])
        assert summary(await other_worker.ask("cdn.example", "DNSKEY")) == "NXDOMAIN"


@pytest.mark.parametrize("make", [frozenset, PackedDomains, lambda some: DomainUnion((PackedDomains(some),))])
def test_parents_of_each_kind_of_list(make):
    listed = make(["a.b.c.test", "*.wild.test", "only.denied.test", "ac.test", "*.org"])
    rules = (rule("reject", "*.denied.test"), NameRule("", "proxy", Destinations(), listed), rule("reject"))
    parents = Parents(SenderGroup(1, False, rules))
    names = ["", "test", "c.test", "b.c.test", "wild.test", "org", "a.b.c.test", "denied.test", "est", "b.c", "net"]
    assert [name for name in names if parents.allowed_below(name)] == names[:6]


def test_removing_records_keeps_the_names_that_pointed_into_them():
    lines = [
        "a.far.example. 9 A 192.0.2.1",
        "q.test. 9 MX 1 a.far.example.",
        "q.test. 9 SRV 1 2 3 b.far.example.",
        "b.far.example. 9 AAAA 2001:db8::1",
        'q.test. 9 NAPTR 1 2 "a" "b" "" b.far.example.',
        "far.example. 9 SOA a.far.example. b.far.example. 1 2 3 4 5",
        "far.example. 9 TXT hello",
    ]
    rng, query = random.Random(1), dns.message.make_query("q.test", "ANY", use_edns=0)
    question = query.to_wire()[12:24]
    for _ in range(50):
        message = dns.message.make_response(query)
        for line in rng.sample(lines, len(lines)):
            rng.choice(message.sections[1:]).append(rrset(line))
        data = message.to_wire()
        result = dns.message.from_wire(rewrite(Reply(data, len(question), 0), question, lambda _: None).message)
        kept = [[one for one in section if one.rdtype.name not in ("A", "AAAA")] for section in message.sections]
        assert (result.sections, result.edns) == (kept, 0)
        for _ in range(20):  # a damaged reply raises nothing else
            damaged = bytearray(data)
            damaged[rng.randrange(24, len(data))] = rng.choice([0, 192, rng.randrange(256)])
            with contextlib.suppress(ValueError):
                reply = Reply(bytes(damaged), len(question), 0)
                reply.aliases()
                rewrite(reply, question, lambda _: None)


@in_loop
async def test_errors_echo_edns(proxy):
    async with proxy("up", ("reject",)) as site:
        unknown, empty = (dns.message.make_query("a.test", "A", want_dnssec=True) for _ in range(2))
        unknown.set_opcode(15)
        empty.question = []
        for is_local in (False, True):
            asker = Asker(SenderGroup(1, is_local, (rule("proxy"),)), "192.0.2.99", None, "udp")
            for query, rcode in ((unknown, dns.rcode.NOTIMP), (empty, dns.rcode.FORMERR)):
                replies = []
                site.answerer.answer(asker, 1, query.to_wire(), replies.append)
                reply = dns.message.from_wire(replies[0])
                assert (reply.rcode(), reply.edns, reply.ednsflags) == (rcode, 0, query.ednsflags)


@pytest.mark.parametrize(
    ("address", "answer"), [("198.18.0.9", "NXDOMAIN"), ("28.0.0.9", "NXDOMAIN"), ("192.0.2.9", "synthetic")]
)
@in_loop
async def test_a_fake_ip_doesnt_end_the_search_of_a_client(proxy, monkeypatch, address, answer):
    async with proxy("up with upstream", ("proxy",)) as site:
        use_host_files(monkeypatch, resolv_conf="search shop.test\noptions ndots:5")
        site.asked.records = [rrset(f"unused-{number}.example.com. 9 A 28.0.0.{number}") for number in (1, 2)]
        site.asked.records += [rrset(f"{name}.shop.test. 9 A {address}") for name in ("a.test", "git")]
        assert summary(await site.ask("a.test.shop.test")) == answer
        assert summary(await site.ask("git.shop.test")) == "synthetic"


@in_loop
async def test_a_name_gets_an_address_while_its_upstream_is_outside_the_vpn(proxy, monkeypatch):
    """Another rule may send some of its ports directly."""
    async with proxy("up with upstream", ("proxy",)) as site:
        monkeypatch.setattr(Upstream, "connect", AsyncMock(side_effect=NotAllowed("only through wg0")))
        assert summary(await site.ask("www.shop.test")) == "synthetic"
        assert (await site.ask("www.shop.test", "MX")).rcode() == dns.rcode.SERVFAIL


@pytest.mark.parametrize("admits", [False, True])
@pytest.mark.parametrize("count", [MAX_REAL_ADDRESSES, MAX_REAL_ADDRESSES + 1])
@in_loop
async def test_name_with_too_many_addresses_is_relayed_without_asking_for_their_routes(monkeypatch, admits, count):
    locate = Mock(side_effect=as_remote)
    monkeypatch.setattr("meshnet.proxy.dns.question.locate", locate)
    monkeypatch.setattr("meshnet.proxy.dns.real_answers.locate", locate)
    monkeypatch.setattr(SenderGroup, "admits", admits)
    monkeypatch.setattr("meshnet.proxy.dns.question.decide_query", lambda *_: NameDecision(Treatment.FORWARD_IF_DIRECT))
    async with NameServer([f"many.test. 300 A 198.51.{100 + n // 256}.{n % 256}" for n in range(count)]) as server:
        use_host_files(monkeypatch, server.endpoint)
        site = Proxy(SenderGroup(1, False, (rule("direct", "many.test"),)), None)
        site.real_answers = RealAnswers(Mock(admit=lambda *_: []), Mock())
        site.real_answers.follow([site.group], lambda *_: site.group)
        reply = await site.ask("many.test", transport="tcp")
    if count > MAX_REAL_ADDRESSES:
        assert records(reply.answer) == ["many.test. A synthetic"]
        assert locate.call_count == 0
    else:
        assert locate.call_count == count
        assert len(records(reply.answer)) == count
