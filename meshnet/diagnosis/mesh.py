"""Detect a pod's service mesh from the names of its chains and tables."""

from __future__ import annotations

from dataclasses import dataclass

from meshnet.diagnosis.observed import ObservedPod

MESHES = (
    ("ISTIO_PRERT", "Istio ambient"),
    ("ISTIO_", "Istio sidecar"),
    ("istio-proxy-", "Istio sidecar with nftables"),
    ("PROXY_INIT_", "Linkerd"),
    ("KUMA_MESH_", "Kuma"),
    ("MESHNET_", "meshnet"),
    ("meshnet", "meshnet"),
    ("CONSUL_PROXY_", "Consul"),
    ("CILIUM_", "Cilium"),
)
"""Pairs of (chain or table name prefix, mesh name). The first match wins."""


@dataclass(frozen=True, slots=True)
class Mesh:
    """A service mesh and the prefix of its chain names."""

    name: str
    prefix: str


def detect_mesh(pod: ObservedPod) -> Mesh | None:
    """Return the mesh that a pod belongs to, or None."""
    tables = [table for rules in pod.loaded_rules.rules for table in rules.tables]
    names = {chain.name for table in tables for chain in table.chains}
    names |= {table.name.partition(" ")[2] for table in tables}  # nftables tables are named like "inet meshnet"
    for prefix, mesh_name in MESHES:
        if any(name.startswith(prefix) for name in names):
            return Mesh(mesh_name, prefix)
    return None


def describe_setup(pod: ObservedPod) -> str:
    """Return a line such as ``Istio sidecar, REDIRECT, proxy envoy (uid 1337)``, or "" for a pod without a mesh."""
    mesh = detect_mesh(pod)
    interceptions = [interception for family in pod.families for interception in pod.interceptions(family)]
    modes = dict.fromkeys("TPROXY" if interception.is_tproxy else "REDIRECT" for interception in interceptions)
    proxy = next((f"proxy {process.name} (uid {process.uid})" for process in pod.proxies), "")
    if mesh is None and not interceptions and not proxy:
        return ""
    if not proxy and any(socket.port == interception.port for socket in pod.sockets for interception in interceptions):
        # A socket is listening, but no proxy process was found in the pod, as with Istio's ambient mode.
        proxy = "proxy outside of the pod"
    parts = (
        mesh.name if mesh else "no known mesh",
        " and ".join(modes) or "no redirection",
        proxy or "no proxy running",
    )
    return ", ".join(parts)
