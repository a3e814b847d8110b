"""How doctor and compare scale with the number of rules."""

import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks._harness import ROOT

PYTHON = [sys.executable, "-I"]
SIZES, TIMEOUT_SECONDS = (10, 100, 1_000, 10_000), 60
SERVICE = """-A KUBE-SERVICES -d 10.{0}.{1}.1/32 -p tcp -m tcp --dport 80 -j KUBE-SVC-{0}-{1}
-A KUBE-SVC-{0}-{1} -j KUBE-SEP-{0}-{1}
-A KUBE-SEP-{0}-{1} -s 10.{0}.{1}.2/32 -j MARK --set-xmark 0x4000/0x4000
-A KUBE-SEP-{0}-{1} -p tcp -m tcp -j DNAT --to-destination 10.{0}.{1}.2:8080
"""
"""The rules that kube-proxy creates for a service with one pod."""


def run(_rounds: int) -> bool:
    with tempfile.TemporaryDirectory() as directory:
        for size in SIZES:
            bench_scaling(Path(directory, "saved.rules"), size)
    return True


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
