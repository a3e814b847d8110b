"""Detect a pod's service mesh from the names of its chains and tables."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from meshnet.core.model.names import KERNEL_PROTOCOL, ROUTE_PROTOCOL
from meshnet.core.model.observed.network import NetworkConfig
from meshnet.core.model.observed.sockets import Process
from meshnet.core.model.routing import MAIN_TABLE
from meshnet.core.model.rule_id import RuleId
from meshnet.diagnosis.subject import LoadedRules

ISTIO_SIDECAR = "Istio sidecar"
ISTIO_AGENT = "pilot-agent"
ISTIO_KEEP_ADDRESS = "annotate the pod with sidecar.istio.io/interceptionMode: TPROXY"

MESHES = (
    ("ISTIO_PRERT", "Istio ambient"),
    ("istio-ambient-", "Istio ambient"),
    ("ISTIO_", ISTIO_SIDECAR),
    ("istio-proxy-", "Istio sidecar with nftables"),
    ("PROXY_INIT_", "Linkerd"),
    ("KUMA_MESH_", "Kuma"),
    ("MESHNET_", "meshnet"),
    ("meshnet", "meshnet"),
    ("CONSUL_PROXY_", "Consul"),
    ("CILIUM_", "Cilium"),
)
"""Pairs of (chain or table name prefix, mesh name). The first match wins."""

OWN_PROTOCOLS = (ROUTE_PROTOCOL, KERNEL_PROTOCOL)
"""Under systemd, meshnet uses the kernel's, which itself adds no gateway routes and no rules with selectors."""

HOST_PASSES = ("return-path", "reply-link", "backend", "cgroups", "users")
HOST_STEPS = (("gateway", "own"), ("capture", "enter"))
"""The passes and single steps whose rules suggest a host and not a pod."""

MESH_AGENTS = (ISTIO_AGENT, "kuma-dp", "consul-dataplan", "coredns")
"""Programs that run next to a mesh's proxy, as its user. The kernel truncates names to 15 characters."""

PROXY_NAMES = ("envoy", "linkerd2-proxy", "linkerd-proxy", "ztunnel", "pilot-agent", "kuma-dp", "consul-dataplan")
MESH_PORTS = (15001, 15006, 4140, 4143, 20000)
INBOUND_PORT_FOR = {15001: 15006, 4140: 4143}
"""The inbound listener of a sidecar, by the port of its outbound one."""
ADMIN_PORTS = (15000, 15004, 15008, 15020, 15021, 15053, 15090, 9901, 9902, 19000, 4190, 4191)
"""Ports on which proxies serve something other than captured connections."""


@dataclass(frozen=True, slots=True)
class Mesh:
    """A service mesh that a namespace's rules belong to."""

    name: str
    on_host: bool = False  # meshnet's rules for a front proxy, a backend, a gateway or a service
    has_istio_agent: bool = False

    @property
    def display_name(self) -> str:
        """The mesh that the pod is a member of. meshnet may only have written the rules for Istio's sidecar."""
        is_for_istio = self.name == "meshnet" and self.has_istio_agent and not self.on_host
        return ISTIO_SIDECAR if is_for_istio else self.name

    @property
    def is_istio_sidecar(self) -> bool:
        return self.display_name.startswith(ISTIO_SIDECAR)

    @property
    def is_ambient(self) -> bool:
        return self.name == "Istio ambient"

    @property
    def is_in_pod(self) -> bool:
        return self.name != "Cilium" and not self.on_host


def detect_mesh(loaded_rules: LoadedRules, processes: Iterable[Process] = ()) -> Mesh | None:
    """Return the mesh that a pod belongs to, or None."""
    tables = [table for rules in loaded_rules.rules for table in rules.tables]
    names = {chain.name for table in tables for chain in table.chains}
    names |= {table.name.partition(" ")[2] for table in tables}  # nftables tables are named like "inet meshnet"
    has_istio_agent = any(process.name == ISTIO_AGENT for process in processes)
    for prefix, mesh_name in MESHES:
        if any(name.startswith(prefix) for name in names):
            return Mesh(mesh_name, mesh_name == "meshnet" and _is_for_host(loaded_rules), has_istio_agent)
    return None


def _is_for_host(loaded_rules: LoadedRules) -> bool:
    ids = [rule.id for rules in loaded_rules.rules for rule in rules.rules() if rule.id]
    if any(rule_id.is_inbound_capture for rule_id in ids):
        return False
    network = loaded_rules.network or NetworkConfig()
    program = loaded_rules.program
    routes = (*network.routes, *(program.local_routes if program else ()))
    is_backend = any(
        route.gateway and route.protocol in OWN_PROTOCOLS and route.table != MAIN_TABLE for route in routes
    )
    is_backend |= any(
        rule.source_ports and not rule.source and rule.protocol in OWN_PROTOCOLS for rule in network.policy_rules
    )
    return is_backend or any(map(_suggests_host, ids))


def _suggests_host(rule_id: RuleId) -> bool:
    return rule_id.is_host_rule or rule_id.has_pass(*HOST_PASSES) or rule_id.is_step(*HOST_STEPS)
