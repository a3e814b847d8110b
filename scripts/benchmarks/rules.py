"""Benchmark ``apply`` and ``status`` for Host specs of up to 1,000 rules. A spec of one rule is the floor.

The router has 20 listening services, because the warnings check each of them. The first table is for a policy with
meshnet's own proxy and many devices, and also has its connection rate.
"""

from __future__ import annotations

import contextlib
import socket
import statistics
import tempfile
from pathlib import Path

from benchmarks import _devices
from benchmarks._router import BACKENDS, build_router, run_meshnet

from meshnet.core.kernel.netns import Namespace
from meshnet.lab.testbed.network import Network

SIZES, ROUNDS, SERVICES, MAX_SECONDS = (1, 100, 1000), 3, 20, 2.0
ACTIONS = ("reject", "direct", "redirect, port: 999", "tproxy, port: 998")
HEADER = "apiVersion: meshnet/v1\nkind: Host\nrules:\n"


def client(index: int) -> str:
    return f"10.0.{index // 250}.{index % 250}"


def mixed(size: int) -> list[str]:
    """Return rules that each have their own client and port, and take turns with the actions."""
    return [
        f"{{from: {{cidrs: [{client(index)}]}}, to: {{ports: [{1000 + index}, 443]}}, action: {ACTIONS[index % 4]}}}"
        for index in range(size)
    ]


def exemptions(size: int) -> list[str]:
    """Return one rule for all clients, after exemptions for single destinations."""
    rules = [f"{{to: {{cidrs: [{client(2 * index)}]}}, action: direct}}" for index in range(size - 1)]
    return [*rules, "{from: {interfaces: [lan0]}, action: tproxy, port: 998}"]


def forwards(size: int) -> list[str]:
    return [
        f"{{from: {{interfaces: [wan0]}}, to: {{ports: [{1000 + index}]}}, action: forward, address: 10.111.1.2}}"
        for index in range(size)
    ]


def run(rounds: int) -> bool:
    are_devices_within_budget = _devices.report(rounds)
    print()
    longest = 0.0
    with tempfile.TemporaryDirectory() as directory, Network() as network, contextlib.ExitStack() as stack:
        _, router, _ = build_router(network)
        with router.entered():
            for port in range(8000, 8000 + SERVICES):
                stack.enter_context(socket.create_server(("", port)))
        print(f"| Rules | Backend | {' | '.join(f'{size:,}: apply, again, status' for size in SIZES)} |")
        print("|---|---|" + "---:|" * len(SIZES))
        for rules in (mixed, exemptions, forwards):
            for backend in BACKENDS:
                times = [measure(Path(directory), router, rules(size), backend, rounds) for size in SIZES]
                cells = (", ".join(f"{seconds:.1f}" for seconds in cell) for cell in times)
                print(f"| {rules.__name__} | {backend} | {' | '.join(cells)} |")
                longest = max(longest, *times[-1])
    return are_devices_within_budget and longest <= MAX_SECONDS


def measure(folder: Path, router: Namespace, rules: list[str], backend: str, rounds: int) -> list[float]:
    """Return the median CPU time of the first ``apply``, of the same ``apply`` again, and of ``status``."""
    spec = folder / "spec.yaml"
    spec.write_text(HEADER + "".join(f"- {rule}\n" for rule in rules))
    apply = ("apply", str(spec), "--backend", backend)
    samples = []
    for _ in range(rounds):
        samples.append([run_meshnet(router, *command).cpu_seconds for command in (apply, apply, ("status",))])
        run_meshnet(router, "remove")
    return [statistics.median(times) for times in zip(*samples, strict=True)]
