"""meshnet-init, the CNI plugin, `explain` and `meshnet run`, in turns with the last release."""

import json
import os
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from itertools import cycle
from pathlib import Path
from statistics import median

from benchmarks._harness import RELEASE, ROOT, Timing, install_checkout, install_release, time_command
from benchmarks.doctor import track_connections

from meshnet.core.kernel.netlink.routes import enable_loopback
from meshnet.core.kernel.netns import Namespace, create_anonymous
from meshnet.core.model.layout import table
from tests.cni.api import FakeApi, injected_pod, self_signed_certificate

BUDGET = 1.03
"""For each row's CPU time, as a ratio to the release."""
STATUS_BUDGET = 1.4
"""For the CPU time of a repeated STATUS, as a ratio to VERSION."""
MORE_ROUNDS = 3
"""These runs are short and their budget is close. In 21 rounds, a shared machine moves a ratio by 0.02 either way."""
REPLICAS = [f"web-{number}" for number in range(1000)]
POD_NAMES = cycle(REPLICAS)
"""As on a real node, no two pods have the same name."""
PACKED_DIR = ROOT / "dist/meshnet-cni"
INIT_FLAGS = ("-i", "*", "-b", "*", "-d", "15090,15021,15020", "--dual-stack")
SMALL_FILE = """\
*nat
-A PREROUTING -p tcp -j REDIRECT --to-ports 15006
-A OUTPUT -p tcp -m owner ! --uid-owner 1337 -j REDIRECT --to-ports 15001
COMMIT
"""

Timings = dict[str, Timing]
Samples = dict[str, list[Timing]]
Case = Callable[[Path], Timings]


def run(rounds: int) -> bool:
    if os.geteuid() != 0:
        sys.exit("bench: start_up needs root")
    rounds *= MORE_ROUNDS
    with tempfile.TemporaryDirectory(prefix="meshnet-bench-") as name, closing(FakeApi()) as api:
        directory = Path(name)
        builds = [install_release(directory / "release"), install_checkout(directory / "checkout")]
        static = partial(time_plugin, "static", {"interception": {}}, directory)
        api_settings: dict[str, object] = {"kubernetes": {"kubeconfig": serve_pod(api, directory)}}
        through_api = partial(time_plugin, "API", api_settings, directory)
        inits = [partial(time_init, mode, variant) for mode in ("REDIRECT", "TPROXY") for variant in ("nft", "legacy")]
        release, checkout = in_turns([*inits, static, through_api, time_explain, time_run], builds, rounds)
        with create_anonymous() as node:  # all namespaces share one conntrack table
            with node.entered():
                track_connections()
            busy = in_turns([partial(time_plugin, "API, busy node", api_settings, directory)], builds, rounds)
        within_budget = report(release | busy[0], checkout | busy[1])
        (idle,) = in_turns([partial(time_status, directory)], builds[1:], rounds)
        _, status_ratio = ratios(idle["STATUS"], idle["VERSION"])
        print(f"CPU time of a repeated STATUS / VERSION: {status_ratio:.2f} (budget {STATUS_BUDGET})")
        within_budget = within_budget and status_ratio <= STATUS_BUDGET
        if PACKED_DIR.exists():
            source, packed = (samples["ADD, static"] for samples in in_turns([static], [builds[1], PACKED_DIR], rounds))
            print(f"packed ADD / source ADD: {ratios(packed, source)[0]:.2f}")
    return within_budget


def in_turns(cases: list[Case], builds: list[Path], rounds: int) -> list[Samples]:
    """Return the samples of each build. The builds alternate, so that load affects them equally."""
    samples: dict[Path, Samples] = {build: defaultdict(list) for build in builds}
    for number in range(rounds + 1):
        for case in cases:
            for build in builds if number % 2 else reversed(builds):
                for label, timing in case(build).items():
                    if number:  # the first round only fills the caches
                        samples[build][label].append(timing)
    return list(samples.values())


def ratios(timings: list[Timing], baselines: list[Timing]) -> tuple[float, float]:
    """Return the median ratios of wall time and CPU time between samples of the same round."""
    pairs = list(zip(timings, baselines, strict=True))
    return median(a.wall_ms / b.wall_ms for a, b in pairs), median(a.cpu_ms / b.cpu_ms for a, b in pairs)


def report(release: Samples, checkout: Samples) -> bool:
    rows = []
    for label, timings in checkout.items():
        wall, cpu = ratios(timings, release[label])
        medians = (f"{median(timing.wall_ms for timing in build[label]):.0f} ms" for build in (release, checkout))
        rows.append((label, *medians, f"{wall:.3f}", f"{cpu:.3f}", "ok" if cpu <= BUDGET else "over"))
    print(table(("", RELEASE, "now", "ratio", "CPU ratio", f"CPU budget {BUDGET}"), rows))
    return all(row[-1] != "over" for row in rows)


@contextmanager
def new_pod() -> Iterator[Namespace]:
    with create_anonymous() as namespace:
        with namespace.entered():
            enable_loopback()
        yield namespace


def time_init(mode: str, variant: str, build: Path) -> Timings:
    argv = (build / "meshnet-init", "-m", mode, *INIT_FLAGS, "--force-iptables-binary", variant)
    with new_pod() as namespace, namespace.entered():
        return {
            f"meshnet-init, {mode}, {variant}": time_command(*argv, expect="applied"),
            f"meshnet-init, {mode}, {variant}, again": time_command(*argv, expect="nothing to do"),
        }


def time_plugin(label: str, settings: dict[str, object], directory: Path, build: Path) -> Timings:
    config = {"cniVersion": "1.0.0", "name": "bench", "backend": "iptables-nft", **settings}
    config |= {"stateDir": f"{directory}/state", "logFile": f"{directory}/log", "prevResult": {"cniVersion": "1.0.0"}}
    with new_pod() as namespace:
        call = partial(
            time_command,
            build / "meshnet-cni",
            stdin=json.dumps(config),
            CNI_CONTAINERID="bench",
            CNI_NETNS=f"/proc/{os.getpid()}/fd/{namespace.fd}",
            CNI_IFNAME="eth0",
            CNI_ARGS=f"K8S_POD_NAMESPACE=shop;K8S_POD_NAME={next(POD_NAMES)}",
        )
        return {
            f"ADD, {label}": call(CNI_COMMAND="ADD", expect=": intercepted"),
            f"DEL, {label}": call(CNI_COMMAND="DEL", expect="record deleted"),
        }


def time_status(directory: Path, build: Path) -> Timings:
    config = {"cniVersion": "1.1.0", "name": "bench", "interception": {}}
    config |= {"stateDir": f"{directory}/state", "logFile": f"{directory}/log"}
    call = partial(time_command, build / "meshnet-cni", stdin=json.dumps(config))
    return {verb: call(CNI_COMMAND=verb) for verb in ("STATUS", "VERSION")}


def time_explain(build: Path) -> Timings:
    argv = (build / "python3", "-I", "-m", "meshnet", "explain", "--rules", "-", "--in", "--dport", "80")
    return {"explain, small file": time_command(*argv, stdin=SMALL_FILE, expect="15006")}


def time_run(build: Path) -> Timings:
    with new_pod() as namespace, namespace.entered():
        return {"meshnet run -- true": time_command(build / "python3", "-I", "-m", "meshnet", "run", "--", "true")}


def serve_pod(api: FakeApi, directory: Path) -> str:
    """Serve the replicas over TLS, and return the path of a kubeconfig."""
    for name in REPLICAS:
        api.put(injected_pod(name))
    key, certificate = self_signed_certificate(directory)
    path = Path(api.kubeconfig(directory))
    config = json.loads(path.read_text())
    cluster = {"server": api.enable_tls(key, certificate), "certificate-authority": str(certificate)}
    config["clusters"][0]["cluster"] = cluster
    path.write_text(json.dumps(config))
    return str(path)
