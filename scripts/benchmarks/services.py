"""Time explain on the rules of a Kubernetes node with 500 and 5,000 Services, in both modes of kube-proxy."""

import sys
import tempfile
from pathlib import Path

from benchmarks import _kube_proxy
from benchmarks._harness import time_command

SMALL, LARGE = 500, 5_000
MAX_SECONDS, MAX_MEGABYTES, MAX_ROUNDS = 3, 300, 3

# The child reports its own peak, because ru_maxrss would include this process's memory from before the exec.
MEASURED_MAIN = """
import pathlib, runpy, sys
report = pathlib.Path(sys.argv.pop(1))
try:
    runpy.run_module("meshnet", run_name="__main__")
finally:
    report.write_text(pathlib.Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0])
"""


def run(rounds: int) -> bool:
    is_within_budget = True
    for generate in (_kube_proxy.iptables, _kube_proxy.nftables):
        seconds = {}
        for count in (SMALL, LARGE):
            seconds[count], cpu_seconds, megabytes = measure(generate(count), count - 1, min(rounds, MAX_ROUNDS))
            print(
                f"explain, {generate.__name__} mode, {count} Services: "
                f"{seconds[count]:.2f} s ({cpu_seconds:.2f} s of CPU), {megabytes:.0f} MB"
            )
            is_within_budget &= seconds[count] < MAX_SECONDS and megabytes < MAX_MEGABYTES
        is_within_budget &= seconds[LARGE] / seconds[SMALL] <= LARGE / SMALL
    print(f"budget: {MAX_SECONDS} s, {MAX_MEGABYTES} MB, linear growth: {'met' if is_within_budget else 'missed'}")
    return is_within_budget


def measure(rules: str, service: int, rounds: int) -> tuple[float, float, float]:
    """Return the seconds and CPU seconds of the median run, and the peak megabytes."""
    with tempfile.TemporaryDirectory() as directory:
        file, report = Path(directory, "node.rules"), Path(directory, "peak")
        file.write_text(rules)
        arguments = ("explain", "--rules", file, "--out", "--dst", _kube_proxy.cluster_ip(service))
        endpoint = _kube_proxy.endpoints(service)[-1]
        timings = sorted(
            time_command(sys.executable, "-I", "-c", MEASURED_MAIN, report, *arguments, expect=endpoint)
            for _ in range(rounds)
        )
        median = timings[rounds // 2]
        return median.wall_ms / 1e3, median.cpu_ms / 1e3, int(report.read_text()) * 1024 / 1e6
