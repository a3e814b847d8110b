"""Pods with Istio's annotations or with their own spec, in real namespaces."""

import json

import pytest

from meshnet.cni.plugin.spec_annotation import SPEC_ANNOTATION
from meshnet.core.model.value import replace
from meshnet.core.reconciler.session import Session
from meshnet.core.spec.dialects.istio_annotations import spec_from_pod
from meshnet.kube.inject.containers import DEFAULT_SPEC, build_additions
from tests.cni.api import injected_pod
from tests.cni.conftest import netns_path
from tests.cni.istio_validation import connected_pod as connected_pod
from tests.cni.istio_validation import validate
from tests.cni.repairing import api as api
from tests.cni.repairing import pods as pods
from tests.cni.runner import PluginError, call
from tests.netns.rigging.commands import as_user, meshnet_init
from tests.netns.rigging.shell import run
from tests.systems import cluster_istio_pods

ARGUMENTS = "K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web;K8S_POD_UID=uid-web"
CAPABILITY = "io.kubernetes.cri.pod-annotations"


def plugin(verb, settings, pod):
    return call(verb, "meshnet-cni", settings, "one", netns_path(pod), arguments=ARGUMENTS)


@pytest.mark.slow
@pytest.mark.parametrize("profile", ["istio", "meshnet"])
@pytest.mark.parametrize("mode", ["REDIRECT", "TPROXY"])
def test_an_injected_pod_validates_and_keeps_its_ipv6(config, connected_pod, profile, mode):
    annotations = cluster_istio_pods.injected_pod("web", mode)["metadata"]["annotations"]
    settings = config(
        interception={"profile": profile}, runtimeConfig={CAPABILITY: annotations}, backend="iptables-nft"
    )
    plugin("ADD", settings, connected_pod)
    plugin("CHECK", settings, connected_pod)
    assert validate(connected_pod) == 0
    assert "-A" not in run(connected_pod, "ip6tables-nft-save")


def test_multus_passes_no_previous_result(config, pod):
    settings = config("0.4.0")
    del settings["prevResult"]
    assert plugin("ADD", settings, pod) == {"cniVersion": "0.4.0"}
    plugin("CHECK", settings, pod)
    assert "MESHNET_OUT" in run(pod, "nft", "list", "ruleset")


@pytest.mark.slow
def test_add_check_and_repair_use_the_pod_s_own_spec(api, pods, config):
    manifest = injected_pod()
    manifest["metadata"]["annotations"] = {SPEC_ANNOTATION: '{"inbound": {"port": 15999}}'}
    manifest["spec"]["containers"].pop()
    api.put(manifest)
    pod = pods.run("web")
    settings = config(kubernetes={"kubeconfig": f"{pods.directory}/kubeconfig"})
    with pytest.raises(PluginError, match="15999"):
        plugin("CHECK", settings, pod)
    assert pods.repair("apply", 0) == {"web": "repaired"}
    rules = run(pod, "nft", "--stateless", "list", "ruleset")
    api.role = None
    plugin("ADD", settings, pod)
    assert "15999" in rules and run(pod, "nft", "--stateless", "list", "ruleset") == rules


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("annotations", [{}, {SPEC_ANNOTATION: "{}"}], ids=["istio", "own-spec"])
@pytest.mark.parametrize("source", ["api", "runtime"])
def test_a_pod_whose_proxy_loads_the_rules_is_left_alone(api, config, pod, tmp_path, annotations, source):
    additions = build_additions(DEFAULT_SPEC, "meshnet:1")
    manifest = injected_pod(**annotations, **additions.annotations)
    manifest["spec"]["initContainers"] = additions.containers
    api.put(manifest)
    api.role = None
    settings = {
        "api": config(kubernetes={"kubeconfig": api.kubeconfig(tmp_path)}),
        "runtime": config(runtimeConfig={CAPABILITY: manifest["metadata"]["annotations"]}),
    }
    plugin("ADD", settings[source], pod)
    plugin("CHECK", settings[source], pod)
    assert run(pod, "nft", "list", "ruleset") == ""


@pytest.mark.slow
def test_only_a_stuck_pod_needs_the_validation_rule_that_older_versions_lack(api, pods):
    path = pods.directory / "net.d/10-net.conflist"
    network = json.loads(path.read_text())
    network["plugins"][-1]["interception"] = {"profile": "meshnet"}
    path.write_text(json.dumps(network))
    namespaces = {}
    for name in ("running", "stuck"):
        api.put(injected_pod(name))
        spec = spec_from_pod(injected_pod(name), profile="meshnet")
        namespaces[name] = pods.run(name)
        with Session(namespaces[name].ref) as session:
            session.apply(replace(spec, families=(4,), inbound=replace(spec.inbound, validation_port=None)))
    container = {"name": "istio-validation", "lastState": {"terminated": {"exitCode": 126}}}
    api.pods["shop/stuck"]["status"] = {"phase": "Pending", "initContainerStatuses": [container]}
    assert pods.repair("apply", 0) == {"running": "captured", "stuck": "repaired"}
    assert validate(namespaces["stuck"]) == 0


@pytest.mark.slow
@pytest.mark.parametrize("profile", ["istio", "meshnet"])
@pytest.mark.parametrize("mode", ["REDIRECT", "TPROXY"])
def test_meshnet_init_runs_both_of_istio_s_containers(connected_pod, profile, mode):
    def run_container(*prefix, cni, **environment):
        container = cluster_istio_pods.injected_pod("web", mode, cni=cni)["spec"]["initContainers"][0]
        with connected_pod.entered():
            return meshnet_init(*container["args"], "--probe-timeout=400ms", env=environment, prefix=prefix)

    as_proxy = as_user(1337)
    assert run_container(*as_proxy, cni=True).code == 126
    assert f"applied, profile {profile}" in run_container(cni=False, MESHNET_PROFILE=profile).out
    assert "-A" not in run(connected_pod, "ip6tables-nft-save") and " ::6/" not in run(connected_pod, "ip", "addr")
    assert "127.0.0.6:15002 was redirected to port 15006" in run_container(*as_proxy, cni=True).out
