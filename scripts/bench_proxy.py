"""How fast the embedded proxy is beside Envoy: in the same pod, with the same rules, client and server, in turns.

The ratio is that of the medians. Client, server and proxy share the processors, and run ahead of everything else on
them (SCHED_FIFO), so that a busy machine changes little.

`--endurance` shows the embedded proxy's memory instead: over 100,000 connections, and with 10,000 open ones.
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

from meshnet.kernel import links, netns  # noqa: E402
from meshnet.kernel.netns import NamespaceRef  # noqa: E402
from meshnet.lab.process import start  # noqa: E402
from meshnet.lab.servers import ADMIN_SOCKET, start_proxy  # noqa: E402
from meshnet.model.spec import Outbound, Spec  # noqa: E402
from meshnet.model.value import replace  # noqa: E402
from meshnet.reconciler.session import Session  # noqa: E402
from meshnet.sidecar.config import settings_from_spec  # noqa: E402
from meshnet.sidecar.envoy import EnvoyOptions  # noqa: E402

if TYPE_CHECKING:
    from meshnet.kernel.netns import Namespace

CLIENT, POD = "10.111.0.1", "10.111.0.2"
ECHO, SINK = 8080, 8081
ROUNDS, SECONDS = 5, 1.0
MEASURES = {
    "new connections/s": ("connect", POD, str(ECHO), str(SECONDS)),
    "requests/s on 64 connections": ("requests", POD, str(ECHO), str(SECONDS), "64"),
    "one stream, Mbit/s": ("stream", POD, str(SINK), str(SECONDS)),
}
CONNECTIONS, OPEN = 100_000, 10_000


def main() -> None:
    endurance = sys.argv[1:] == ["--endurance"]
    with tempfile.TemporaryDirectory() as folder, netns.create_anonymous() as client, netns.create_anonymous() as pod:
        load = f"{folder}/load"
        source = ROOT / "scripts" / "datapath" / "load.c"
        subprocess.run(("gcc", "-O2", "-Wall", "-Werror", "-o", load, str(source)), check=True)
        connect(client, pod)
        spec = Spec(families=(4,), outbound=Outbound(mode="none"))
        with Session(NamespaceRef("path", f"/proc/self/fd/{pod.fd}")) as session:
            session.apply(spec)
        with start("server", (load, "serve", str(ECHO), str(SINK)), pod) as server:
            prefer(server.pid)
            envoy = EnvoyOptions(settings_from_spec(spec), admin=ADMIN_SOCKET)
            if endurance:
                endure(load, client, pod, envoy)
            else:
                print(table(measure(load, client, pod, envoy)))


def connect(client: Namespace, pod: Namespace) -> None:
    """Join the client and the pod by a pair of links."""
    links.add_veth(client, "eth0", pod, "eth0")
    for namespace, address in ((client, CLIENT), (pod, POD)):
        links.add_address(namespace, "eth0", f"{address}/24")
        links.set_up(namespace, "lo", "eth0")
    links.add_route(pod, "default", via=CLIENT)


def measure(load: str, client: Namespace, pod: Namespace, envoy: EnvoyOptions) -> dict[str, dict[str, float]]:
    """Return the median rate of each measure, by proxy."""
    rates: dict[str, dict[str, list[float]]] = {name: {"embedded": [], "envoy": []} for name in MEASURES}
    for number in range(ROUNDS):
        for kind in ("embedded", "envoy") if number % 2 else ("envoy", "embedded"):
            print(f"round {number + 1} of {ROUNDS}: {kind}", file=sys.stderr)
            with start_proxy(kind, envoy, pod) as proxy:
                prefer(proxy.child.pid)
                for name, words in MEASURES.items():
                    rates[name][kind].append(rate(client, load, *words))
    return {name: {kind: statistics.median(values) for kind, values in kinds.items()} for name, kinds in rates.items()}


def endure(load: str, client: Namespace, pod: Namespace, envoy: EnvoyOptions) -> None:
    """Print the memory that the embedded proxy takes."""
    count = open_at_once()
    settings = replace(envoy.settings, connections=count, client_connections=count)
    with start_proxy("embedded", replace(envoy, settings=settings), pod) as proxy:
        while (served := proxy.counts().inbound) < CONNECTIONS:
            print(f"{served:,} connections: {memory(proxy.child.pid):,} KiB", flush=True)
            rate(client, load, "connect", POD, str(ECHO), "5")
        print(f"{served:,} connections: {memory(proxy.child.pid):,} KiB")
        with client.entered():
            command = (load, "requests", POD, str(ECHO), "10", str(count))
            requests = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        while requests.poll() is None:
            time.sleep(5)
            print(f"{proxy.child.stats()['open']:,} open: {memory(proxy.child.pid):,} KiB", flush=True)
        print(f"requests/s on {count:,} connections: {requests.communicate()[0]}", end="")


def open_at_once() -> int:
    """Raise the limit of open files, which servers inherit, and return how many connections it allows."""
    files = 2 * OPEN + 1000
    with contextlib.suppress(ValueError):  # root in a container may not raise it
        resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    files = min(files, resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    return min(OPEN, (files - 300) // 2)


def memory(pid: int) -> int:
    """Return the resident memory of a process in KiB."""
    text = Path(f"/proc/{pid}/status").read_text()
    return int(text.partition("VmRSS:")[2].split()[0])


def prefer(pid: int) -> None:
    """Run a process before all normal ones, where that is allowed."""
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(PermissionError):
            os.sched_setscheduler(int(thread.name), os.SCHED_FIFO, os.sched_param(10))


def rate(client: Namespace, *command: str) -> float:
    with client.entered():
        done = subprocess.run(
            command, capture_output=True, text=True, check=True, timeout=60, preexec_fn=lambda: prefer(os.getpid())
        )
    return float(done.stdout.split()[0])


def table(rates: dict[str, dict[str, float]]) -> str:
    lines = ["| | embedded | Envoy | ratio |", "|---|---:|---:|---:|"]
    for name, by in rates.items():
        lines.append(f"| {name} | {by['embedded']:,.0f} | {by['envoy']:,.0f} | {by['embedded'] / by['envoy']:.2f} |")
    return "\n".join(lines)


main()
