"""Whether this node can apply rules: they are applied, to a namespace that is made for it and ends with the look.

A list of modules to look for would say what one kernel of one day needs; the tool that refuses a line says what lacks.
"""

from __future__ import annotations

import os

from meshnet.cni.refusals import refusal_of
from meshnet.cni.selection import interception
from meshnet.cni.visit import visit
from meshnet.kernel import netns
from meshnet.kernel.routes import enable_loopback
from meshnet.model.errors import CniError, MeshnetError
from meshnet.model.spec import Dns, Inbound, Spec
from meshnet.model.value import replace

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.cni.config import Config
    from meshnet.cni.journal import Journal
    from meshnet.model.cidr import Family

IPV6 = "/proc/sys/net/ipv6"


def missing(config: Config, journal: Journal) -> list[str]:
    """Return what keeps ADD from working, a line each; nothing if it would work."""
    problems = []
    if config.kubeconfig and config.annotations is None:  # with the pods' annotations ADD works without the API
        from meshnet.cni.kubernetes import read_kubeconfig

        try:
            read_kubeconfig(config.kubeconfig)
        except CniError as error:
            problems.append(str(error))
    families: tuple[Family, ...] = (4, 6) if os.path.isdir(IPV6) else (4,)
    try:
        with netns.create_anonymous() as namespace:
            with namespace.entered():
                enable_loopback()  # or a route by it would be refused
            for spec in _to_try(config, families):
                visit(namespace, lambda session, spec=spec: [session.apply(spec).backend], config.backend)  # type: ignore[misc]
    except MeshnetError as error:
        refusal = refusal_of(error)
        problems.append(" ".join(line.strip() for line in (refusal.detail or refusal.message).split("\n")))
        if refusal.log:
            journal.refusal("", refusal)
            problems.append(f"{config.log_file} has the tool's own words")
    return problems


def _to_try(config: Config, families: tuple[Family, ...]) -> list[Spec]:
    """With the network's own words what every pod gets; where pods decide, both modes, and captured queries."""
    if config.interception is not None and not config.kubeconfig and config.annotations is None:
        spec, _ = interception(config)
        # The namespace of this trial has no address that the node could call.
        spec = replace(spec, inbound=replace(spec.inbound, exclude_sources=spec.inbound.excluded_cidrs))
        return [replace(spec, families=families) if spec.families == "auto" else spec]
    everything = Spec(families=families, dns=Dns("all"))
    return [everything, replace(everything, inbound=Inbound(mode="redirect"))]
