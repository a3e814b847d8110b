"""What an eBPF program does to a pod's connect() calls, before any rule sees a packet."""

from __future__ import annotations

from meshnet.core.model.cidr import Family, format_address
from meshnet.core.model.value import value

MAX_REWRITES = 16

BYPASS = "an eBPF socket load balancer takes connections to Services past the proxy"
HIDDEN_SERVICE = "an eBPF socket load balancer replaces Services' addresses before the rules see them"
UNTESTED = "an eBPF program sees each connect() before the rules do, and no Service is known to test it with"
FIX = "turn socket load balancing off for pods; with Cilium, set the Helm value socketLB.hostNamespaceOnly to true"


@value
class Rewrite:
    """A TCP socket that asks for ``service`` is connected to ``backend``."""

    family: Family
    service: int
    service_port: int
    backend: int
    backend_port: int

    def __str__(self) -> str:
        service = f"{format_address(self.family, self.service)} port {self.service_port}"
        backend = f"{format_address(self.family, self.backend)} port {self.backend_port}"
        return f"a connection to {service} goes to {backend}"


@value
class ConnectHooks:
    """The rewrites that were found. ``is_untested`` means that there is a hook, but that nothing could be tried."""

    rewrites: tuple[Rewrite, ...] = ()
    is_untested: bool = False
