"""Find Services that send traffic to a port on which the application listens only at another address."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

from meshnet.core.model.errors import MeshnetError
from meshnet.core.model.text import printable
from meshnet.kube.checkup import Checkup, Problem
from meshnet.kube.objects import Object, mapping_at, objects_at, text_at, value_at
from meshnet.kube.plugin.endpoints import port_key
from meshnet.kube.plugin.kubectl import Kubectl
from meshnet.kube.plugin.own_spec import inbound_of
from meshnet.kube.plugin.pods import Pod
from meshnet.proxy.settings import loopback_ports

WILDCARDS = {4: "0.0.0.0", 6: "::"}  # noqa: S104


class ServicePort(NamedTuple):
    service: str
    selector: Object
    families: tuple[str, ...]
    transport: str
    target: object


class ServicePorts:
    """Lists the Services of ``namespace``, or all if it is empty, once a pod has a listener that they can't reach."""

    def __init__(self, kubectl: Kubectl, namespace: str, warn: Callable[[str], None]) -> None:
        self._kubectl = kubectl
        self._namespace = namespace
        self._warn = warn
        self._by_namespace: dict[str, list[ServicePort]] | None = None

    def problems(self, pod: Pod, checkup: Checkup) -> Iterator[Problem]:
        if pod.is_host_network or not checkup.unreachable:
            return
        ports = [port for port in self._read(pod.name.partition("/")[0]) if port.selector.items() <= pod.labels.items()]
        inbound = inbound_of(pod.spec) if ports else None
        relayed = loopback_ports(inbound) if inbound else ()
        for listener in checkup.unreachable:
            if listener.is_assumed and any(stored.covers(listener.port) for stored in relayed):
                continue
            severity = "warning" if listener.is_assumed and inbound is None else "error"
            names = [name for name, key in pod.named_ports if key == (listener.transport, listener.port)]
            services = dict.fromkeys(
                port.service
                for port in ports
                if port.transport == listener.transport and f"IPv{listener.family}" in port.families
                if port.target in (listener.port, *names)
            )
            for service in services:
                summary = f"Service {service} sends IPv{listener.family} traffic to port {listener.port}"
                summary += f"/{listener.transport}, but the application listens only on {listener.bound_to}"
                fix = f"bind the application to {WILDCARDS[listener.family]}, or remove the port from the Service"
                yield Problem(severity, "service-port", summary, fix, listener.family)

    def _read(self, namespace: str) -> list[ServicePort]:
        if self._by_namespace is None:
            self._by_namespace = {}
            try:
                for service in self._kubectl.list("services", self._namespace):
                    own_namespace = text_at(service, "metadata", "namespace")
                    self._by_namespace.setdefault(own_namespace, []).extend(_ports(service))
            except MeshnetError as error:
                self._warn(f"a Service whose port listens only on localhost will go unnoticed: {error.message}")
        return self._by_namespace.get(namespace, [])


def _ports(service: Object) -> Iterator[ServicePort]:
    spec = mapping_at(service, "spec")
    if not (selector := mapping_at(spec, "selector")) or spec.get("type") == "ExternalName":
        return
    name = printable(text_at(service, "metadata", "name"), 100)
    families = tuple(value_at(spec, "ipFamilies") or ("IPv4",))
    for port in objects_at(spec, "ports"):
        yield ServicePort(
            name, selector, families, port_key(port)[1].lower(), port.get("targetPort") or port.get("port")
        )
