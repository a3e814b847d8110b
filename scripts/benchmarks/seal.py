"""Benchmark what the seal costs direct traffic, against the rules that 0.3.0 makes for the same Host spec.

Three equal routers take turns: one with the checkout's rules, and two with the release's. The second of those shows the
noise. Clients and servers share one CPU at a raised priority, so a rate is the inverse of the CPU time of all packets
at both ends. Each result is the median ratio of neighbouring measurements.
"""

from __future__ import annotations

import statistics
import tempfile
from contextlib import ExitStack
from pathlib import Path
from random import Random

from benchmarks._harness import install_checkout, install_release
from benchmarks._load import (
    ECHO_PORT,
    build_load_generator,
    pin_server,
    run_load,
    running_server,
)
from benchmarks._router import BACKENDS, LENGTH, REMOTE, build_router, random_list, run_meshnet

from meshnet.core.kernel.netns import Namespace
from meshnet.lab.testbed.network import Network

UNSEALED_RELEASE = ("0.3.0", "448f572c")
ROUNDS, SECONDS, MAX_COST = 41, 0.02, 0.05
METRICS = ("Forwarded connections", "Local connections", "Forwarded requests", "Local requests")
SPEC = """apiVersion: meshnet/v1
kind: Host
name: lan
proxy: {marks: [255]}
rules:
- {from: {interfaces: [lan0]}, to: {files: [list.txt]}, action: tproxy, port: 12345}
- {from: {interfaces: [lan0]}, to: {ports: [25]}, action: reject}
- {from: {users: [1000]}, to: {ports: [80, 443]}, action: redirect, port: 3129}
- {from: {users: "*"}, to: {files: [list.txt]}, action: reject}
"""

Hosts = tuple[Namespace, Namespace, Namespace]
"""A client, a router and a server."""


def run(rounds: int) -> bool:
    costs = []
    with tempfile.TemporaryDirectory() as directory, Network() as network, ExitStack() as servers:
        folder = Path(directory)
        release, load = install_release(folder / "release", *UNSEALED_RELEASE), build_load_generator(folder)
        routers = [(path, build_router(network)) for path in (release, install_checkout(folder / "new"), release)]
        for _, (_, _, server) in routers:
            servers.enter_context(running_server(load, server))
        (folder / "spec.yaml").write_text(SPEC)
        print(f"| Added CPU time (noise) | {' | '.join(METRICS)} |\n|---|{'---:|' * len(METRICS)}")
        for backend, length in ((backend, length) for backend in BACKENDS for length in (10, LENGTH)):
            (folder / "list.txt").write_text(random_list(Random(1), length))
            for programs, (_, router, _) in routers:
                run_meshnet(router, "apply", f"{folder}/spec.yaml", "--backend", backend, python=programs / "python")
            row = [compare(load, metric, [hosts for _, hosts in routers], rounds) for metric in METRICS]
            cells = (f"{cost:+.1%} ({noise:+.1%})" for cost, noise in row)
            print(f"| {backend}, {length:,} CIDRs | {' | '.join(cells)} |", flush=True)
            costs += (cost for cost, _ in row)
            for programs, (_, router, _) in routers:
                run_meshnet(router, "remove", python=programs / "python")
    return max(costs) < MAX_COST


def compare(load: str, metric: str, routers: list[Hosts], rounds: int) -> tuple[float, float]:
    """Return how much more time the second and the third router need than the first, as fractions."""
    samples = []
    for number in range(rounds):
        order = Random(number).sample(range(len(routers)), len(routers))
        samples.append({index: measure(load, metric, routers[index]) for index in order})
    sealed, control = (statistics.median(times[index] / times[0] for times in samples) - 1 for index in (1, 2))
    return sealed, control


def measure(load: str, metric: str, hosts: Hosts) -> float:
    """Return the microseconds of one short connection, or of one request on an open connection."""
    client, router, _ = hosts
    sender, kind = metric.split()
    arguments = ("connect" if kind == "connections" else "requests", REMOTE, ECHO_PORT, SECONDS)
    figures = run_load(client if sender == "Forwarded" else router, load, *arguments, prepare=pin_server)
    return figures[1] if kind == "connections" else 1e6 / figures[0]
