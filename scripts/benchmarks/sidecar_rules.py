"""Compare the rates through one Envoy configuration under meshnet's rules and under Istio's.

Each rule set has its own pod. The client, Envoy and the server share one core, so that the kernel's work counts.
Each round measures the pods briefly in a new order, and each result is the median of the rounds' ratios.
Name ``tproxy`` or ``redirect`` to measure only that mode. In the table for TPROXY, the application sees its client's
address, so that table also has meshnet's REDIRECT with ``originalSource``.
"""

from __future__ import annotations

import dataclasses
import os
import statistics
import tempfile
from collections import defaultdict
from contextlib import ExitStack, suppress
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING

from benchmarks._load import ECHO_PORT, NICENESS, SINK_PORT, build_load_generator, pin_server, run_load, running_server

import meshnet
from meshnet.core.reconciler.session import Session
from meshnet.lab.testbed.network import Network
from meshnet.lab.testbed.servers import ADMIN_SOCKET, start_proxy
from meshnet.proxy.envoy.bootstrap import options_from_spec

if TYPE_CHECKING:
    from collections.abc import Mapping

    from meshnet.core.kernel.netns import Namespace
    from meshnet.core.model.plan import BackendOption

OPTIONS = ("tproxy", "redirect")
ROUNDS = 101
SECONDS = 0.05
BUDGET = 0.98

BASELINE = "Istio's rules"
RULE_SETS: dict[str, tuple[str, BackendOption, bool]] = {
    BASELINE: ("istio", "iptables-nft", False),
    "Istio's rules again (the noise)": ("istio", "iptables-nft", False),
    "meshnet, iptables-nft": ("meshnet", "iptables-nft", False),
    "meshnet, nftables": ("meshnet", "nftables", False),
    "meshnet, iptables-nft, refuseClosedPorts": ("meshnet", "iptables-nft", True),
    "meshnet, nftables, refuseClosedPorts": ("meshnet", "nftables", True),
}
"""The profile, the backend and ``inbound.refuseClosedPorts``. The budget is for the default rules."""

REDIRECT_WITH_SOURCE: dict[str, BackendOption] = {
    "meshnet, iptables-nft, REDIRECT with originalSource": "iptables-nft",
    "meshnet, nftables, REDIRECT with originalSource": "nftables",
}
"""The other way to keep the client's address. Istio has it only with TPROXY, so that is the baseline."""

CLIENT, POD = "10.111.0.1", "10.111.0.2"
JOBS = {
    "requests/s": ("requests", POD, ECHO_PORT, SECONDS, 1),
    "connections/s": ("connect", POD, ECHO_PORT, SECONDS),
    "download, Mbit/s": ("download", POD, SINK_PORT, SECONDS),
}

Samples = dict[tuple[str, str], list[float]]
"""The rate in each round, by rule set and job."""


def run(rounds: int, *modes: str) -> bool:
    with tempfile.TemporaryDirectory() as directory:
        load_binary = build_load_generator(Path(directory))
        verdicts = [report(mode, measure(load_binary, mode, rounds)) for mode in modes or OPTIONS]
    return all(verdicts)


def measure(load_binary: str, mode: str, rounds: int) -> Samples:
    samples: Samples = defaultdict(list)
    with ExitStack() as stack:
        clients = {}
        for name, (profile, backend, refuses_closed_ports) in RULE_SETS.items():
            inbound = {"mode": mode, "originalSource": mode == "tproxy", "refuseClosedPorts": refuses_closed_ports}
            clients[name] = start_pod(stack, load_binary, profile, backend, inbound)
        if mode == "tproxy":
            for name, backend in REDIRECT_WITH_SOURCE.items():
                inbound = {"mode": "redirect", "originalSource": True}
                clients[name] = start_pod(stack, load_binary, "meshnet", backend, inbound)
        order = Random(0)
        for _ in range(rounds):
            for job, arguments in JOBS.items():
                for name in order.sample(list(clients), len(clients)):
                    rate, *microseconds = run_load(clients[name], load_binary, *arguments, prepare=pin_server)
                    # The median time leaves out the connections that a port clash delays under Istio's rules.
                    samples[name, job].append(1e6 / microseconds[0] if microseconds else rate)
    return samples


def start_pod(
    stack: ExitStack, load_binary: str, profile: str, backend: BackendOption, inbound: Mapping[str, object]
) -> Namespace:
    """Start a pod with its rules, Envoy and server, and return its client's namespace."""
    network = stack.enter_context(Network((4,)))
    client = network.add_host()
    pod = network.add_host()
    network.connect("eth0", (client, {4: CLIENT}), (pod, {4: POD}))
    network.route(pod, via={4: CLIENT})
    with client.entered():  # apart from Envoy's ports, or a clash would hang the run under Istio's rules
        Path("/proc/sys/net/ipv4/ip_local_port_range").write_text("61000 65535")
    fields = {"profile": profile, "families": ["ipv4"], "inbound": inbound}
    spec = meshnet.load({"apiVersion": "meshnet/v1", "kind": "Interception", **fields})
    with Session(pod.fd_ref, backend) as session:
        session.apply(spec)
    options = options_from_spec(spec, admin=ADMIN_SOCKET)
    as_root = dataclasses.replace(options.settings, uid=0)  # as Istio runs it in TPROXY mode
    envoy = stack.enter_context(start_proxy("envoy", dataclasses.replace(options, settings=as_root), pod))
    for thread in Path(f"/proc/{envoy.child.pid}/task").iterdir():
        os.sched_setaffinity(int(thread.name), {max(os.sched_getaffinity(0))})
        with suppress(PermissionError):
            os.setpriority(os.PRIO_PROCESS, int(thread.name), NICENESS)
    stack.enter_context(running_server(load_binary, pod))
    return client


def report(mode: str, samples: Samples) -> bool:
    """Print Istio's rates and the ratios to them, and return whether meshnet's are within the budget."""
    print(f"\n| {mode.upper()} | {' | '.join(JOBS)} |\n|---|{'---:|' * len(JOBS)}")
    is_within_budget = True
    with_budget = [name for name, (profile, _, refuses) in RULE_SETS.items() if profile == "meshnet" and not refuses]
    for name in [*RULE_SETS, *(REDIRECT_WITH_SOURCE if mode == "tproxy" else ())]:
        cells = []
        for job in JOBS:
            baseline = samples[BASELINE, job]
            ratio = statistics.median(rate / base for rate, base in zip(samples[name, job], baseline, strict=True))
            cells.append(f"{statistics.median(baseline):,.0f}" if name == BASELINE else f"{ratio:.3f}")
            is_within_budget &= name not in with_budget or ratio >= BUDGET
        print(f"| {name} | {' | '.join(cells)} |")
    return is_within_budget
