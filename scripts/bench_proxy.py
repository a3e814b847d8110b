"""Benchmark the embedded proxy against Envoy, alternating between them in the same pod.

Results are medians. The client, server and proxy share the CPUs and have real-time priority, so other load on the
machine has little effect.

With `--endurance`, report the embedded proxy's memory use instead, over 100,000 connections and with 10,000 open.
"""

from __future__ import annotations

import contextlib
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from meshnet.kernel.netns import NamespaceRef  # noqa: E402
from meshnet.model.spec import Outbound, Spec  # noqa: E402
from meshnet.model.value import replace  # noqa: E402
from meshnet.reconciler.session import Session  # noqa: E402
from meshnet.sidecar.config import settings_from_spec  # noqa: E402
from meshnet.sidecar.envoy import EnvoyOptions  # noqa: E402
from meshnet.testbed.network import Network  # noqa: E402
from meshnet.testbed.process import start  # noqa: E402
from meshnet.testbed.servers import ADMIN_SOCKET, start_proxy  # noqa: E402

if TYPE_CHECKING:
    from meshnet.kernel.netns import Namespace

CLIENT, POD = "10.111.0.1", "10.111.0.2"
ECHO_PORT, SINK_PORT = 8080, 8081
ROUNDS, SECONDS = 5, 1.0
METRICS = {
    "new connections/s": ("connect", POD, str(ECHO_PORT), str(SECONDS)),
    "requests/s on 64 connections": ("requests", POD, str(ECHO_PORT), str(SECONDS), "64"),
    "one stream, Mbit/s": ("stream", POD, str(SINK_PORT), str(SECONDS)),
}
TOTAL_CONNECTIONS, OPEN_CONNECTIONS = 100_000, 10_000


def main() -> None:
    endurance = sys.argv[1:] == ["--endurance"]
    with tempfile.TemporaryDirectory() as directory, Network((4,)) as network:
        load_binary = f"{directory}/load"
        source = ROOT / "scripts" / "datapath" / "load.c"
        subprocess.run(("gcc", "-O2", "-Wall", "-Werror", "-o", load_binary, str(source)), check=True)
        client, pod = network.add_host(), network.add_host()
        network.connect("eth0", (client, {4: CLIENT}), (pod, {4: POD}))
        network.route(pod, via={4: CLIENT})
        spec = Spec(families=(4,), outbound=Outbound(mode="none"))
        with Session(NamespaceRef("path", f"/proc/self/fd/{pod.fd}")) as session:
            session.apply(spec)
        with start("server", (load_binary, "serve", str(ECHO_PORT), str(SINK_PORT)), pod) as server:
            set_realtime_priority(server.pid)
            options = EnvoyOptions(settings_from_spec(spec), admin=ADMIN_SOCKET)
            if endurance:
                report_memory(load_binary, client, pod, options)
            else:
                print(format_table(measure(load_binary, client, pod, options)))


def measure(load_binary: str, client: Namespace, pod: Namespace, options: EnvoyOptions) -> dict[str, dict[str, float]]:
    """Return the median rates, keyed by metric and then by proxy."""
    rates: dict[str, dict[str, list[float]]] = {name: {"embedded": [], "envoy": []} for name in METRICS}
    for number in range(ROUNDS):
        for kind in ("embedded", "envoy") if number % 2 else ("envoy", "embedded"):
            print(f"round {number + 1} of {ROUNDS}: {kind}", file=sys.stderr)
            with start_proxy(kind, options, pod) as proxy:
                set_realtime_priority(proxy.child.pid)
                for name, args in METRICS.items():
                    rates[name][kind].append(measure_rate(client, load_binary, *args))
    return {name: {kind: statistics.median(values) for kind, values in kinds.items()} for name, kinds in rates.items()}


def report_memory(load_binary: str, client: Namespace, pod: Namespace, options: EnvoyOptions) -> None:
    """Print the embedded proxy's memory use over many short connections, then with many open at once."""
    count = raise_file_limit()
    settings = replace(options.settings, max_connections=count, max_per_client=count)
    with start_proxy("embedded", replace(options, settings=settings), pod) as proxy:
        while (served := proxy.counts().inbound) < TOTAL_CONNECTIONS:
            print(f"{served:,} connections: {resident_kib(proxy.child.pid):,} KiB", flush=True)
            measure_rate(client, load_binary, "connect", POD, str(ECHO_PORT), "5")
        print(f"{served:,} connections: {resident_kib(proxy.child.pid):,} KiB")
        with client.entered():
            command = (load_binary, "requests", POD, str(ECHO_PORT), "10", str(count))
            requests = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        while requests.poll() is None:
            time.sleep(5)
            print(f"{proxy.child.stats()['open']:,} open: {resident_kib(proxy.child.pid):,} KiB", flush=True)
        print(f"requests/s on {count:,} connections: {requests.communicate()[0]}", end="")


def raise_file_limit() -> int:
    """Raise the open file limit, which the servers inherit, and return how many proxied connections it allows."""
    files = 2 * OPEN_CONNECTIONS + 1000  # two sockets per connection, plus headroom
    with contextlib.suppress(ValueError):  # root in a container may not raise it
        resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    files = min(files, resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    return min(OPEN_CONNECTIONS, (files - 300) // 2)


def resident_kib(pid: int) -> int:
    """Return the resident memory of a process in KiB."""
    text = Path(f"/proc/{pid}/status").read_text()
    return int(text.partition("VmRSS:")[2].split()[0])


def set_realtime_priority(pid: int) -> None:
    """Give all threads of a process real-time priority, if permitted."""
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(PermissionError):
            os.sched_setscheduler(int(thread.name), os.SCHED_FIFO, os.sched_param(10))


def measure_rate(client: Namespace, *command: str) -> float:
    """Run a load generator command in the client's namespace, and return the rate it prints."""
    with client.entered():
        result = subprocess.run(
            command,
            capture_output=True,
            text=True,
            check=True,
            timeout=60,
            preexec_fn=lambda: set_realtime_priority(os.getpid()),
        )
    return float(result.stdout.split()[0])


def format_table(rates: dict[str, dict[str, float]]) -> str:
    lines = ["| | embedded | Envoy | ratio |", "|---|---:|---:|---:|"]
    for name, by_proxy in rates.items():
        embedded, envoy = by_proxy["embedded"], by_proxy["envoy"]
        lines.append(f"| {name} | {embedded:,.0f} | {envoy:,.0f} | {embedded / envoy:.2f} |")
    return "\n".join(lines)


main()
