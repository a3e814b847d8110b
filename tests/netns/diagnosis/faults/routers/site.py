"""The router's namespaces. All clients and servers are sockets of this process, so a round of probes is cheap."""

import contextlib
import itertools
import os
import selectors
import socket
import struct
from pathlib import Path

from meshnet.core.kernel import links
from meshnet.lab.testbed.network import PREFIX_LENGTH, Network
from meshnet.proxy.wire import dns_message
from tests.netns.diagnosis.faults.hosts import iptables_text, nftables_text
from tests.netns.diagnosis.faults.routers.config import PLACES, SERVED_PORTS, UNWANTED, WANTED, addresses
from tests.running import output_of
from tests.waiting import wait_until

SPARE_PORT, QUIET_SECONDS = 7001, 0.05
SPARE = (("tcp", SPARE_PORT), ("udp", SPARE_PORT), ("udp", 53))
QUERY = dns_message.build_query("example.test", dns_message.A)
PROVIDERS = """table inet isp {{ chain input {{ type filter hook input priority 0;
    meta l4proto ipv6-icmp accept
    {ip} daddr {{ {stranger}, {elsewhere} }} accept
    iifname wan0 {ip} saddr {public} {ip} daddr != {partner} accept
    iifname wan1 {ip} saddr {second} accept
    drop
}}; }}"""
"""Each provider accepts only its own address. The probes for the tables are exempt, as those describe one host."""


class ProbedSite:
    """The hosts that ``places`` names, one of which is the router. ``names`` has the address of each place."""

    def __init__(self, stack, family, backend, places, names):
        self.family, self.backend, self.names = family, backend, names
        self._places = places
        network = stack.enter_context(Network((family,)))
        self.hosts = {name: network.add_host() for name in dict.fromkeys(place[0] for place in self._places.values())}
        self.netns = f"/proc/{os.getpid()}/fd/{self.hosts['router'].fd}"
        self._selector = stack.enter_context(selectors.DefaultSelector())
        self._open = stack.enter_context(contextlib.ExitStack())
        self._ports, self._loaded = itertools.cycle(range(10000, 30000)), {}

    def run(self, script, text="", host="router"):
        return output_of(["sh", "-ec", script], namespace=self.hosts[host], input=text)

    def _socket(self, stack, place, transport):
        with self.hosts[self._places[place][0]].entered():
            kind = socket.SOCK_STREAM if transport == "tcp" else socket.SOCK_DGRAM
            sock = stack.enter_context(socket.socket(socket.AF_INET if self.family == 4 else socket.AF_INET6, kind))
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        return sock

    def serve(self, stack, place, transport, port, *, everywhere=False, address=""):
        """Answer each client with this host's name and the client's address."""
        sock = self._socket(stack, place, transport)
        sock.bind(("" if everywhere else address or self.names[place], port))
        if transport == "tcp":
            sock.listen()
        self._selector.register(sock, selectors.EVENT_READ, self._places[place][0])
        stack.callback(self._selector.unregister, sock)

    def _answer(self, server, host):
        if server.type == socket.SOCK_DGRAM:
            peer = server.recvfrom(999)[1]
            server.sendto(f"{host} {peer[0]}".encode(), peer)
        else:
            connection, peer = server.accept()
            self._open.enter_context(connection).send(f"{host} {peer[0]}".encode())

    def connect(self, probes):
        """Return the server's host and the address that it saw, for each answered probe. Closes the previous round."""
        self._open.close()
        waiting, seen = set(), {}
        for probe in probes:
            sock = self._socket(self._open, probe.client, probe.transport)
            sock.bind((self.names[probe.client], next(self._ports)))
            sock.connect_ex((self.names[probe.server], probe.port))
            with contextlib.suppress(OSError):
                sock.send(QUERY)
            waiting.add(self._selector.register(sock, selectors.EVENT_READ, probe).fileobj)
        # A veth delivers within the sender's system call, so nothing is on its way once no socket is ready.
        while waiting and (events := self._selector.select(QUIET_SECONDS)):
            for key, _ in events:
                with contextlib.suppress(OSError):
                    if key.fileobj not in waiting:
                        self._answer(key.fileobj, key.data)
                        continue
                    waiting.remove(self._selector.unregister(key.fileobj).fileobj)
                    seen[key.data] = key.fileobj.recv(99).decode()
        for sock in waiting:
            self._selector.unregister(sock)
        return {probe: text for probe, text in seen.items() if text}  # a refused socket reads as empty


class RouterSite(ProbedSite):
    def __init__(self, stack, family, backend):
        super().__init__(stack, family, backend, PLACES, addresses(family))
        self._wire()
        for place in ("web", "partner", "elsewhere", "nas"):
            for transport, port in (*SPARE, *(("tcp", port) for port in SERVED_PORTS)):
                self.serve(stack, place, transport, port)
        self.serve(stack, "lan", "tcp", 22, everywhere=True)

    def _wire(self):
        router, names, lines = self.hosts["router"], self.names, {host: [] for host in self.hosts}
        for number, (host, link) in enumerate(dict.fromkeys(one[:2] for one in PLACES.values() if one[1] != "far")):
            if host == "router":
                links.add_bridge(router, link)
            else:
                links.add_veth(router, f"port{number}", self.hosts[host], link)
                links.join_bridge(router, f"port{number}", link)
            # Otherwise results would depend on the age of the neighbour cache.
            links.write_sysctl(self.hosts[host], f"net/ipv{self.family}/neigh/{link}/base_reachable_time_ms", 10**8)
            lines[host].append(f"link set {link} up")
        for name, (host, link, _) in PLACES.items():
            place = " dev lo" if link == "far" else f"/{PREFIX_LENGTH[self.family]} dev {link}"
            lines[host].append(f"address add {names[name]}{place}")
        gateways = {"pc": "lan", "nas": "lan", "internet": "public", "neighbour0": "public", "neighbour1": "second"}
        for host, gateway in gateways.items():
            lines[host].append(f"route add default via {names[gateway]}")
        for host, batch in lines.items():
            self.run("ip -batch -", "\n".join(batch) + "\n", host)
        self.run("nft -f -", PROVIDERS.format(ip="ip" if self.family == 4 else "ip6", **names), "internet")

    def start(self, config):
        """Load the healthy router, and wait until every host has found its neighbours."""
        self.load(config)
        wait_until(lambda: len(self.connect(WANTED)) == len(WANTED))
        assert not self.connect(UNWANTED)

    def load(self, config):
        family, is_nft = self.family, self.backend == "nftables"
        own = [(one.table, one.chain, one.text(family, is_nft)) for one in config.rules if one.table != "guard"]
        own.append(("filter", "bans", ""))
        guard = [(one.table, one.chain, one.text(family)) for one in config.rules if one.table == "guard"]
        declaration = "table inet guard { chain forward { type filter hook forward priority 10; policy drop; }; }"
        if self._load_once("nft -f -", nftables_text(own * is_nft + guard, declaration)) and self.backend == "nft":
            self._loaded = {"nft -f -": self._loaded["nft -f -"]}  # it has flushed iptables too
        if not is_nft:
            self._load_once(f"ip{'6' * (family == 6)}tables-{self.backend}-restore -w 60", iptables_text(own))
        ip = f"ip -{family}"
        batch = "".join(
            line.replace(" ", " add ", 1) + "\n" for line in ("rule lookup main pref 32766", *config.routing)
        )
        self._load_once(f"{ip} rule flush; {ip} route flush table all proto boot; {ip} -batch -", batch)
        with self.hosts["router"].entered():
            for name, number in config.sysctls.items():
                Path("/proc/sys/net", name).write_text(str(number))

    def _load_once(self, command, text):
        is_new = self._loaded.get(command) != text
        if is_new:
            self.run(command, text)
        self._loaded[command] = text
        return is_new

    def run_fix(self, commands):
        self._loaded.clear()
        self.run("\n".join(commands))
