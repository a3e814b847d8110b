#!/usr/bin/env python3
"""Run the main checks of the CNI plugin and of inject with Calico, Flannel or CRI-O, on the cluster of cluster_run.py.

    networks_run.py [NAME...] [PYTEST-OPTION...]   run all checks, or those in check_NAME.py
    networks_run.py up                             start the first of the clusters below, for two hours

You supply the programs, and at least one of these variables. Each names a folder:

    MESHNET_CALICO    calico and install from Calico's image cni, calico-node, calico-felix, and calico-vxlan.yaml
    MESHNET_FLANNEL   flanneld and install-conf from Flannel's image, the CNI plugin flannel, and kube-flannel.yml
    MESHNET_CRIO      crio and pinns

Each network gets a cluster of its own. CRI-O runs on node1 of the last one, or with the bridge plugin if you supply no
network. The provider restarts ten times and the nodes reboot five times, unless you pass --restarts or --reboots.
If a cluster is up, the checks use only that one.
"""

from __future__ import annotations

import os
import sys
from dataclasses import replace
from pathlib import Path

from cluster_build import FILES
from cluster_control import Cluster, Setup
from cluster_providers import Calico, Flannel, share
from cluster_run import checks_in, run_checks, running, select, start

CRIO = Path(os.environ.get("MESHNET_CRIO", "")).absolute()
SUPPLIED = {
    "MESHNET_CALICO": (*Calico.programs, Calico.manifest),
    "MESHNET_FLANNEL": (*Flannel.programs, Flannel.manifest),
    "MESHNET_CRIO": (CRIO / "crio", CRIO / "pinns"),
}
MAIN_CHECKS = ("cluster", "families", "inject", "lifecycle", "provider")


def find_problem() -> str:
    variables = [variable for variable in SUPPLIED if os.environ.get(variable)]
    for variable in variables:
        if missing := [path.name for path in SUPPLIED[variable] if not path.exists()]:
            return f"{variable} lacks {', '.join(missing)}"
    return "" if variables else f"set at least one of {', '.join(SUPPLIED)}"


def prepare_setups() -> list[Setup]:
    """Return a setup for each supplied network, and give the nodes CRI-O's programs if there are any."""
    setups = [Setup(network) for network in ("calico", "flannel") if os.environ.get(f"MESHNET_{network.upper()}")]
    if os.environ.get("MESHNET_CRIO"):
        share("crio", *SUPPLIED["MESHNET_CRIO"])
        last = setups.pop() if setups else Setup()
        setups.append(replace(last, runtimes=("crio", "containerd2")))
    return setups


def main(arguments: list[str]) -> int:
    if arguments in (["-h"], ["--help"]):
        print(__doc__)
        return 0
    if problem := find_problem():
        print(f"networks: {problem}\n\n{__doc__}", file=sys.stderr)
        return 4
    cluster = Cluster()
    setups = [Setup(cluster.network())] if cluster.is_up() else prepare_setups()
    if arguments == ["up"]:
        start(cluster, setups[0])
        return 0
    available = {name: path for name, path in checks_in(FILES).items() if name in MAIN_CHECKS}
    checks, options = select(available | checks_in(FILES.with_name("networks")), arguments)
    codes = []
    for setup in setups:
        own_checks = {name: path for name, path in checks.items() if name in (*MAIN_CHECKS, setup.network)}
        if own_checks:
            with running(cluster, setup):
                codes.append(run_checks(own_checks, ["--restarts=10", "--reboots=5", *options]))
    return max(codes, default=4)


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
