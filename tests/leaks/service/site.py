"""A client, a router and the internet, with servers that tell a client which way its message took."""

import asyncio
import contextlib
import functools
import re
import socket
import struct

from meshnet.core.kernel import links
from meshnet.lab.testbed.network import Network
from tests.leaks.law.far_end import RECORD_TYPES, accept_socks, question_of, socks_target
from tests.leaks.law.world import family_of
from tests.leaks.packets import INET, packed
from tests.leaks.service import world
from tests.leaks.service.world import BANNED, HIDDEN, PATHS, RESOLVER, SERVER, UPSTREAMS
from tests.leaks.sites import SYSCTLS
from tests.netns.rigging.neighbours import TABLES
from tests.netns.rigging.shell import run, sh

FIREWALL = f"""table inet far {{
    counter forbidden {{ }}
    chain outage {{ type filter hook input priority 0; }}
    chain count {{ type filter hook prerouting priority 0;
        ip daddr {{ {HIDDEN[4]}, {BANNED[4]} }} counter name forbidden
        ip6 daddr {{ {HIDDEN[6]}, {BANNED[6]} }} counter name forbidden
    }}
}}
"""
DNS_PORTS = (world.DNS_PORT, world.UNWRAP_DNS_PORT)
SECRET_ZONES = ("via", "failover", "alias", "denied")
"""The resolver must not be asked for these directly."""


class Site:
    """An upstream answers in the server's place, so all that reaches a server's address came without one."""

    @links.shared_handles()
    def __init__(self, stack, neighbour):
        self._stack, self._leaks, self._upstream_writers = stack, set(), {name: set() for name in UPSTREAMS}
        network = stack.enter_context(Network())
        self.client, self.router, self.internet = (network.add_host() for _ in range(3))
        network.connect("lan0", (self.client, world.CLIENT), (self.router, world.LAN))
        network.connect("wan0", (self.internet, world.ISP), (self.router, world.WAN))
        network.assign(self.client, "lan0", world.GUEST)
        for host, gateway in ((self.client, world.LAN), (self.router, world.ISP), (self.internet, world.WAN)):
            network.route(host, via=gateway)
        network.forward(self.router)
        for addresses in (SERVER, RESOLVER, HIDDEN, BANNED, {4: UPSTREAMS["a"], 6: UPSTREAMS["b"]}):
            network.assign(self.internet, "lo", addresses)
        for name in ("ipv4/icmp_ratemask", "ipv6/icmp/ratemask"):
            links.write_sysctl(self.router, f"net/{name}", SYSCTLS[name])
        run(self.internet, "nft", "-f", "-", text=FIREWALL)
        self.neighbour = neighbour
        sh(self.router, "\n".join(neighbour.commands()))
        if table := TABLES.get(neighbour.name):
            for gateway in world.ISP.values():
                sh(self.router, f"ip route add default via {gateway} table {table}")
            # Tailscale's --exit-node-allow-lan-access adds such routes.
            for address in (*world.CLIENT.values(), *world.GUEST.values()):
                sh(self.router, f"ip route add throw {address} table {table}")
        self.is_sandboxed = False
        self.answers_strays = True
        self.application = stack.enter_context(contextlib.ExitStack())

    async def start(self):
        ends = [(path.server, path.port) for path in PATHS.values() if path.carrier != "unwrap"]
        for addresses, port in (*ends, (RESOLVER, world.DNS_PORT)):
            for address in addresses.values():
                await self._serve(self._stack, self.internet, address, port)
        for name, address in UPSTREAMS.items():
            await self._serve(self._stack, self.internet, address, world.SOCKS_PORT, name)
        await self.start_application()

    async def start_application(self):
        for address in world.LOOPBACK.values():
            for port in (world.UNWRAP_PORT, world.UNWRAP_DNS_PORT):
                await self._serve(self.application, self.router, address, port)

    @contextlib.contextmanager
    def outage(self, addresses, verdict):
        """Drop or reject all that is sent to the addresses."""
        rules = [f"add rule inet far outage ip{'6' * (':' in one)} daddr {one} {verdict}" for one in addresses]
        run(self.internet, "nft", "; ".join(rules))
        yield
        run(self.internet, "nft", "flush chain inet far outage")

    def end_connections(self, upstream):
        for writer in self._upstream_writers[upstream]:
            writer.transport.abort()

    def take_leaks(self):
        """Return what has arrived since the last call although every spec forbids it."""
        packets = int(re.search(r"packets (\d+)", run(self.internet, "nft", "reset counter inet far forbidden"))[1])
        leaks, self._leaks = sorted(self._leaks), set()
        return leaks + [f"{packets} packets for forbidden addresses crossed the uplink"] * bool(packets)

    async def _serve(self, stack, namespace, address, port, upstream=""):
        loop, family = asyncio.get_running_loop(), INET[family_of(address)]
        with namespace.entered():
            tcp = socket.create_server((address, port), family=family)
            udp = stack.enter_context(socket.socket(family, socket.SOCK_DGRAM))
        udp.bind((address, port))
        loop.add_reader(udp, self._on_datagram, udp, port, upstream)
        stack.callback(loop.remove_reader, udp)
        server = await asyncio.start_server(functools.partial(self._on_stream, port, upstream), sock=tcp)
        stack.callback(server.close)

    def _on_datagram(self, sock, port, upstream):
        (message, peer), start = sock.recvfrom(4096), 0
        if upstream:
            _, port, start = socks_target(message)
        is_stray = world.BY_PEER.get(peer[0]) == world.DIRECT and port != PATHS["untouched"].port
        if is_stray and not self.answers_strays:
            return
        with contextlib.suppress(OSError):
            sock.sendto(message[:start] + self._answer(message[start:], port, peer, upstream), peer)

    async def _on_stream(self, port, upstream, reader, writer):
        peer, writers = writer.get_extra_info("peername"), self._upstream_writers.get(upstream, set())
        writers.add(writer)
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, asyncio.CancelledError):
            if upstream:
                _, port = await accept_socks(reader, writer)
            while peer:
                message = await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
                reply = self._answer(message, port, peer, upstream)
                writer.write(len(reply).to_bytes(2) + reply)
        writers.remove(writer)
        with contextlib.suppress(OSError, asyncio.CancelledError):
            await writer.wait_closed()

    def _answer(self, message, port, peer, upstream):
        if port not in DNS_PORTS:
            return message + (upstream or world.BY_PEER.get(peer[0], peer[0])).encode()
        name, end = question_of(message)
        zone = name.removesuffix(".test").rpartition(".")[2]
        if zone == "denied" or (zone in SECRET_ZONES and not upstream):
            self._leaks.add(f"the resolver was asked for a name in {zone}.test")
        record_type, server = int.from_bytes(message[end - 4 : end - 2]), PATHS[zone].server if zone in PATHS else {}
        addresses = [packed(one) for family, one in server.items() if RECORD_TYPES[family] == record_type]
        records = [struct.pack("!HHHIH", 0xC00C, record_type, 1, 5, len(one)) + one for one in addresses]
        return message[:2] + struct.pack("!5H", 0x8180, 1, len(records), 0, 0) + message[12:end] + b"".join(records)
