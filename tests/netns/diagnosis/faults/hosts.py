"""Bring namespaces into the state that a Setup describes, and measure it with real connections."""

import itertools
import re
import time
from pathlib import Path
from typing import NamedTuple

import meshnet
from meshnet.core.kernel import cgroups
from meshnet.core.kernel.netlink.sockets import read_connections
from tests.netns.diagnosis.faults.programs import RefusedError, Running
from tests.netns.diagnosis.faults.setups import (
    ANY,
    BEHIND_CLIENT,
    BOX,
    CLIENT,
    FAMILIES,
    FAR,
    NAME,
    SERVER,
    UPLINK,
    Program,
    listen,
)
from tests.running import run_command

HOOKS = {
    "raw": ("PREROUTING", "OUTPUT"),
    "mangle": ("PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING"),
    "nat": ("PREROUTING", "OUTPUT", "POSTROUTING"),
    "filter": ("INPUT", "FORWARD", "OUTPUT"),
}
PRIORITIES = {"raw": -300, "mangle": -150, "nat": -100, "filter": 0}
SYSCTLS = (
    *(f"ipv4/{name}" for name in ("ip_forward", "tcp_fwmark_accept", "fwmark_reflect", "ip_nonlocal_bind")),
    "ipv6/conf/all/forwarding",
    *(
        f"ipv4/conf/{scope}/{name}"
        for scope in ("all", "eth0", "lo")
        for name in ("rp_filter", "src_valid_mark", "route_localnet", "accept_local")
    ),
)


class Answer(NamedTuple):
    server: str = ""  # empty if the connection failed
    proxied: bool = False  # the server saw another source port than the client used
    keeps_address: bool = False


def iptables_text(rules):
    lines = []
    for table, hooks in HOOKS.items():
        own = [(chain, rule) for name, chain, rule in rules if name == table]
        lines += [f"*{table}", *(f":{chain} ACCEPT" for chain in hooks)]
        lines += [f":{chain} -" for chain in dict(own) if chain not in hooks]
        lines += [*(f"-A {chain} {rule}" for chain, rule in own if rule), "COMMIT"]
    return "\n".join(lines) + "\n"


def nftables_text(rules, declarations):
    lines = ["flush ruleset", declarations]
    for table, chain in dict.fromkeys(rule[:2] for rule in rules if rule[0] in HOOKS):
        kind = "nat" if table == "nat" else "route" if (table, chain) == ("mangle", "OUTPUT") else "filter"
        priority = 100 if (table, chain) == ("nat", "POSTROUTING") else PRIORITIES[table]
        hook = f"{{ type {kind} hook {chain.lower()} priority {priority}; }}" if chain in HOOKS[table] else ""
        lines += [f"add table inet site_{table}", f"add chain inet site_{table} {chain} {hook}"]
    lines += [
        f"add rule inet {'site_' * (table in HOOKS)}{table} {chain} {rule}" for table, chain, rule in rules if rule
    ]
    return "\n".join(lines) + "\n"


def _saved_rules(text):
    table = ""
    for line in text.splitlines():
        table = line[1:] if line.startswith("*") else table
        if line.startswith("-A "):
            yield (table, *line.split(" ", 2)[1:])


class FaultSite:
    def __init__(self, network, setup, directory):
        self.directory = directory
        self.running = {}
        self.name = NAME
        self.box, client = network.add_host(self.name), network.add_host()
        server = network.add_host() if setup.has_uplink else client
        self.hosts = {"client": client, "server": server, "app": self.box, "proxy": self.box}
        wires = [("eth0", BOX, client, CLIENT), ("eth1", UPLINK, server, SERVER)]
        for interface, near, host, far in wires[: 1 + setup.has_uplink]:
            network.connect(interface, (self.box, near), (host, far))
            for end in (self.box, host):  # otherwise results would depend on the age of the neighbour cache
                self.run(f"ip link set {interface} address 02:00:00:00:00:01 arp off", host=end)
            network.route(host, via=near)
        network.assign(server, "lo", FAR)
        if any(probe.sources for probe in setup.probes):
            network.assign(client, "lo", BEHIND_CLIENT)
        self.cgroup = Path(cgroups.directory(setup.app.cgroup)) if setup.app.cgroup else None
        if self.cgroup:
            self.cgroup.mkdir(parents=True)
        if any(listener.source == "::6" for listener in setup.proxy.listeners):
            self.run("ip address add ::6/128 dev lo")
        self.probes = {
            f"{probe.client} to {probe.addresses[family]} port {probe.port}": (probe, probe.addresses[family])
            for probe in setup.probes
            for family in FAMILIES
        }
        # Fresh ports avoid old conntrack entries, and no proxy picks one above the ephemeral range.
        self._ports = itertools.cycle(range(61000, 65536))
        self._loaded = {}

    def close(self):
        for running in self.running.values():
            running.stop()
        if self.cgroup:
            self.cgroup.rmdir()
            self.cgroup.parent.rmdir()

    def run(self, command, stdin="", host=None):
        result = run_command(["sh", "-ec", command], namespace=host or self.box, input=stdin)
        if result.returncode:
            raise RefusedError(f"{command}: {result.stderr.strip()}")
        return result.stdout

    def run_fix(self, command):
        self._loaded.clear()
        self.run(command, host=self.hosts["client"])  # so a command that lacks its prefix can't change this machine

    def load(self, setup):
        if not self._loaded:
            self.run("nft flush ruleset")
        for family, rules in setup.rules.items():
            if family == "inet":
                self._load_once("nft -f -", nftables_text(rules, setup.nft_declarations))
            else:
                tool = "iptables" if family == 4 else "ip6tables"
                self._load_once(f"{tool}-{setup.backend}-restore -w 60", self._with_cgroup_id(iptables_text(rules)))
        for family in FAMILIES:
            lines = ["rule add lookup main pref 32766"]
            lines += [f"{kind} add {text}" for owner, kind, text in setup.routing if owner == family]
            ip, flush = f"ip -{family}", f"ip -{family} route flush table all proto"
            self._load_once(f"{ip} rule flush; {flush} boot; {flush} 109; {flush} 110; {ip} -batch -", "\n".join(lines))
        with self.box.entered():
            for name in SYSCTLS:
                Path("/proc/sys/net", name).write_text(str(setup.sysctls.get(name, 0)))
        if setup.is_service_restarted:
            self.restart_service()
        server = Program("server", 0, 0, listen(ANY, 80) + listen(ANY, 443) + listen(FAR, 53, udp=True))
        programs = {"client": Program("client", 0, 0, []), "server": server, "app": setup.app, "proxy": setup.proxy}
        for role, program in programs.items():
            if role not in self.running or self.running[role].program != program:
                self._restart(role, program)

    def restart_service(self):
        program = self.running["app"].program
        self._restart("app", None)
        self.cgroup.rmdir()
        self.cgroup.mkdir()
        self._restart("app", program)

    def _with_cgroup_id(self, text):
        """Loading a rule binds it to the current cgroup, whose id meshnet puts in the comment."""
        return re.sub(r"(?<=:cgroup-)\d+", str(self.cgroup.stat().st_ino), text) if self.cgroup else text

    def apply_spec(self, setup):
        """Let meshnet set the box up, and add what it made to ``setup``, so that any part can be changed."""
        path = self.directory / "spec.yaml"
        path.write_text(f"apiVersion: meshnet/v1\nkind: Interception\n{setup.spec}\n")
        meshnet.apply(
            path, netns=self.name, backend=setup.backend if setup.backend == "nftables" else f"iptables-{setup.backend}"
        )
        for family in FAMILIES:
            rules = self.run(f"ip -N -{family} rule show").splitlines()
            routes = self.run(f"ip -{family} route show table all proto 109").splitlines()
            setup.routing += [
                (family, "rule", "pref " + line.replace(":\t", " ")) for line in rules if "proto 109" in line
            ]
            setup.routing += [(family, "route", f"{line} proto 109") for line in routes]
            if setup.backend != "nftables":
                tool = "iptables" if family == 4 else "ip6tables"
                setup.rules[family] = list(_saved_rules(self.run(f"{tool}-{setup.backend}-save")))
        if setup.backend == "nftables":
            chain = ""
            for line in self.run("nft -s list table inet meshnet").splitlines():
                chain = line.split()[1] if line.startswith("\tchain") else chain
                if line[:2] == "\t\t" and 'comment "meshnet:' in line:
                    setup.rules["inet"].append(("meshnet", chain, line.strip()))
                else:
                    setup.nft_declarations += line + "\n"

    def _load_once(self, command, text):
        if self._loaded.pop(command, None) != text:
            self.run(command, text + "\n")
        self._loaded[command] = text

    def _restart(self, role, program):
        if role in self.running:
            self.running.pop(role).stop()
        if program:
            self.running[role] = Running(program, self.hosts[role], self.directory, relays=role == "proxy")

    def hang_up(self):
        """End all connections, so that none is evidence in the next trial."""
        for _ in range(3):
            for running in self.running.values():
                if running.is_peer:
                    running.ask("hang up")
            self._settle()
            if not read_connections(self.box, ()):
                return
        if "proxy" in self.running:
            self._restart("proxy", self.running["proxy"].program)

    def dial(self):
        """Start all probes. The connections stay open until ``hang_up``."""
        for role in ("client", "app"):
            probes = [
                (
                    name,
                    address,
                    probe.port,
                    probe.udp,
                    probe.sources.get(6 if ":" in address else 4, ""),
                    next(self._ports) if role == "client" or probe.udp else 0,
                )
                for name, (probe, address) in self.probes.items()
                if probe.client == role
            ]
            self.running[role].ask("dial", *probes)

    def answers(self, patience=4):
        """Give up after finding every thread asleep ``patience`` times. A timeout would need an idle machine."""
        for _ in range(patience):
            self._settle()
            results = self.running["client"].ask("results") | self.running["app"].ask("results")
            if len(results) == len(self.probes):
                break
            time.sleep(0.015)
        return {name: Answer(*results.get(name, ())) for name in self.probes}

    def _settle(self):
        deadline = time.monotonic() + 30
        while time.monotonic() < deadline:
            time.sleep(0.005)
            if all(running.is_asleep() for running in self.running.values()):
                return
