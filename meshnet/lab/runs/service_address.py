"""Imitate kube-proxy, which leads a Service's address to the pod."""

from __future__ import annotations

from collections.abc import Iterable

from meshnet.core.kernel import links
from meshnet.core.kernel.netfilter.xtables import Xtables
from meshnet.core.model.cidr import Family
from meshnet.lab.scenario import Step
from meshnet.lab.testbed.network import usable
from meshnet.lab.testbed.topology import Topology, address, addresses_of, host_with


def add_services(topology: Topology, steps: Iterable[Step]) -> None:
    """Make the pod the endpoint of each Service that the steps use, on every port."""
    paths: set[tuple[str, Family, str]] = set()
    for step in steps:
        if step.is_to_service:
            sender = host_with(step.origin) if step.is_from_outside else "pod"
            paths.update((sender, family, service) for family, service in usable(addresses_of(step.target)).items())
    for sender, family, service in paths:
        _add_service(topology, sender, family, service)


def _add_service(topology: Topology, sender: str, family: Family, service: str) -> None:
    pod = address("pod", family)
    translation = f"-d {service} -j DNAT --to-destination {pod}"
    if sender == "pod":
        host = topology["node"]
        rules = [f"-A PREROUTING {translation}", f"-A POSTROUTING -s {pod} -d {pod} -j MASQUERADE"]
    else:
        # The pod answers its neighbours directly, so the node couldn't translate the replies back.
        host = topology[sender]
        rules = [f"-A OUTPUT {translation}"]
        links.add_route(host, service, via=pod)
    with host.entered():
        Xtables("legacy").restore(family, "\n".join(["*nat", *rules, "COMMIT\n"]))
