"""A name server on loopback that records its queries, and host files that point to it."""

import asyncio
import contextlib
import functools
import socket

import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset

from meshnet.proxy.dns import host_files
from meshnet.proxy.dns.synthetic_addresses import is_synthetic
from meshnet.proxy.original_destination import Endpoint

RECORDS = [
    "both.test. 300 A 192.0.2.1",
    "both.test. 300 AAAA 2001:db8::1",
    "four.test. 300 A 192.0.2.4",
    "four.test. 300 TXT hello",
    "long.test. 300 TXT" + f" {200 * 'x'}" * 4,
    "brief.test. 2 A 192.0.2.2",
    "zero.test. 0 A 192.0.2.3",
    "mail.test. 300 MX 10 four.test.",
    "wiki.second.test. 300 A 192.0.2.5",
    "loop.test. 300 A 127.0.0.1",
    r"my\032printer._ipp._tcp.test. 300 TXT colour",
    "1.0/25.2.0.192.in-addr.arpa. 300 PTR both.test.",
    *(f"many.test. 300 A 198.51.100.{number}" for number in range(1, 41)),
]


def rrset(line):
    name, ttl, kind, text = line.split(maxsplit=3)
    return dns.rrset.from_text(name, int(ttl), "IN", kind, text)


SOA = rrset("test. 100 SOA ns.test. root.test. 1 1 1 1 20")


class NameServer(asyncio.DatagramProtocol):
    """Never answers a name with "dead" in it. Like dnsmasq, it answers a connection's queries in turn.

    ``alter`` turns a reply into the messages that are sent.
    """

    def __init__(self, records=RECORDS, per_connection=100):
        self.records, self.per_connection = list(map(rrset, records)), per_connection
        self.queries, self.ports, self.connections = [], set(), 0
        self.alter = lambda reply: [reply]

    async def __aenter__(self):
        while True:
            self._tcp = await asyncio.start_server(self.serve, "127.0.0.1", 0)
            self.endpoint = Endpoint(*self._tcp.sockets[0].getsockname())
            with contextlib.suppress(OSError):
                await asyncio.get_running_loop().create_datagram_endpoint(lambda: self, self.endpoint.sockaddr)
                return self
            self._tcp.close()

    async def __aexit__(self, *_):
        self._tcp.close()
        self._udp.close()
        await asyncio.sleep(0)

    @property
    def names(self):
        return [query.question[0].name.to_text(True) for query in self.queries]

    def connection_made(self, transport):
        self._udp = transport
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)

    def datagram_received(self, data, client):
        self.ports.add(client[1])
        for reply in self.replies(data, is_udp=True):
            self._udp.sendto(reply, client)

    async def serve(self, reader, writer):
        self.connections += 1
        with contextlib.suppress(EOFError, OSError, asyncio.CancelledError), contextlib.closing(writer):
            for _ in range(self.per_connection):
                replies = self.replies(await reader.readexactly(int.from_bytes(await reader.readexactly(2))))
                writer.write(b"".join(len(reply).to_bytes(2) + reply for reply in replies))
                if not replies:
                    await reader.read()

    def replies(self, data, is_udp=False):
        query = dns.message.from_wire(data)
        self.queries.append(query)
        question, reply = query.question[0], dns.message.make_response(query, recursion_available=True)
        if b"dead" in data[12:]:
            return []
        owned = [record for record in self.records if record.name == question.name]
        if query.opcode():
            return [reply.to_wire()]
        reply.answer = [record for record in owned if record.rdtype == question.rdtype]
        if b"broken" in data:
            reply.set_rcode(dns.rcode.SERVFAIL)
        elif not reply.answer:
            reply.set_rcode(dns.rcode.NOERROR if owned else dns.rcode.NXDOMAIN)
            reply.authority = [SOA]
        if is_udp and len(reply.to_wire(max_size=65535)) > max(512, query.payload):
            reply.answer, reply.flags = [], reply.flags | dns.flags.TC
        return [one if isinstance(one, bytes) else one.to_wire(max_size=65535) for one in self.alter(reply)]


def use_host_files(monkeypatch, *servers, resolv_conf="", hosts="", nsswitch=""):
    files = host_files.HostFiles(resolv_conf, hosts, nsswitch, "myself")
    files.servers = servers
    monkeypatch.setattr(host_files, "_files_at", lambda _: files)


def in_loop(test):
    """Run a coroutine as a test, which also fails if a callback raises."""

    async def run(options):
        errors = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        await asyncio.wait_for(test(**options), 200)
        assert not errors

    return functools.wraps(test)(lambda **options: asyncio.run(run(options)))


async def until(condition):
    while not condition():
        await asyncio.sleep(0.002)


def summary(reply):
    """Return the first answer, "synthetic" for such an address, or else the rcode."""
    if not reply.answer:
        return dns.rcode.to_text(reply.rcode())
    record = reply.answer[0][0]
    return "synthetic" if hasattr(record, "address") and is_synthetic(record.address) else record.to_text()
