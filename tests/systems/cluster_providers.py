"""The programs that give the cluster's pods their network. Each has a DaemonSet that writes the network's file."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path
from typing import Any

import yaml
from cluster_build import FILES, MESHNET, PAUSE, SHARE, build_if_changed
from cluster_control import NODES, POD_CIDRS, TIMEOUT_SECONDS, Cluster, wait_until

Manifest = dict[str, Any]

CALICO = Path(os.environ.get("MESHNET_CALICO", "")).absolute()
FLANNEL = Path(os.environ.get("MESHNET_FLANNEL", "")).absolute()
COPY = "import os, shutil, sys; *_, old, new = sys.argv; os.replace(shutil.copy(old, new + '.new'), new)"


class Provider:
    """The bridge plugin, whose file each node has from the start. Its DaemonSet only imitates a provider's."""

    file = "10-net.conflist"
    namespace = "kube-system"
    daemon_set = "provider"
    rewrites_file = True

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster

    def install(self) -> None:
        """Give the nodes their network, and wait until it works."""
        for node in NODES:
            self.cluster.on(node, "cp", f"/etc/cni/net.d/{self.file}", "/etc/cni/provider.json")
        # As Calico's installer does, it writes the file in place.
        program = f"open('/cni/net.d/{self.file}', 'w').write(open('/cni/provider.json').read())"
        installer = {"name": "install-cni", "image": MESHNET, "command": ["python3", "-ISc", program]}
        installer["volumeMounts"] = [{"name": "cni", "mountPath": "/cni"}]
        volumes = [{"name": "cni", "hostPath": {"path": "/etc/cni"}}]
        self.apply(self.installer_daemon_set(installer, volumes))
        self.wait()

    def restart(self) -> None:
        """Restart the provider on both nodes, and wait until it has written its file again."""
        self.cluster.kubectl("-n", self.namespace, "rollout", "restart", f"daemonset/{self.daemon_set}")
        self.wait()

    def wait(self) -> None:
        timeout = f"--timeout={TIMEOUT_SECONDS}s"
        self.cluster.kubectl("-n", self.namespace, "rollout", "status", f"daemonset/{self.daemon_set}", timeout)

    def apply(self, *manifests: Manifest) -> None:
        self.cluster.kubectl("apply", "--server-side", "-f", "-", stdin="\n".join(map(json.dumps, manifests)))

    def installer_daemon_set(self, installer: Manifest, volumes: list[Manifest], **settings: str) -> Manifest:
        labels = {"app": self.daemon_set}
        pod = {
            "hostNetwork": True,
            "tolerations": [{"operator": "Exists"}],
            "initContainers": [installer],
            "containers": [{"name": "pause", "image": PAUSE}],
            "volumes": volumes,
            **settings,
        }
        spec = {
            "selector": {"matchLabels": labels},
            "updateStrategy": {"rollingUpdate": {"maxUnavailable": len(NODES)}},
            "template": {"metadata": {"labels": labels}, "spec": pod},
        }
        metadata = {"name": self.daemon_set, "namespace": self.namespace}
        return {"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": metadata, "spec": spec}


class Flannel(Provider):
    """Flannel from its own manifest, with VXLAN in both families."""

    file = "10-flannel.conflist"
    namespace = "kube-flannel"
    daemon_set = "kube-flannel-ds"
    image = "localhost/flannel:1"
    programs = tuple(FLANNEL / name for name in ("flannel", "flanneld", "install-conf"))
    manifest = FLANNEL / "kube-flannel.yml"

    def install(self) -> None:
        recipe = f"FROM {MESHNET}\nCOPY flannel /\nCOPY flanneld install-conf /opt/bin/"
        build_if_changed(self.image, recipe, list(self.programs))
        self.cluster.load(self.image)
        for node, cidrs in POD_CIDRS.items():
            self.cluster.api("PATCH", f"/api/v1/nodes/{node}", {"spec": {"podCIDR": cidrs[0], "podCIDRs": cidrs}})
        manifests = read_manifests(self.manifest)
        settings = of_kind(manifests, "ConfigMap")["data"]
        ipv6 = {"EnableIPv6": True, "IPv6Network": "fd44::/48"}
        settings["net-conf.json"] = json.dumps(json.loads(settings["net-conf.json"]) | ipv6)
        daemon_set = of_kind(manifests, "DaemonSet")["spec"]
        daemon_set["updateStrategy"] = {"rollingUpdate": {"maxUnavailable": len(NODES)}}
        pod = daemon_set["template"]["spec"]
        for container in (*pod["initContainers"], *pod["containers"]):
            container["image"] = self.image
            if container["command"] == ["cp"]:  # the image has none
                container["command"] = ["python3", "-ISc", COPY]
        self.apply(*manifests)
        self.wait()


class Calico(Provider):
    """Calico with plain routes. Felix is a process of each node, and only the installer runs in a pod."""

    file = "10-calico.conflist"
    daemon_set = "calico-node"
    image = "localhost/calico-cni:1"
    programs = tuple(CALICO / name for name in ("calico", "install", "calico-node", "calico-felix"))
    manifest = CALICO / "calico-vxlan.yaml"

    def install(self) -> None:
        recipe = "FROM scratch\nCOPY calico install /opt/cni/bin/\nCOPY calico /opt/cni/bin/calico-ipam"
        build_if_changed(self.image, recipe, [CALICO / "calico", CALICO / "install"])
        self.cluster.load(self.image)
        share("calico", CALICO / "calico-node", CALICO / "calico-felix")
        manifests = read_manifests(self.manifest)
        settings = of_kind(manifests, "ConfigMap")["data"]
        both_families = '"calico-ipam", "assign_ipv4": "true", "assign_ipv6": "true"'
        settings["cni_network_config"] = settings["cni_network_config"].replace('"calico-ipam"', both_families)
        self.apply(*(manifest for manifest in manifests if manifest["kind"] not in ("DaemonSet", "Deployment")))
        self.cluster.kubectl("wait", "--for=condition=Established", "crd", "--all")
        self.apply(*(self._pool(node, cidr) for node, cidrs in POD_CIDRS.items() for cidr in cidrs))
        for node in NODES:
            shutil.copy(FILES / "calico_node.sh", self.cluster.file(node, "/etc/provider"))
            self.cluster.run_provider(node)
        self.apply(self._installer(of_kind(manifests, "DaemonSet")["spec"]["template"]["spec"]))
        self.wait()

    def restart(self) -> None:
        for node in NODES:
            self.cluster.run_provider(node)
        super().restart()

    def wait(self) -> None:
        super().wait()
        readiness = ("curl", "-so/dev/null", "-m5", "-w%{http_code}", "127.0.0.1:9099/readiness")
        for node in NODES:
            wait_until(lambda node=node: self.cluster.on(node, *readiness, check=False) == "200", "Felix isn't ready")

    def _pool(self, node: str, cidr: str) -> Manifest:
        spec = {
            "cidr": cidr,
            "blockSize": 122 if ":" in cidr else 26,
            "ipipMode": "Never",
            "vxlanMode": "CrossSubnet",
            "natOutgoing": False,
            "nodeSelector": f"kubernetes.io/hostname == '{node}'",
        }
        metadata = {"name": f"{node}-ipv{6 if ':' in cidr else 4}"}
        return {"apiVersion": "crd.projectcalico.org/v1", "kind": "IPPool", "metadata": metadata, "spec": spec}

    def _installer(self, pod: Manifest) -> Manifest:
        (installer,) = [container for container in pod["initContainers"] if container["name"] == "install-cni"]
        installer |= {"image": self.image, "securityContext": {}}
        mounted = {mount["name"] for mount in installer["volumeMounts"]}
        volumes = [volume for volume in pod["volumes"] if volume["name"] in mounted]
        return self.installer_daemon_set(installer, volumes, serviceAccountName=pod["serviceAccountName"])


def read_manifests(path: Path) -> list[Manifest]:
    return [manifest for manifest in yaml.load_all(path.read_text(), yaml.CSafeLoader) if manifest]


def of_kind(manifests: list[Manifest], kind: str) -> Manifest:
    (found,) = [manifest for manifest in manifests if manifest["kind"] == kind]
    return found


def share(folder: str, *programs: Path) -> None:
    """Make programs available to the nodes, in /share/FOLDER."""
    (SHARE / folder).mkdir(parents=True, exist_ok=True)
    for program in programs:
        shutil.copy(program, SHARE / folder)
