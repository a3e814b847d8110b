"""The CPU time of a connection and of a query in the checkout and in the last release. Both run at once, in turns."""

from __future__ import annotations

import contextlib
import statistics
import subprocess
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from benchmarks import _dns, _upstream
from benchmarks._harness import RELEASE, cpu_seconds, install_checkout, install_release
from benchmarks._load import ECHO_PORT, SINK_PORT, run_load

from meshnet.lab.testbed.network import Network
from meshnet.lab.testbed.process import start

BUDGET, SECONDS, TURNS_PER_ROUND = 1.05, 0.1, 5
CLIENT, POD = "10.111.0.1", "10.111.0.2"
POD_SPEC = "apiVersion: meshnet/v1\nkind: Interception\noutbound: {mode: none}\n"


def compare(load_binary: str, rounds: int) -> bool:
    """Print a table, and return whether every row is within budget."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)
        builds = {RELEASE: install_release(Path(folder, "release")), "now": install_checkout(Path(folder, "now"))}
        programs = {name: (str(path / "python"), "-I", "-m", "meshnet") for name, path in builds.items()}
        sites = {"sidecar": partial(_pod, load_binary), "up": partial(_upstream.gateway, load_binary, "up", SINK_PORT)}
        rows = {}
        for command, build in sites.items():
            with contextlib.ExitStack() as stack:
                running = {name: stack.enter_context(build(program=one)) for name, one in programs.items()}
                rows[f"Connection, {command}"] = _connection_costs(load_binary, running, rounds * TURNS_PER_ROUND)
        for (label, ports, name), costs in _dns.measure(rounds, programs)[0].items():
            rows.setdefault(f"Query, {label.lower()}, ports: {ports.lower()}", {})[name] = costs
    print(f"| | {RELEASE}, µs | Now, µs | Ratio (budget {BUDGET}) |\n|---|---:|---:|---:|")
    ratios = []
    for label, row in rows.items():
        ratios.append(statistics.median(now / old for now, old in zip(row["now"], row[RELEASE], strict=True)))
        medians = " | ".join(f"{statistics.median(row[name]):.0f}" for name in programs)
        print(f"| {label} | {medians} | {ratios[-1]:.2f} |")
    return max(ratios) <= BUDGET


def _connection_costs(load_binary: str, sites: dict[str, _upstream.Site], turns: int) -> dict[str, list[float]]:
    costs: dict[str, list[float]] = {name: [] for name in sites}
    for turn in range(turns):
        for name, site in list(sites.items())[:: 1 if turn % 2 else -1]:
            before, argv = sum(map(cpu_seconds, site.pids)), (load_binary, "connect", site.address, ECHO_PORT, SECONDS)
            rate, *_ = run_load(site.client, *argv)
            costs[name].append((sum(map(cpu_seconds, site.pids)) - before) / (rate * SECONDS) * 1e6)
    return costs


@contextlib.contextmanager
def _pod(load_binary: str, program: tuple[str, ...]) -> Iterator[_upstream.Site]:
    with Network((4,)) as network, tempfile.NamedTemporaryFile("w") as spec:
        client, pod = network.add_host(), network.add_host()
        network.connect("eth0", (client, {4: CLIENT}), (pod, {4: POD}))
        Path(spec.name).write_text(POD_SPEC)
        with pod.entered():
            subprocess.run((*program, "apply", spec.name), check=True, capture_output=True, timeout=60)
        with (
            start("server", (load_binary, "serve", str(ECHO_PORT), str(SINK_PORT)), pod),
            start("sidecar", (*program, "sidecar", spec.name), pod) as proxy,
        ):
            workers = Path(f"/proc/{proxy.pid}/task/{proxy.pid}/children").read_text().split()
            yield _upstream.Site(client, [proxy.pid, *map(int, workers)], POD)
