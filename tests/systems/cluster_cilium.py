"""Cilium as the cluster's network. Its agent is a process of each node, and there is no operator."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import Any

import yaml
from cluster_build import FILES, SHARE
from cluster_control import NODES, POD_CIDRS, wait_until
from cluster_providers import Provider, read_manifests, share

CILIUM = Path(os.environ.get("MESHNET_CILIUM", "")).absolute()
CILIUM_PACKAGES = ("clang", "bpftool")
"""The agent compiles its programs on the node."""

VALUES = {
    "ipv6.enabled": True,
    # These need the operator, Envoy or further programs.
    "ipam.mode": "kubernetes",
    "hubble.enabled": False,
    "envoy.enabled": False,
    "l7Proxy": False,
    "healthChecking": False,
    "endpointHealthChecking.enabled": False,
}


class Cilium(Provider):
    """Cilium with its chart's defaults, which include cni.exclusive, beside kube-proxy."""

    file = "05-cilium.conflist"
    rewrites_file = False
    programs = (CILIUM / "cilium-agent", CILIUM / "cilium-cni")
    supplied = (*programs, CILIUM / "bpf", CILIUM / "crds", CILIUM / "chart")
    values: dict[str, Any] = {}

    def install(self) -> None:
        share("cilium", *self.programs)
        shutil.copytree(CILIUM / "bpf", SHARE / "cilium/bpf", dirs_exist_ok=True)
        self.apply(*(crd for path in sorted((CILIUM / "crds").rglob("*.yaml")) for crd in read_manifests(path)))
        self.cluster.kubectl("wait", "--for=condition=Established", "crd", "--all")
        for node, cidrs in POD_CIDRS.items():
            self.cluster.api("PATCH", f"/api/v1/nodes/{node}", {"spec": {"podCIDR": cidrs[0], "podCIDRs": cidrs}})
            shutil.copy(FILES / "cilium_node.sh", self.cluster.file(node, "/etc/provider"))
        self.configure({})

    def configure(self, values: dict[str, Any]) -> None:
        """Restart the agents with these Helm values, besides the usual ones."""
        values = VALUES | self.values | values
        options = [f"--set={name}={str(value).lower()}" for name, value in values.items()]
        command = ("helm", "template", str(CILIUM / "chart"), "--show-only=templates/cilium-configmap.yaml", *options)
        settings = yaml.safe_load(self.cluster.client(*command, "--namespace=kube-system").stdout)
        self.apply(settings)
        for node in NODES:
            folder = self.cluster.file(node, "/etc/cilium")
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir()
            for name, value in settings["data"].items():
                (folder / name).write_text(value or "")
        self.restart()

    def restart(self) -> None:
        earlier = {node: self._agent(node) for node in NODES}
        for node in NODES:
            self.cluster.run_provider(node)
        for node in NODES:
            wait_until(lambda node=node: self._agent(node) != earlier[node], "Cilium hasn't started")
        self.wait()

    def wait(self) -> None:
        health = ("curl", "-so/dev/null", "-m5", "-w%{http_code}", "127.0.0.1:9879/healthz")
        for node in NODES:
            wait_until(lambda node=node: self.cluster.on(node, *health, check=False) == "200", "Cilium isn't ready")
            wait_until(self.cluster.file(node, f"/etc/cni/net.d/{self.file}").exists, "Cilium has written no network")

    def _agent(self, node: str) -> str:
        return self.cluster.on(node, "cat", "/run/cilium-agent.pid", check=False)


class CiliumAlone(Cilium):
    """Cilium instead of kube-proxy, with the two settings that the guide asks for. One node has an older runtime."""

    values = {"kubeProxyReplacement": True, "socketLB.hostNamespaceOnly": True, "cni.exclusive": False}
