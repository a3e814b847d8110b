"""Other programs that change a node's networks: the real istio-cni, without istiod, and the real Multus."""

from __future__ import annotations

import re

from cluster_build import build_envoy_image, build_if_changed
from cluster_control import NODES, Cluster, wait_until
from istio_images import CHARTS, CNI_IMAGE, ISTIO_IMAGES, MULTUS_IMAGE, MULTUS_MANIFEST, build_multus_image
from istio_mesh import Mesh

ISTIO_CNI_FILES = (CHARTS, *ISTIO_IMAGES[CNI_IMAGE][1])
MULTUS_CONFIG = "/etc/cni/net.d/00-multus.conf"
MULTUS_DAEMONS = "/api/v1/namespaces/kube-system/pods?labelSelector=app=multus"


class IstioCni:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster

    def install(self) -> None:
        build_envoy_image()
        build_if_changed(CNI_IMAGE, *ISTIO_IMAGES[CNI_IMAGE])
        self.cluster.load(CNI_IMAGE)
        Mesh(self.cluster).install_cni()

    def uninstall(self) -> None:
        Mesh(self.cluster).uninstall_cni()


class Multus:
    """Multus with a daemon, whose manifest limits it to 50 MiB unless ``memory`` says otherwise."""

    def __init__(self, cluster: Cluster, memory: str = "50Mi") -> None:
        self.cluster = cluster
        manifest = re.sub(r"image: \S+", f"image: {MULTUS_IMAGE}", MULTUS_MANIFEST.read_text())
        manifest = manifest.replace('"cniVersion": "0.3.1"', '"cniVersion": "1.0.0"')  # that of the nodes' network
        self.manifest = manifest.replace("50Mi", memory)

    def install(self) -> None:
        build_multus_image()
        self.cluster.load(MULTUS_IMAGE)
        self.cluster.kubectl("apply", "-f", "-", stdin=self.manifest)
        configs = [self.cluster.file(node, MULTUS_CONFIG) for node in NODES]
        wait_until(lambda: all(path.exists() for path in configs), "Multus hasn't started", 120)

    def uninstall(self) -> None:
        self.cluster.kubectl("delete", "--ignore-not-found", "-f", "-", stdin=self.manifest)
        wait_until(lambda: not self.cluster.api("GET", MULTUS_DAEMONS)["items"], "Multus is still there")
        for node in NODES:
            self.cluster.on(node, "rm", "-f", MULTUS_CONFIG)
