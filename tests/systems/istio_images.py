"""Puts the caller's Istio and Multus programs into images. The proxy is upstream Envoy, not Istio's own build."""

import os
from pathlib import Path

from cluster_build import ENVOY, build_envoy_image, build_if_changed

ISTIO = Path(os.environ.get("MESHNET_ISTIO", "")).absolute()
CHARTS = ISTIO / "charts"
HUB = "localhost/istio"
CNI_IMAGE = f"{HUB}/install-cni:1"

# Without CLOUD_PLATFORM, the agent would look for the metadata servers of three clouds.
PROXY_RECIPE = f"""FROM {ENVOY}
COPY pilot-agent /usr/local/bin/
COPY envoy_bootstrap.json /var/lib/istio/envoy/envoy_bootstrap_tmpl.json
RUN ["python3", "-c", "import os; os.symlink('/usr/bin/envoy', '/usr/local/bin/envoy')"]
ENV CLOUD_PLATFORM=none PATH=/usr/local/bin:/usr/sbin:/usr/bin
ENTRYPOINT ["pilot-agent"]"""
PILOT_RECIPE = """FROM scratch
COPY pilot-discovery /
ENV CLOUD_PLATFORM=none
USER 1337:1337
ENTRYPOINT ["/pilot-discovery"]"""
CNI_RECIPE = f"""FROM {ENVOY}
COPY istio-cni /opt/cni/bin/
COPY install-cni /usr/bin/"""
ISTIO_IMAGES = {
    f"{HUB}/proxyv2:1": (PROXY_RECIPE, [ISTIO / "bin/pilot-agent", ISTIO / "envoy_bootstrap.json"]),
    f"{HUB}/pilot:1": (PILOT_RECIPE, [ISTIO / "bin/pilot-discovery"]),
    CNI_IMAGE: (CNI_RECIPE, [ISTIO / "bin/istio-cni", ISTIO / "bin/install-cni"]),
}
ISTIO_FILES = [CHARTS, *(path for _, paths in ISTIO_IMAGES.values() for path in paths)]

MULTUS = Path(os.environ.get("MESHNET_MULTUS", "")).absolute().parent
MULTUS_IMAGE = "localhost/multus:1"
MULTUS_MANIFEST = MULTUS / "deployments/multus-daemonset-thick.yml"
MULTUS_PROGRAMS = [MULTUS / name for name in ("multus-daemon", "multus-shim", "install_multus", "passthru")]
MULTUS_FILES = [MULTUS_MANIFEST, *MULTUS_PROGRAMS]


def build_istio_images():
    build_envoy_image()
    for name, (recipe, paths) in ISTIO_IMAGES.items():
        build_if_changed(name, recipe, paths)


def build_multus_image():
    build_envoy_image()
    build_if_changed(MULTUS_IMAGE, f"FROM {ENVOY}\nCOPY . /usr/src/multus-cni/bin/", MULTUS_PROGRAMS)
