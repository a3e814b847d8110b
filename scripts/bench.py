"""Benchmark the run time of meshnet-init and meshnet-cni, and how doctor and compare scale with the rule count.

Absolute times depend on the machine, so results are relative to three baselines measured in the same run:

P: starting the Python interpreter and doing nothing.
F: loading the same rules and routes directly with iptables-restore and ip.
S: running iptables-save and ip6tables-save.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from itertools import product
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from meshnet.kernel.netns import create_anonymous  # noqa: E402

PYTHON = [sys.executable, "-I"]
INIT = str(Path(sys.executable).with_name("meshnet-init"))
PLUGINS = {"source": INIT.replace("init", "cni"), "packed": str(ROOT / "dist/meshnet-cni/meshnet-cni")}
FLAGS = ["-i", "*", "-b", "*", "-d", "15090,15021,15020", "--dual-stack"]
CASES = list(product(("REDIRECT", "TPROXY"), ("nft", "legacy")))
RUNS = 15

SIZES, TIMEOUT_SECONDS = (10, 100, 1_000, 10_000), 60
SERVICE = """-A KUBE-SERVICES -d 10.{0}.{1}.1/32 -p tcp -m tcp --dport 80 -j KUBE-SVC-{0}-{1}
-A KUBE-SVC-{0}-{1} -j KUBE-SEP-{0}-{1}
-A KUBE-SEP-{0}-{1} -s 10.{0}.{1}.2/32 -j MARK --set-xmark 0x4000/0x4000
-A KUBE-SEP-{0}-{1} -p tcp -m tcp -j DNAT --to-destination 10.{0}.{1}.2:8080
"""
"""The rules that kube-proxy creates for a service with one pod."""

Steps = list[dict[str, str]]


def main() -> None:
    if os.geteuid() != 0:
        sys.exit("bench: needs root")
    times: dict[str, list[float]] = defaultdict(list)
    with tempfile.TemporaryDirectory() as directory:
        for _ in range(RUNS):  # interleave the measurements so that load spikes affect them equally
            times["P"].append(time_command([*PYTHON, "-c", "pass"]))
            for mode, variant in CASES:
                bench_init(mode, variant, times)
            bench_plugins(directory, times)
        for size in SIZES:
            bench_scaling(Path(directory, "saved.rules"), size)
    report({name: statistics.median(samples) * 1e3 for name, samples in times.items()})


def bench_scaling(path: Path, size: int) -> None:
    """Print how long doctor and compare take on about ``size`` kube-proxy rules, written to ``path``."""
    services = [divmod(number, 250) for number in range(size // 4 + 1)]
    chains = [f":KUBE-{kind}-{high}-{low} - [0:0]" for high, low in services for kind in ("SVC", "SEP")]
    header = ["*nat", ":PREROUTING ACCEPT [0:0]", ":KUBE-SERVICES - [0:0]", *chains, "-A PREROUTING -j KUBE-SERVICES"]
    path.write_text("\n".join([*header, "".join(SERVICE.format(*octets) for octets in services) + "COMMIT", ""]))
    results = []
    for args in (["doctor", str(path)], ["compare", str(path), str(path)]):
        try:
            start = time.perf_counter()
            subprocess.run(
                [*PYTHON, "-m", "meshnet", *args], capture_output=True, check=True, cwd=ROOT, timeout=TIMEOUT_SECONDS
            )
            results.append(f"{args[0]} {time.perf_counter() - start:.1f} s")
        except subprocess.TimeoutExpired:
            results.append(f"{args[0]} over {TIMEOUT_SECONDS} s")
    print(f"{size} rules: {', '.join(results)}")


def report(ms: dict[str, float]) -> None:
    """Print the median times, given in milliseconds, relative to the baselines."""
    python_ms = ms["P"]
    print(
        f"P (interpreter start-up): {python_ms:.1f} ms; F: loading the rules with the bare tools; S: the save commands"
    )
    for mode, variant in CASES:
        fresh, baseline, again, saves = (ms[f"{mode} {variant} {metric}"] for metric in ("fresh", "F", "again", "S"))
        print(
            f"meshnet-init {mode} on {variant}: "
            f"fresh {fresh:.1f} ms = F + {(fresh - baseline) / python_ms:.2f} P (budget: 2), "
            f"again {again:.1f} ms = S + {(again - saves) / python_ms:.2f} P (budget: 2)"
        )
    for name in PLUGINS:
        version, add, delete = (ms[f"{name} {verb}"] for verb in ("VERSION", "ADD", "DEL"))
        print(
            f"meshnet-cni, {name}: VERSION {version / python_ms:.2f} P, DEL {delete / python_ms:.2f} P (budget: 2), "
            f"ADD {add:.1f} ms = F + {(add - ms['F']) / python_ms:.2f} P (budget: 3)"
        )
    print(f"packed ADD / source ADD: {ms['packed ADD'] / ms['source ADD']:.2f} (budget: 1.5)")


def bench_init(mode: str, variant: str, times: dict[str, list[float]]) -> None:
    """Add timings to ``times`` for a first and a repeated meshnet-init run, and for their baselines."""
    argv = [INIT, "-m", mode, *FLAGS, "--force-iptables-binary", variant]
    case = f"{mode} {variant}"
    with create_anonymous() as namespace, namespace.entered():
        time_command(["ip", "link", "set", "lo", "up"])
        steps = planned_steps([*argv, "--dry-run", "--output", "json"])
        times[f"{case} fresh"].append(time_command(argv))
        times[f"{case} again"].append(time_command(argv))
        times[f"{case} S"].append(sum(time_command([f"{tool}-{variant}-save"]) for tool in ("iptables", "ip6tables")))
    times[f"{case} F"].append(time_bare_tools(steps, variant))


def bench_plugins(directory: str, times: dict[str, list[float]]) -> None:
    """Add timings to ``times`` for each CNI command of the source and packed plugins, and for their baseline."""
    spec = b"apiVersion: meshnet/v1\nkind: Interception\n"
    steps = planned_steps([*PYTHON, "-m", "meshnet", "compile", "-", "-o", "json"], spec)
    times["F"].append(time_bare_tools(steps, "nft"))
    config = {"cniVersion": "1.0.0", "name": "bench", "interception": {}, "backend": "iptables-nft"}
    config |= {"stateDir": f"{directory}/state", "logFile": f"{directory}/log", "prevResult": {"cniVersion": "1.0.0"}}
    for name, program in PLUGINS.items():
        with create_anonymous() as namespace:
            with namespace.entered():
                time_command(["ip", "link", "set", "lo", "up"])
            path = f"/proc/{os.getpid()}/fd/{namespace.fd}"
            pod = {"CNI_CONTAINERID": "bench", "CNI_NETNS": path, "CNI_IFNAME": "eth0"}
            for verb in ("VERSION", "ADD", "DEL"):
                times[f"{name} {verb}"].append(
                    time_command([program], json.dumps(config).encode(), CNI_COMMAND=verb, **pod)
                )


def time_bare_tools(steps: Steps, variant: str) -> float:
    """Return the seconds needed to run the steps directly with ip and iptables-restore in a new namespace."""
    with create_anonymous() as namespace, namespace.entered():
        time_command(["ip", "link", "set", "lo", "up"])
        return sum(time_command(step_command(step, variant), step["text"].encode()) for step in steps)


def step_command(step: dict[str, str], variant: str) -> list[str]:
    """Return the command that applies a step's text from standard input."""
    if step["tool"] == "ip":
        return ["ip", f"-{step['family']}", "-batch", "-"]
    return [f"{'ip6tables' if str(step['family']) == '6' else 'iptables'}-{variant}-restore", "--noflush"]


def planned_steps(argv: list[str], stdin: bytes = b"") -> Steps:
    """Run a meshnet command that prints JSON, and return the steps it plans."""
    result = subprocess.run(argv, input=stdin, capture_output=True, check=True, cwd=ROOT)
    steps: Steps = json.loads(result.stdout)["steps"]
    return steps


def time_command(argv: list[str], stdin: bytes = b"", **variables: str) -> float:
    """Run a command and return its duration in seconds. Exit if it fails."""
    start = time.perf_counter()
    result = subprocess.run(argv, input=stdin, capture_output=True, env=os.environ | variables, check=False)
    seconds = time.perf_counter() - start
    if result.returncode:
        sys.exit(f"bench: {' '.join(argv)}: {result.stdout.decode()}{result.stderr.decode()}")
    return seconds


main()
