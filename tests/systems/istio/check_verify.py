"""The probes of `kubectl meshnet doctor --verify` must agree with real requests, whoever wrote the rules."""

import pytest
from cluster_build import MESHNET, build_meshnet_image
from istio_workloads import TPROXY, recipe

WITH_SCAPY = f"{MESHNET}-scapy"


@pytest.fixture(scope="module", autouse=True)
def _image(cluster):
    build_meshnet_image(WITH_SCAPY, "--build-arg=WITH_SCAPY=1")
    cluster.load(WITH_SCAPY)


def test_probes_agree_with_requests(mesh, plain, apps):
    mesh.configure()
    apps.start("redirect")
    apps.start("tproxy", TPROXY)
    apps.start("meshnet", recipe("meshnet-init", "name: istio-init"))
    apps.start("broken", TPROXY)
    plain.expect("127.0.0.6", "tcp", apps.service("redirect"))
    for name in ("tproxy", "meshnet", "broken"):
        plain.expect("client", "tcp", apps.service(name))
    apps.in_network("broken", "ip rule del lookup 133")
    plain.expect("timeout", "tcp", apps.service("broken"))

    findings = apps.plugin("doctor", "--verify", image=WITH_SCAPY)["findings"]
    verdicts = {
        pod.partition("/")[2]: finding["kind"]
        for finding in findings
        if finding["kind"] in ("verified", "verify-failed")
        for pod in finding["pods"]
    }
    assert verdicts == {"redirect": "verified", "tproxy": "verified", "meshnet": "verified", "broken": "verify-failed"}
