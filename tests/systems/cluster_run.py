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

import itertools
import os
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest
from cluster_build import FILES, MESHNET, PAUSE, build_machines, build_meshnet_image, print_progress
from cluster_control import MACHINES, PROXY_MODES, Cluster
from cluster_patch import patch_meshnet_image

LANES = ("-p", "cluster_lanes", "-n", "3", "--dist", "loadgroup")


def start(cluster: Cluster, proxy_mode: str = PROXY_MODES[0]) -> None:
    build_machines()
    build_meshnet_image()
    print_progress("start the cluster")
    cluster.up(proxy_mode)
    cluster.load(PAUSE, MESHNET)


def run_checks(cluster: Cluster, arguments: list[str], folder: Path = FILES, plugins: Sequence[str] = LANES) -> int:
    """Run the checks in a folder. ``plugins`` are pytest's options for what they need besides the cluster."""
    modules = {path.stem.removeprefix("check_"): str(path) for path in sorted(folder.glob("check_*.py"))}
    names = list(itertools.takewhile(lambda argument: not argument.startswith("-"), arguments))
    if unknown := [name for name in names if name not in modules]:
        sys.exit(f"cluster: no check named {unknown[0]}: use one of {', '.join(modules)}")
    options = ["--noconftest", "-p", "cluster_fixtures", "-o", "python_files=check_*.py", "-vv", "--tb=short"]
    options += ["--timeout", "3600", *plugins]
    options += [*(modules[name] for name in names or modules), *arguments[len(names) :]]
    if cluster.is_up():
        return pytest.main(options)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the cluster is stopped
    try:
        start(cluster)
        return pytest.main(options)
    finally:
        cluster.down()


def main() -> int:
    cluster = Cluster()
    match sys.argv[1:]:
        case ["-h" | "--help"]:
            print(__doc__)
        case ["up", *mode] if mode in ([], *([name] for name in PROXY_MODES)):
            start(cluster, *mode)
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
            return run_checks(cluster, arguments)
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
