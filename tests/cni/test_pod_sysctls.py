"""ADD writes the rules for the sysctls that the runtime sets afterwards."""

import pytest

from tests.cni.api import injected_pod
from tests.cni.conftest import netns_path
from tests.cni.runner import call
from tests.netns.rigging.commands import meshnet
from tests.netns.rigging.shell import run
from tests.netns.rigging.snapshot import snapshot

SYSCTL = "net.ipv4.conf.all.src_valid_mark"
OWN_SPEC = {"meshnet/spec": "{}"}


def add(config, pod):
    arguments = "IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web;K8S_POD_UID=uid-web"
    call("ADD", "meshnet-cni", config, "one", netns_path(pod), arguments=arguments)


@pytest.mark.parametrize("source", ["manifest", "hand-written spec", "injected"])
def test_the_manifests_sysctls_count(api_config, api, scratch, source):
    for value in ("0", "1"):  # the second pod must not reuse the first one's plan
        manifest = injected_pod()
        manifest["metadata"]["annotations"] = dict(OWN_SPEC)
        manifest["spec"]["securityContext"] = {"sysctls": [{"name": SYSCTL.replace(".", "/"), "value": value}]}
        api.put(manifest)
        annotations = dict(OWN_SPEC)
        if source == "injected":
            annotations["meshnet/injected"] = f'{{"sysctls": ["{SYSCTL}"]}}' if value == "1" else "{}"
        extra = {} if source == "manifest" else {"runtimeConfig": {"io.kubernetes.cri.pod-annotations": annotations}}
        pod = scratch()
        add(api_config(**extra), pod)
        assert ("capture-unmarked" in str(snapshot(pod))) == (value == "1")
    assert bool(api.requests) == (source != "injected")


def test_status_reports_a_sysctl_that_the_plugin_could_not_know(config, pod):
    add(config(), pod)
    run(pod, "sysctl", "-qw", f"{SYSCTL}=1")
    result = meshnet("status", "--strict", "--netns", pod.ref.text)
    assert result.code == 1 and "src_valid_mark" in result.out
