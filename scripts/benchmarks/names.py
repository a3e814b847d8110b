"""Benchmark rules for domains: real addresses beside a router with only conntrack, and a list of a million names.

Clients and servers share one CPU, so a rate is the inverse of the CPU time of all packets at both ends. Each share is
the median ratio of neighbouring measurements. Pass ``addresses`` or ``list`` to run one part.
"""

from __future__ import annotations

import contextlib
import ipaddress
import socket
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks._load import (
    ECHO_PORT,
    SINK_PORT,
    build_load_generator,
    pin_server,
    run_load,
    running_server,
)
from benchmarks._router import BACKENDS, REMOTE, build_router, run_meshnet

from meshnet.core.kernel.netns import Namespace
from meshnet.lab.testbed import servers
from meshnet.lab.testbed.network import Network
from meshnet.proxy.runtime.launch import module_command
from meshnet.proxy.wire import dns_message as dns

OPTIONS = ("addresses", "list")
ROUNDS, SECONDS, NAMES, LIST_LENGTH = 41, 0.03, 10_000, 1_000_000
RESOLVER, SITES = "10.111.2.2", ipaddress.ip_network("10.200.0.0/16")
HEADER = "apiVersion: meshnet/v1\nkind: Host\n"
ALLOWLIST = f"""{HEADER}names: {{addresses: real}}
rules:
- {{from: {{interfaces: [lan0]}}, to: {{domains: ["*.example"]}}, action: direct}}
- {{from: {{interfaces: [lan0]}}, to: {{cidrs: [{RESOLVER}]}}, action: direct}}
- {{from: {{interfaces: [lan0]}}, action: reject}}
"""
BLOCKLIST = HEADER + "rules: [{from: {interfaces: [lan0]}, to: {domainFiles: [list.txt]}, action: reject}]"
CONNTRACK = "table inet floor { chain track { type filter hook forward priority 0; ct state established accept; }; }"
FORMATS = {"Plain": "%s", "Adblock": "||%s^", "Hosts file": "0.0.0.0 %s"}


def run(rounds: int, *options: str) -> bool:
    with tempfile.TemporaryDirectory() as directory, Network() as network:
        for option in options or OPTIONS:
            if option == "addresses":
                measure_addresses(Path(directory), network, rounds)
            else:
                measure_list(Path(directory), network)
    return True


def measure_addresses(folder: Path, network: Network, rounds: int) -> None:
    load = build_load_generator(folder)
    (folder / "spec.yaml").write_text(ALLOWLIST)
    print(f"| | Connections/s | Bytes/s | Added to a lookup, ms | Refused of {NAMES:,} |\n|---|{'---:|' * 4}")
    with site(network, load) as (plain_client, plain_router):
        run_program(plain_router, "nft", CONNTRACK)
        floor, _ = visit_names(plain_client)
        for backend in BACKENDS:
            with site(network, load) as (client, router), up(router, f"{folder}/spec.yaml", "--backend", backend):
                seconds, refused = visit_names(client)
                with client.entered():
                    look_up("load.example")
                loads = (("connect", ECHO_PORT), ("stream", SINK_PORT))
                connections, volume = (
                    share(client, plain_client, rounds, load, kind, REMOTE, str(port)) for kind, port in loads
                )
            print(f"| {backend} | {connections:.0%} | {volume:.0%} | {(seconds - floor) * 1000:.2f} | {refused} |")


@contextlib.contextmanager
def site(network: Network, load: str) -> Iterator[tuple[Namespace, Namespace]]:
    """Yield a client and its router. Behind that is a server with an address of its own for each name."""
    client, router, server = build_router(network)
    run_program(server, "ip", "route", "add", "local", str(SITES), "dev", "lo")
    hosts = f"{REMOTE} load.example\n" + "".join(f"{SITES[number + 1]} n{number}.example\n" for number in range(NAMES))
    with tempfile.NamedTemporaryFile("w") as file:
        print(hosts, file=file, flush=True)
        argv = [
            "/usr/sbin/dnsmasq",
            "-kRh",
            "-C",
            "/dev/null",
            "--pid-file=",
            "-u",
            "root",
            "-T",
            "60",
            "-H",
            file.name,
        ]
        resolver = servers.launch_server(
            "dnsmasq", argv, server, files={}, ready=lambda child: servers.is_listening(child.pid, 53, ("tcp",))
        )
        with resolver, running_server(load, server):
            yield client, router


@contextlib.contextmanager
def up(router: Namespace, *arguments: str) -> Iterator[int]:
    """Run ``meshnet up`` and yield its pid. Its messages would bury the figures, so only a failed start shows them."""
    command = module_command("meshnet", "up", *arguments)
    with tempfile.TemporaryFile("w+") as log:
        with router.entered():
            process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True)
        try:
            if "ready\n" not in (process.stdout or ()):
                log.seek(0)
                raise RuntimeError(f"meshnet up has ended:\n{log.read()}")
            yield process.pid
        finally:
            process.terminate()
            process.communicate()


def visit_names(client: Namespace) -> tuple[float, int]:
    """Connect to each name right after its lookup. Return a lookup's median time, and how many didn't go directly."""
    times, failures = [], 0
    with client.entered():
        for number in range(NAMES):
            start = time.perf_counter()
            address = look_up(f"n{number}.example")
            times.append(time.perf_counter() - start)
            with socket.socket() as sock:
                sock.settimeout(5)
                failures += address != str(SITES[number + 1]) or bool(sock.connect_ex((address, ECHO_PORT)))
    return statistics.median(times), failures


def look_up(name: str) -> str:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(30)
        sock.sendto(dns.build_query(name, dns.A), (RESOLVER, 53))
        return dns.answered_addresses(sock.recv(512))[0]


def share(client: Namespace, plain_client: Namespace, rounds: int, *argv: str) -> float:
    def rate(host: Namespace) -> float:
        return run_load(host, *argv, SECONDS, prepare=pin_server)[0]

    return statistics.median(rate(client) / rate(plain_client) for _ in range(rounds))


def measure_list(folder: Path, network: Network) -> None:
    _, router, _ = build_router(network)
    (folder / "spec.yaml").write_text(BLOCKLIST)
    print("| List | `apply`, CPU s | MB | `status`, CPU s | MB |\n|---|---:|---:|---:|---:|")
    for title, length in (("Plain", 1), *((title, LIST_LENGTH) for title in FORMATS)):
        with (folder / "list.txt").open("w") as file:
            file.writelines(
                FORMATS[title] % f"ads{number * 7919 % length}.example.test" + "\n" for number in range(length)
            )
        print(f"| {title}, {length:,} | {cost(router, 'apply', f'{folder}/spec.yaml')} | {cost(router, 'status')} |")


def cost(router: Namespace, *arguments: str) -> str:
    """Return the cells for a command's CPU time and peak memory."""
    usage = run_meshnet(router, *arguments, exit_codes=(0, 1))  # status reports that no proxy runs
    return f"{usage.cpu_seconds:.1f} | {usage.peak_kib * 1024 / 1e6:.0f}"


def run_program(host: Namespace, *argv: str) -> None:
    with host.entered():
        subprocess.run(argv, check=True, timeout=60)
