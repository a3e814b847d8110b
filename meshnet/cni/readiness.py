"""Checks that this node can apply rules, by applying them in a temporary network namespace.

This is more reliable than checking a list of kernel modules, which varies between kernel versions.
"""

from __future__ import annotations

import os

from meshnet.cni.errors import to_cni_error
from meshnet.cni.pod_netns import run_in_netns
from meshnet.cni.selection import load_configured_spec
from meshnet.kernel import netns
from meshnet.kernel.routes import enable_loopback
from meshnet.model.errors import CniError, MeshnetError
from meshnet.model.spec import Dns, Inbound, Spec
from meshnet.model.value import replace

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.cni.config import Config
    from meshnet.cni.log import Logger
    from meshnet.model.cidr import Family

IPV6_SYSCTL_DIR = "/proc/sys/net/ipv6"


def find_readiness_problems(config: Config, logger: Logger) -> list[str]:
    """Return one line for each problem that would make ADD fail, or [] if the node is ready."""
    problems = []
    if config.kubeconfig and config.annotations is None:  # without annotations, ADD depends on the API
        from meshnet.cni.kubernetes import read_kubeconfig

        try:
            read_kubeconfig(config.kubeconfig)
        except CniError as error:
            problems.append(str(error))
    families: tuple[Family, ...] = (4, 6) if os.path.isdir(IPV6_SYSCTL_DIR) else (4,)
    try:
        with netns.create_anonymous() as namespace:
            with namespace.entered():
                enable_loopback()  # routes via lo require it to be up
            for spec in _trial_specs(config, families):
                run_in_netns(namespace, lambda session, spec=spec: [session.apply(spec).backend], config.backend)  # type: ignore[misc]
    except MeshnetError as error:
        cni_error = to_cni_error(error)
        problems.append(" ".join(line.strip() for line in (cni_error.detail or cni_error.message).split("\n")))
        if cni_error.log:
            logger.cni_error("", cni_error)
            problems.append(f"see {config.log_file} for the failed command's output")
    return problems


def _trial_specs(config: Config, families: tuple[Family, ...]) -> list[Spec]:
    """Return the specs to test the node with.

    If all pods get the configured spec, test just that. If pods have their own settings, test both inbound modes with
    DNS capture.
    """
    if config.interception is not None and not config.kubeconfig and config.annotations is None:
        spec, _ = load_configured_spec(config)
        # Drop "node" from excludeSources: the node has no route to the test namespace, so it cannot be resolved.
        spec = replace(spec, inbound=replace(spec.inbound, exclude_sources=spec.inbound.excluded_cidrs))
        return [replace(spec, families=families) if spec.families == "auto" else spec]
    full_spec = Spec(families=families, dns=Dns("all"))
    return [full_spec, replace(full_spec, inbound=Inbound(mode="redirect"))]
