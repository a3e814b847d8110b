"""The plugin reads the same MESHNET_ variables as the init container."""

import pytest

from meshnet.cni.plugin.config import Config
from meshnet.cni.plugin.essentials import essentials
from meshnet.cni.plugin.podinfo import manifest_from_annotations
from meshnet.cni.plugin.selection import decide_for_running_pod, decide_from_manifest
from meshnet.cni.protocol import BAD_POD_SETTINGS
from meshnet.core.model.errors import CniError
from meshnet.core.model.facts import Facts
from meshnet.core.spec.document import to_document
from meshnet.init.flags import build_spec, parse_settings
from tests.cni.api import injected_pod

VARIABLES = [
    {"MESHNET_PROFILE": "meshnet"},
    {"MESHNET_ORIGINAL_SOURCE": "true"},
    {"MESHNET_PROFILE": "meshnet", "MESHNET_CONNECT_TO": "loopback"},
    {"MESHNET_PROFILE": "meshnet", "MESHNET_EXCLUDE_SOURCES": "node,10.0.0.0/8"},
    {"MESHNET_PROFILE": "", "MESHNET_ORIGINAL_SOURCE": "maybe"},
]


def pod_with(**variables):
    annotations = {
        "traffic.sidecar.istio.io/includeInboundPorts": "80",
        "sidecar.istio.io/interceptionMode": "REDIRECT",
    }
    pod = injected_pod(**annotations)
    pod["spec"]["containers"][1]["env"] = [{"name": name, "value": text} for name, text in variables.items()]
    return pod


def decide(pod, **defaults):
    return decide_from_manifest(Config({}, "1.0.0", "net", defaults), essentials(pod), "shop/web", "test")


@pytest.mark.parametrize("variables", VARIABLES)
def test_plugin_agrees_with_the_init_container(variables):
    expected = build_spec(parse_settings(["-b", "80", "-d", "15020,15021,15090"], variables), Facts())
    pod = pod_with(**variables)
    spec = decide(pod).spec
    assert (spec.profile, spec.inbound) == (expected.profile, expected.inbound)
    pod["spec"]["initContainers"] = [{"name": "istio-validation", "env": pod["spec"]["containers"][1].pop("env")}]
    assert decide(pod).spec == spec


@pytest.mark.parametrize(
    "variables",
    [
        {"MESHNET_PROFILE": "other\nline"},
        {"MESHNET_CONNECT_TO": "$(PLACE)"},
        {"MESHNET_PROFILE": "istio", "MESHNET_ORIGINAL_SOURCE": "true"},
        {"MESHNET_PROFILE": "meshnet", "MESHNET_EXCLUDE_SOURCES": "example.com"},
        {"MESHNET_PROFILE": "meshnet", "MESHNET_EXCLUDE_SOURCES": "10.0.0.1," * 20_001},
    ],
)
def test_invalid_variable_keeps_the_pod_from_starting(variables):
    with pytest.raises(CniError, match=list(variables)[-1]) as raised:
        decide(pod_with(**variables))
    assert raised.value.code == BAD_POD_SETTINGS
    assert raised.value.message.isprintable()


def test_variables_override_the_defaults_and_exclusions_add_up():
    decision = decide(pod_with(MESHNET_ORIGINAL_SOURCE="true"), profile="istio", inbound={"mode": "tproxy"})
    assert (decision.spec.profile, decision.spec.inbound.original_source) == ("meshnet", True)
    assert "the default profile" in decision.overrides[0]
    pod = pod_with(MESHNET_EXCLUDE_SOURCES="10.0.0.0/8")
    spec = decide(pod, profile="meshnet", inbound={"excludeSources": ["node"]}).spec
    assert list(map(str, spec.inbound.exclude_sources)) == ["10.0.0.0/8", "node"]


def test_pod_cannot_drop_a_restriction_by_choosing_the_istio_profile():
    with pytest.raises(CniError, match="conflict"):
        decide(pod_with(MESHNET_PROFILE="istio"), profile="meshnet", outbound={"otherwise": "reject"})


@pytest.mark.parametrize(
    ("text", "is_set"),
    [
        ('{"proxyMetadata": {"MESHNET_ORIGINAL_SOURCE": "true"}}', True),
        ("proxyMetadata:\n  MESHNET_ORIGINAL_SOURCE: 'true'", True),
        ("proxyMetadata: MESHNET_ORIGINAL_SOURCE", False),
        ("[MESHNET_ORIGINAL_SOURCE", False),
    ],
)
def test_without_the_api_the_proxy_config_annotation_counts(text, is_set):
    annotations = injected_pod()["metadata"]["annotations"] | {"proxy.istio.io/config": text}
    assert decide(manifest_from_annotations(annotations, None)).spec.inbound.original_source == is_set


@pytest.mark.parametrize("variables", VARIABLES)
def test_repair_ignores_the_variables_only_if_add_ignored_them(variables):
    pod = pod_with(**variables)
    for applied in (decide(pod_with()).spec, decide(pod).spec):
        spec = decide_for_running_pod(Config({}, "1.0.0", "net"), pod, "shop/web", to_document(applied)).spec
        assert (spec.profile, spec.inbound) == (applied.profile, applied.inbound)
