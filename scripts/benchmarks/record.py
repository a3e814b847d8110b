"""Benchmark what ``doctor --watch`` costs a router that forwards at full speed.

Three equal routers take turns: doctor watches one, and the third shows the noise. Client and server share one CPU at
a raised priority. Each result is the median ratio of neighbouring measurements.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import Random

from benchmarks._harness import status_kib
from benchmarks._load import (
    ECHO_PORT,
    SINK_PORT,
    build_load_generator,
    pin_server,
    run_load,
    running_server,
)
from benchmarks._router import REMOTE, build_router

from meshnet.core.kernel.netns import Namespace
from meshnet.lab.testbed.network import Network

ROUNDS, SECONDS, MAX_COST, MAX_MEGABYTES = 21, 0.05, 0.10, 150
CLIENT = "10.111.1.2"
FIREWALL = "table inet firewall { chain forward { type filter hook forward priority 0; ct state invalid drop; }; }"
CASES = {
    "A stream beside the watched connection": ("stream", SINK_PORT, 443),
    "The watched stream itself": ("stream", SINK_PORT, SINK_PORT),
    "Short connections beside the watched one": ("connect", ECHO_PORT, 443),
}
"""The load generator's mode and port, and the port that doctor watches."""


def run(rounds: int) -> bool:
    is_within_budget = True
    with tempfile.TemporaryDirectory() as directory, Network() as network, ExitStack() as servers:
        load, routers = build_load_generator(Path(directory)), [build_router(network) for _ in range(3)]
        for _, router, server in routers:
            servers.enter_context(running_server(load, server))
            with router.entered():
                subprocess.run(("nft", FIREWALL), check=True, timeout=60)
        print("| Traffic | Loss of throughput (noise) | Doctor's memory |\n|---|---:|---:|")
        for title, (mode, port, watched_port) in CASES.items():
            with watching(routers[1][1], watched_port) as pid:
                samples = [
                    {index: rate(load, routers[index][0], mode, port) for index in Random(seed).sample(range(3), 3)}
                    for seed in range(rounds)
                ]
                megabytes = status_kib(pid, "VmHWM") // 1024
            cost, noise = (1 - statistics.median(rates[index] / rates[0] for rates in samples) for index in (1, 2))
            print(f"| {title} | {cost:+.1%} ({noise:+.1%}) | {megabytes} MB |", flush=True)
            is_within_budget &= megabytes < MAX_MEGABYTES and (mode != "stream" or cost < MAX_COST)
    return is_within_budget


@contextmanager
def watching(router: Namespace, port: int) -> Iterator[int]:
    question = ("--from", CLIENT, "--to", f"{REMOTE}:{port}", "--watch", "600")
    netns = f"/proc/{os.getpid()}/fd/{router.fd}"
    argv = (sys.executable, "-m", "meshnet", "doctor", "--netns", netns, *question)
    with subprocess.Popen(argv, stderr=subprocess.DEVNULL) as doctor:
        try:
            wait_for_capture(router)
            yield doctor.pid
        finally:
            doctor.kill()


def wait_for_capture(router: Namespace) -> None:
    for _ in range(600):
        with router.entered():
            if len(Path("/proc/thread-self/net/packet").read_text().splitlines()) > 1:
                return
        time.sleep(0.1)
    sys.exit("doctor did not start to watch")


def rate(load: str, client: Namespace, mode: str, port: int) -> float:
    return run_load(client, load, mode, REMOTE, port, SECONDS, prepare=pin_server)[0]
