#!/usr/bin/env python3
"""Run the checks in istio/check_*.py in a real Istio mesh, on the cluster of cluster_run.py.

    istio_run.py [NAME...] [PYTEST-OPTION...]   run all checks, or those in istio/check_NAME.py

You supply the programs. MESHNET_ISTIO names a folder with these files, all of one version:

    bin/pilot-discovery, bin/pilot-agent   from Istio's images pilot and proxyv2
    bin/install-cni, bin/istio-cni         from its image install-cni
    envoy_bootstrap.json                   /var/lib/istio/envoy/envoy_bootstrap_tmpl.json in proxyv2
    charts                                 manifests/charts in its release

The check "multus" also needs MESHNET_MULTUS, the path of Multus's program multus. Beside it must be multus-daemon,
multus-shim, install_multus, passthru and deployments/multus-daemonset-thick.yml.

If the cluster is up, the checks use it, and Istio stays installed until `cluster_run.py down`.
"""

import os
import sys
from pathlib import Path

from cluster_control import Cluster, Setup
from cluster_run import checks_in, run_checks, running, select
from istio_images import ISTIO_FILES, MULTUS_FILES

CHECKS = Path(__file__).with_name("istio")


def main(arguments):
    if arguments in (["-h"], ["--help"]):
        print(__doc__)
        return 0
    required = {"MESHNET_ISTIO": ISTIO_FILES}
    if "MESHNET_MULTUS" in os.environ or "multus" in arguments:
        required["MESHNET_MULTUS"] = MULTUS_FILES
    for variable, paths in required.items():
        if problem := find_problem(variable, paths):
            print(f"istio: {problem}\n\n{__doc__}", file=sys.stderr)
            return 4
    plugins = ["-p", "istio_fixtures"]
    if "MESHNET_MULTUS" not in required:
        print("istio: MESHNET_MULTUS is not set, so Multus is not checked", file=sys.stderr)
        plugins += ["--deselect", "tests/systems/istio/check_multus.py"]
    checks, options = select(checks_in(CHECKS), arguments)
    with running(Cluster(), Setup()):
        return run_checks(checks, options, plugins)


def find_problem(variable, paths):
    if not os.environ.get(variable):
        return f"{variable} is not set"
    missing = [str(path) for path in paths if not path.exists()]
    return f"{variable} lacks {', '.join(missing)}" if missing else ""


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
