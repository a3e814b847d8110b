#!/usr/bin/env python3
"""Run the checks in cluster/check_*.py on a real Kubernetes cluster with two nodes, or use that cluster by hand.

    cluster_run.py [NAME...] [PYTEST-OPTION...]   run all checks, or those in cluster/check_NAME.py
    cluster_run.py up [iptables|nftables]         start the cluster, with kube-proxy in that mode, for two hours
    cluster_run.py image                          build this checkout's image, and load it if the cluster is up
    cluster_run.py patch                          like image, in seconds, but replace only the Python source
    cluster_run.py client COMMAND...              run a program of this host, such as kubectl, helm or meshnet
    cluster_run.py on MACHINE COMMAND...          run a program on control, node1 or node2
    cluster_run.py down                           stop the cluster

If the cluster is up, the checks use it as it is. Otherwise it is built, started for them, and stopped afterwards.
Three checks run at a time, unless you pass -n0.
The image is localhost/meshnet:1, or has the tag $MESHNET_CLUSTER_TAG. Everything is stored in $MESHNET_CLUSTER.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from cluster_build import FILES, MESHNET, PAUSE, build_machines, build_meshnet_image, print_progress
from cluster_control import MACHINES, NO_PROXY_MODE, PROXY_MODES, TIMEOUT_SECONDS, Cluster, Setup
from cluster_networks import PROVIDERS
from cluster_patch import patch_meshnet_image

LANES = ("-p", "cluster_lanes", "-n", "3", "--dist", "loadgroup")
ALONE = ("provider", "second_day", "cilium", "installers")
"""These checks reboot the nodes or change their network, so they run after all others."""

NO_CHECK_SELECTED = 5


def start(cluster: Cluster, setup: Setup, proxy_mode: str = PROXY_MODES[0]) -> None:
    build_machines()
    build_meshnet_image()
    print_progress(f"start the cluster with {setup.network}, {' and '.join(setup.runtimes)}")
    cluster.up(setup, proxy_mode if setup.has_kube_proxy else NO_PROXY_MODE)
    cluster.load(PAUSE, MESHNET)
    PROVIDERS[setup.network](cluster).install()
    cluster.kubectl("wait", "--for=condition=Ready", "nodes", "--all", f"--timeout={TIMEOUT_SECONDS}s")


@contextlib.contextmanager
def running(cluster: Cluster, setup: Setup) -> Iterator[None]:
    """Start the cluster and stop it afterwards, unless it is up already."""
    if cluster.is_up():
        yield
        return
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the cluster is stopped
    try:
        start(cluster, setup)
        yield
    finally:
        cluster.down()


def checks_in(folder: Path) -> dict[str, Path]:
    return {path.stem.removeprefix("check_"): path for path in sorted(folder.glob("check_*.py"))}


def select(checks: dict[str, Path], arguments: list[str]) -> tuple[dict[str, Path], list[str]]:
    """Split a command line into the checks that it names, by default all, and pytest's options."""
    names = list(itertools.takewhile(lambda argument: not argument.startswith("-"), arguments))
    if unknown := [name for name in names if name not in checks]:
        sys.exit(f"cluster: no check named {unknown[0]}: use one of {', '.join(checks)}")
    return {name: checks[name] for name in names or checks}, arguments[len(names) :]


def run_checks(checks: dict[str, Path], options: list[str], plugins: Sequence[str] = LANES) -> int:
    """Run checks on the running cluster. ``plugins`` are pytest's options for those that can share it."""
    pytest = [sys.executable, "-m", "pytest", "--noconftest", "-p", "cluster_fixtures", "-o", "python_files=check_*.py"]
    pytest += ["-vv", "--tb=short", "--timeout", "3600"]
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).resolve().parent)}
    shared = [path for name, path in checks.items() if name not in ALONE]
    alone = [path for name, path in checks.items() if name in ALONE]
    codes = {
        subprocess.run([*pytest, *own_options, *paths, *options], env=environment, check=False).returncode
        for paths, own_options in ((shared, plugins), (alone, ()))
        if paths
    }
    return max(codes - {NO_CHECK_SELECTED}, default=NO_CHECK_SELECTED)


def main() -> int:
    cluster = Cluster()
    match sys.argv[1:]:
        case ["-h" | "--help"]:
            print(__doc__)
        case ["up", *mode] if mode in ([], *([name] for name in PROXY_MODES)):
            start(cluster, Setup(), *mode)
        case ["image" | "patch" as verb]:
            build_machines()
            (build_meshnet_image if verb == "image" else patch_meshnet_image)()
            if cluster.is_up():
                cluster.load(MESHNET)
        case ["client" | "on" as verb, *argv] if argv:
            if not cluster.is_up():
                sys.exit("cluster: it is not running; start it with: cluster_run.py up")
            command = cluster.client_command(*argv) if verb == "client" else (MACHINES, "on", *argv)
            os.execvpe(command[0], command, cluster.environment)
        case ["down"]:
            cluster.down()
        case arguments:
            checks, options = select(checks_in(FILES), arguments)
            with running(cluster, Setup()):
                return run_checks(checks, options)
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
