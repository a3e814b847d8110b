"""Report containers whose DNS the rules capture or reject, but whose names Docker resolves from the host."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import product

from meshnet.core.model.flow import Flow
from meshnet.core.model.observed.docker_dns import REMEDY, describe_leak, own_queries
from meshnet.diagnosis.containers import Container
from meshnet.diagnosis.conversations.questions import ask
from meshnet.diagnosis.conversations.system import System
from meshnet.diagnosis.doctor.report import Finding

DNS_PORT = 53
MAX_CONTAINERS = 200


def check_docker_dns(containers: Sequence[Container], systems: Sequence[System]) -> Iterator[Finding]:
    served = [container for container in containers if container.host_resolvers][:MAX_CONTAINERS]
    if names := [container.name for container in served if any(_is_confined(system, container) for system in systems)]:
        details = (
            "Docker's resolver sends the queries from this host's own address, so rules for a container miss them",
        )
        yield Finding("dns-leak", None, describe_leak(names), details, REMEDY, severity="warning")


def _is_confined(system: System, container: Container) -> bool:
    return any(
        ask(system, query).hop or system.pod.walk(query).disposition == "rejected"
        for query in _queries(system, container)
    )


def _queries(system: System, container: Container) -> Iterator[Flow]:
    family = system.family
    for device, server in product(container.devices, container.host_resolvers):
        for source, target in own_queries(device.addresses, server, {family: system.remote}):
            if source.family == family:
                yield Flow(
                    "in", family, "udp", source.network, target, port=DNS_PORT, interface=device.bridge, mac=device.mac
                )
