"""Benchmark connection rate and throughput between two namespaces as the exclusion lists grow.

The measured traffic matches the last entry of a list, so it traverses the whole list and never reaches a proxy. To
reduce noise, each round runs the cases in a different order, and the client and server have a raised priority.
Connection rates come from the median connection time, and each result is the median of all rounds.
"""

from __future__ import annotations

import statistics
import sys
import tempfile
import time
from itertools import product
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING

from benchmarks._load import (
    ECHO_PORT,
    SINK_PORT,
    build_load_generator,
    pin_client,
    run_load,
    running_server,
)
from benchmarks._router import REMOTE

from meshnet.core.kernel.netns import NamespaceRef
from meshnet.core.model.cidr import Cidr, parse_cidr
from meshnet.core.model.ports import PortRange
from meshnet.core.model.spec import Inbound, Marks, Outbound, Spec
from meshnet.core.model.value import replace
from meshnet.core.reconciler.session import Session
from meshnet.lab.testbed.network import Network

if TYPE_CHECKING:
    from meshnet.core.kernel.netns import Namespace

LENGTHS = (0, 10, 100, 1_000, 10_000)
RULE_SETS = ("no rules", "istio's rules", "meshnet, iptables", "meshnet, nftables")
METRICS = ("in", "out", "stream")
TITLES = {
    "in": "inbound, to the last excluded port: connections/s",
    "out": "outbound, to the last excluded CIDR: connections/s",
    "stream": "one inbound stream to that port: Mbit/s",
}
CLIENT, POD = "10.111.0.1", "10.111.0.2"
ROUNDS, SECONDS = 5, 0.3
"""The number of measurements per case, and the duration of each."""


def run(rounds: int) -> bool:
    with tempfile.TemporaryDirectory() as directory:
        print(format_tables(run_benchmark(build_load_generator(Path(directory)), rounds)))
    return True


Results = dict[tuple[str, str, int], float]


def run_benchmark(load_binary: str, rounds: int) -> Results:
    """Run all rounds and return the median rates, keyed by (metric, rule set, list length)."""
    samples: dict[tuple[str, str, int], list[float]] = {}
    with Network((4,)) as network:
        client, pod = network.add_host(), network.add_host()
        network.connect("eth0", (client, {4: CLIENT}), (pod, {4: POD}))
        network.route(pod, via={4: CLIENT})
        network.assign(client, "lo", {4: REMOTE})
        with running_server(load_binary, client), running_server(load_binary, pod):
            for number in range(rounds):
                pairs = list(product(LENGTHS, RULE_SETS))
                Random(number).shuffle(pairs)
                for length, rule_set in pairs:
                    print(f"round {number + 1} of {rounds}: {length} entries, {rule_set}", file=sys.stderr)
                    install_rules(pod, rule_set, length)
                    for metric, rate in measure_rates(load_binary, client, pod).items():
                        samples.setdefault((metric, rule_set, length), []).append(rate)
    return {key: statistics.median(values) for key, values in samples.items()}


def install_rules(pod: Namespace, rule_set: str, length: int) -> None:
    """Replace the pod's rules with the named rule set, using exclusion lists of the given length."""
    ref = NamespaceRef("path", f"/proc/self/fd/{pod.fd}")
    with Session(ref) as session:
        session.remove()
    if rule_set == "no rules":
        return
    backend = "nftables" if rule_set.endswith("nftables") else "iptables-nft"
    with Session(ref, backend) as session:  # type: ignore[arg-type]
        session.apply(build_spec(length, istio=rule_set.startswith("istio")))


def build_spec(length: int, *, istio: bool) -> Spec:
    """Return a spec that excludes ``length`` filler ports and CIDRs, followed by the measured ones.

    The filler entries are not adjacent, so they cannot be merged into ranges.
    """
    ports = [PortRange(2 * n + 20001, 2 * n + 20001) for n in range(length)]
    ports += [PortRange(number, number) for number in (ECHO_PORT, SINK_PORT)]
    cidrs = [Cidr(4, (10 << 24) + (n << 8), 25) for n in range(512, 512 + length)]
    cidrs.append(parse_cidr("203.0.113.0/24"))
    spec = Spec(
        families=(4,),
        inbound=Inbound(mode="tproxy", exclude_ports=tuple(ports)),
        outbound=Outbound(exclude_cidrs=tuple(cidrs)),
    )
    return replace(spec, profile="istio", marks=Marks(mask=0xFFFFFFFF)) if istio else spec


def measure_rates(load_binary: str, client: Namespace, pod: Namespace) -> dict[str, float]:
    """Measure each metric once, in connections per second or Mbit/s."""
    results = {}
    for metric, namespace, mode, address, port in (
        ("in", client, "connect", POD, ECHO_PORT),
        ("out", pod, "connect", REMOTE, ECHO_PORT),
        ("stream", client, "stream", POD, SINK_PORT),
    ):
        figures = run_load(namespace, load_binary, mode, address, port, SECONDS, prepare=pin_client)
        results[metric] = figures[0] if mode == "stream" else 1e6 / figures[1]
        time.sleep(0.05)
    return results


def format_tables(results: Results) -> str:
    """Format the results as one Markdown table per metric."""
    parts = []
    for metric in METRICS:
        header = f"| {TITLES[metric]} | " + " | ".join(f"{length:,}" for length in LENGTHS) + " |"
        lines = [header, "|---|" + "---:|" * len(LENGTHS)]
        for rule_set in RULE_SETS:
            lines.append(
                f"| {rule_set} | " + " | ".join(f"{results[metric, rule_set, n]:,.0f}" for n in LENGTHS) + " |"
            )
        parts.append("\n".join(lines))
    return "\n\n".join(parts)
