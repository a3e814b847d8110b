import pytest

from meshnet.api.pod_spec import pod_spec
from meshnet.cni.install.manifests import init_container
from meshnet.core.model.errors import SpecError
from tests.cni.api import injected_pod

FLAGS = ["-m", "TPROXY", "-b", "81"]
PROFILE = [{"name": "MESHNET_PROFILE", "value": "meshnet"}]
ISTIO_INIT = {"name": "istio-init", "args": ["istio-iptables", *FLAGS], "env": PROFILE}


def pod_with(container, **annotations):
    pod = injected_pod(**annotations)
    pod["spec"]["initContainers"] = [container]
    return pod


def summary(spec):
    return spec.profile, spec.inbound.mode, ",".join(map(str, spec.inbound.ports))


@pytest.mark.parametrize(
    "pod",
    [
        injected_pod(**{"meshnet/spec": '{"inbound": {"ports": [81]}}'}),
        pod_with(
            {"name": "meshnet-init", "command": ["sh", "-c", "meshnet apply $1"]},
            **{"meshnet/init-spec": '{"apiVersion": "meshnet/v1", "kind": "Interception", "inbound": {"ports": [81]}}'},
        ),
        pod_with(ISTIO_INIT),
        pod_with(ISTIO_INIT, **{"meshnet/spec": "{}"}),
        pod_with({"name": "rules", "command": ["/bin/meshnet-init"], "args": FLAGS, "env": PROFILE}),
        pod_with(
            {"name": "istio-init", "args": [*FLAGS, "--profile=$(P)"], "env": [{"name": "P", "value": "meshnet"}]}
        ),
        init_container("image", [*FLAGS, "--profile", "meshnet"]),
        {"spec": {"initContainers": [ISTIO_INIT | {"name": "istio-validation"}]}},
    ],
)
def test_every_way_to_set_up_a_pod(pod):
    assert summary(pod_spec(pod, "pod.yaml")) == ("meshnet", "tproxy", "81")


def test_injected_pod_with_a_validation_container_gets_the_spec_of_the_plugin():
    pod = pod_with(ISTIO_INIT | {"name": "istio-validation"})
    assert summary(pod_spec(pod, "pod.yaml")) == ("meshnet", "redirect", "*")


@pytest.mark.parametrize(
    ("fields", "warning"),
    [
        ({"image": "docker.io/istio/proxyv2:1.29.6"}, "Istio's own image ignores MESHNET_PROFILE"),
        ({"env": [{"name": "MESHNET_PROFILE", "valueFrom": {}}]}, "the valueFrom of MESHNET_PROFILE is ignored"),
    ],
)
def test_ignored_variables_get_a_warning(fields, warning):
    warnings = []
    assert pod_spec(pod_with(ISTIO_INIT | fields), "pod.yaml", warn=warnings.append).profile == "istio"
    assert warnings[0].startswith(f"pod.yaml: container istio-init: {warning}")


def test_profile_argument_overrides_the_pod():
    assert pod_spec(pod_with(ISTIO_INIT), "pod.yaml", "istio").profile == "istio"


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"args": ["sh", "-c", "./rules"]}, "cannot tell which rules"),
        ({"args": ["istio-iptables", "-p", "x"]}, "pod.yaml: container istio-init: --envoy-port"),
        ({"args": "istio-iptables"}, "expected a list"),
    ],
)
def test_unreadable_container_is_an_error(fields, message):
    with pytest.raises(SpecError, match=message):
        pod_spec(pod_with(ISTIO_INIT | fields), "pod.yaml")
