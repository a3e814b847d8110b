"""What meshnet-init and meshnet-cni cost, as ratios from one run, since absolute times depend on the machine, and how
doctor and compare grow with the number of rules.

P is the interpreter doing nothing, F the bare tools with the same rules and routes, S the save commands.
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
ROWS = list(product(("REDIRECT", "TPROXY"), ("nft", "legacy")))
RUNS = 15

SIZES, PATIENCE = (10, 100, 1_000, 10_000), 60
SERVICE = """-A KUBE-SERVICES -d 10.{0}.{1}.1/32 -p tcp -m tcp --dport 80 -j KUBE-SVC-{0}-{1}
-A KUBE-SVC-{0}-{1} -j KUBE-SEP-{0}-{1}
-A KUBE-SEP-{0}-{1} -s 10.{0}.{1}.2/32 -j MARK --set-xmark 0x4000/0x4000
-A KUBE-SEP-{0}-{1} -p tcp -m tcp -j DNAT --to-destination 10.{0}.{1}.2:8080
"""
"""The rules of kube-proxy for a service with one pod."""

Steps = list[dict[str, str]]


def main() -> None:
    if os.geteuid() != 0:
        sys.exit("bench: needs root")
    times: dict[str, list[float]] = defaultdict(list)
    with tempfile.TemporaryDirectory() as folder:
        for _ in range(RUNS):  # everything in turn, so that a busy moment of the machine meets all of it alike
            times["P"].append(timed([*PYTHON, "-c", "pass"]))
            for mode, variant in ROWS:
                init(mode, variant, times)
            plugins(folder, times)
        for size in SIZES:
            growth(Path(folder, "saved.rules"), size)
    report({name: statistics.median(found) * 1e3 for name, found in times.items()})


def growth(path: Path, size: int) -> None:
    """Print how long doctor and compare take for so many rules of kube-proxy."""
    places = [divmod(number, 250) for number in range(size // 4 + 1)]
    chains = [f":KUBE-{kind}-{one}-{two} - [0:0]" for one, two in places for kind in ("SVC", "SEP")]
    head = ["*nat", ":PREROUTING ACCEPT [0:0]", ":KUBE-SERVICES - [0:0]", *chains, "-A PREROUTING -j KUBE-SERVICES"]
    path.write_text("\n".join([*head, "".join(SERVICE.format(*place) for place in places) + "COMMIT", ""]))
    results = []
    for words in (["doctor", str(path)], ["compare", str(path), str(path)]):
        try:
            begin = time.perf_counter()
            subprocess.run(
                [*PYTHON, "-m", "meshnet", *words], capture_output=True, check=True, cwd=ROOT, timeout=PATIENCE
            )
            results.append(f"{words[0]} {time.perf_counter() - begin:.1f} s")
        except subprocess.TimeoutExpired:
            results.append(f"{words[0]} over {PATIENCE} s")
    print(f"{size} rules: {', '.join(results)}")


def report(ms: dict[str, float]) -> None:
    p = ms["P"]
    print(f"P: {p:.1f} ms")
    for mode, variant in ROWS:
        fresh, floor, again, saves = (ms[f"{mode} {variant} {what}"] for what in ("fresh", "F", "again", "S"))
        print(
            f"meshnet-init {mode} on {variant}: fresh {fresh:.1f} ms = F + {(fresh - floor) / p:.2f} P (at most 2), "
            f"again {again:.1f} ms = S + {(again - saves) / p:.2f} P (at most 2)"
        )
    for name in PLUGINS:
        version, add, delete = (ms[f"{name} {verb}"] for verb in ("VERSION", "ADD", "DEL"))
        print(
            f"meshnet-cni, {name}: VERSION {version / p:.2f} P, DEL {delete / p:.2f} P (at most 2), "
            f"ADD {add:.1f} ms = F + {(add - ms['F']) / p:.2f} P (at most 3)"
        )
    print(f"packed ADD / source ADD: {ms['packed ADD'] / ms['source ADD']:.2f} (at most 1.5)")


def init(mode: str, variant: str, times: dict[str, list[float]]) -> None:
    """meshnet-init in a new namespace and again, and the bare tools in another one."""
    argv = [INIT, "-m", mode, *FLAGS, "--force-iptables-binary", variant]
    row = f"{mode} {variant}"
    with create_anonymous() as namespace, namespace.entered():
        timed(["ip", "link", "set", "lo", "up"])
        steps = steps_of([*argv, "--dry-run", "--output", "json"])
        times[f"{row} fresh"].append(timed(argv))
        times[f"{row} again"].append(timed(argv))
        times[f"{row} S"].append(sum(timed([f"{tool}-{variant}-save"]) for tool in ("iptables", "ip6tables")))
    times[f"{row} F"].append(bare_tools(steps, variant))


def plugins(folder: str, times: dict[str, list[float]]) -> None:
    """The plugin's calls for a pod, from the source tree and packed, and the bare tools with the default spec."""
    spec = b"apiVersion: meshnet/v1\nkind: Interception\n"
    steps = steps_of([*PYTHON, "-m", "meshnet", "compile", "-", "-o", "json"], spec)
    times["F"].append(bare_tools(steps, "nft"))
    config = {"cniVersion": "1.0.0", "name": "bench", "interception": {}, "backend": "iptables-nft"}
    config |= {"stateDir": f"{folder}/state", "logFile": f"{folder}/log", "prevResult": {"cniVersion": "1.0.0"}}
    for name, program in PLUGINS.items():
        with create_anonymous() as namespace:
            with namespace.entered():
                timed(["ip", "link", "set", "lo", "up"])
            path = f"/proc/{os.getpid()}/fd/{namespace.fd}"
            pod = {"CNI_CONTAINERID": "bench", "CNI_NETNS": path, "CNI_IFNAME": "eth0"}
            for verb in ("VERSION", "ADD", "DEL"):
                times[f"{name} {verb}"].append(timed([program], json.dumps(config).encode(), CNI_COMMAND=verb, **pod))


def bare_tools(steps: Steps, variant: str) -> float:
    with create_anonymous() as namespace, namespace.entered():
        timed(["ip", "link", "set", "lo", "up"])
        return sum(timed(argv_of(step, variant), step["text"].encode()) for step in steps)


def argv_of(step: dict[str, str], variant: str) -> list[str]:
    if step["tool"] == "ip":
        return ["ip", f"-{step['family']}", "-batch", "-"]
    return [f"{'ip6tables' if str(step['family']) == '6' else 'iptables'}-{variant}-restore", "--noflush"]


def steps_of(argv: list[str], text: bytes = b"") -> Steps:
    ran = subprocess.run(argv, input=text, capture_output=True, check=True, cwd=ROOT)
    steps: Steps = json.loads(ran.stdout)["steps"]
    return steps


def timed(argv: list[str], text: bytes = b"", **variables: str) -> float:
    begin = time.perf_counter()
    ran = subprocess.run(argv, input=text, capture_output=True, env=os.environ | variables, check=False)
    seconds = time.perf_counter() - begin
    if ran.returncode:
        sys.exit(f"bench: {' '.join(argv)}: {ran.stdout.decode()}{ran.stderr.decode()}")
    return seconds


main()
