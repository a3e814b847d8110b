#!/usr/bin/env python3
"""Run the main checks of the CNI plugin and of inject with other networks, runtimes and installers.

    networks_run.py [NAME...] [PYTEST-OPTION...]   run all checks, or those in check_NAME.py
    networks_run.py up                             start the first of the clusters below, for two hours

You supply the programs, and at least one of these variables. Each names a folder:

    MESHNET_CALICO    calico and install from Calico's image cni, calico-node, calico-felix, and calico-vxlan.yaml
    MESHNET_CILIUM    cilium-agent, cilium-cni, and the folders bpf, crds (all the definitions) and chart
    MESHNET_FLANNEL   flanneld and install-conf from Flannel's image, the CNI plugin flannel, and kube-flannel.yml
    MESHNET_CRIO      crio and pinns

With both MESHNET_ISTIO and MESHNET_MULTUS (see istio_run.py), the check "installers" runs istio-cni and Multus beside
the agent. Of Istio's programs, it needs only install-cni and istio-cni.

Each network gets a cluster of cluster_run.py, and Cilium a second one without kube-proxy. CRI-O runs on node1 with
Flannel, or else with Calico or the bridge plugin. The provider restarts ten times and the nodes reboot five times,
unless you pass --restarts or --reboots. If a cluster is up, the checks use only that one.
"""

from __future__ import annotations

import os
import sys
from dataclasses import replace
from pathlib import Path

from cluster_build import FILES, add_node_packages, build_machines
from cluster_cilium import CILIUM_PACKAGES, Cilium
from cluster_control import Cluster, Setup
from cluster_installers import ISTIO_CNI_FILES
from cluster_providers import Calico, Flannel, share
from cluster_run import checks_in, run_checks, running, select, start
from istio_images import MULTUS_FILES

CRIO = Path(os.environ.get("MESHNET_CRIO", "")).absolute()
SUPPLIED = {
    "MESHNET_CALICO": (*Calico.programs, Calico.manifest),
    "MESHNET_FLANNEL": (*Flannel.programs, Flannel.manifest),
    "MESHNET_CRIO": (CRIO / "crio", CRIO / "pinns"),
    "MESHNET_CILIUM": Cilium.supplied,
    "MESHNET_ISTIO": ISTIO_CNI_FILES,
    "MESHNET_MULTUS": MULTUS_FILES,
}
MAIN_CHECKS = ("cluster", "families", "inject", "lifecycle", "provider")
OWN_CHECKS = {"calico": "calico", "cilium": "cilium", "cilium-alone": "cilium", "bridge": "installers"}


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
    if os.environ.get("MESHNET_CILIUM"):
        build_machines()
        add_node_packages(*CILIUM_PACKAGES)
        setups += [Setup("cilium", ("containerd2", "containerd2")), Setup("cilium-alone", has_kube_proxy=False)]
    if has_installers() and all(setup.network != "bridge" for setup in setups):
        setups.append(Setup())
    return setups


def has_installers() -> bool:
    return bool(os.environ.get("MESHNET_ISTIO") and os.environ.get("MESHNET_MULTUS"))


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
    if not has_installers():
        checks.pop("installers", None)
    codes = []
    for setup in setups:
        own_checks = {
            name: path for name, path in checks.items() if name in (*MAIN_CHECKS, OWN_CHECKS.get(setup.network))
        }
        if own_checks:
            with running(cluster, setup):
                codes.append(run_checks(own_checks, ["--restarts=10", "--reboots=5", *options]))
    return max(codes, default=4)


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
