"""meshnet-init in the meshnet profile, in turns with the real istio-iptables.

MESHNET_ISTIO names a folder with Istio's bin/pilot-agent, as for `make test-istio`. Both programs get the injector's
arguments, and a new namespace for each run. The budget applies to the self-contained build, which the image runs.
"""

import os
import sys
import tempfile
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks._harness import install_checkout, time_command
from benchmarks.start_up import PACKED_DIR, Samples, Timings, in_turns, new_pod, ratios

from meshnet.core.kernel import links
from meshnet.core.model.layout import table

BUDGET = 1.0
"""For each row's elapsed time, as a ratio to Istio's."""

ARGUMENTS = ("istio-iptables", "-p", "15001", "-z", "15006", "-u", "1337", "-i", "*", "-b", "*")
AGENT_PORTS = ("-d", "15090,15021,15020")
VARIABLES = {"MESHNET_PROFILE": "meshnet", "CLOUD_PLATFORM": "none"}  # Istio must not look for a metadata server
FLAGS_BY_VARIANT = {"IPv4": (), "dual stack": ("--dual-stack",), "IPv4, nftables": ("--native-nftables",)}


def run(rounds: int) -> bool:
    istio = Path(os.environ.get("MESHNET_ISTIO", ""), "bin/pilot-agent").absolute()
    if os.geteuid() != 0 or not istio.is_file():
        sys.exit("bench: istio_init needs root, and MESHNET_ISTIO must name a folder with Istio's bin/pilot-agent")
    if not PACKED_DIR.exists():
        sys.exit("bench: istio_init needs the self-contained build: run make cni-binary")
    cases = [partial(time_init, mode, variant) for variant in FLAGS_BY_VARIANT for mode in ("REDIRECT", "TPROXY")]
    with tempfile.TemporaryDirectory(prefix="meshnet-bench-") as directory:
        programs = [istio, PACKED_DIR / "meshnet-init", install_checkout(Path(directory)) / "meshnet-init"]
        istio_samples, packed_samples, wheel_samples = in_turns(cases, programs, rounds)
    report("from the wheel", wheel_samples, istio_samples)
    return report("self-contained", packed_samples, istio_samples)


def report(build: str, meshnet_samples: Samples, istio_samples: Samples) -> bool:
    rows = []
    for label, timings in meshnet_samples.items():
        wall, cpu = ratios(timings, istio_samples[label])
        istio_ms = median(timing.wall_ms for timing in istio_samples[label])
        meshnet_ms = median(timing.wall_ms for timing in timings)
        verdict = "ok" if wall <= BUDGET else "over"
        rows.append((label, f"{istio_ms:.0f} ms", f"{meshnet_ms:.0f} ms", f"{wall:.2f}", f"{cpu:.2f}", verdict))
    print(table((build, "istio-iptables", "meshnet-init", "ratio", "CPU ratio", f"budget {BUDGET}"), rows))
    return all(row[-1] == "ok" for row in rows)


def time_init(mode: str, variant: str, program: Path) -> Timings:
    flags = FLAGS_BY_VARIANT[variant]
    with new_pod() as pod:
        # Both programs choose the families from the pod's addresses.
        links.add_veth(pod, "eth0", pod, "peer")
        links.add_address(pod, "eth0", "192.0.2.2/24")
        if "--dual-stack" in flags:
            links.add_address(pod, "eth0", "2001:db8::2/64")
        links.bring_up(pod, "eth0", "peer")
        with pod.entered():
            timing = time_command(program, *ARGUMENTS, *AGENT_PORTS, "-m", mode, *flags, **VARIABLES)
    return {f"{mode}, {variant}": timing}
