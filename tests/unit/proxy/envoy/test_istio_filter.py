from __future__ import annotations

import json

import pytest

from meshnet.core.model.errors import UsageError
from meshnet.core.model.facts import Facts
from meshnet.init.flags import build_spec, parse_settings
from meshnet.proxy.envoy.istio_filter import envoyfilter, pod_patch
from tests.unit.core.spec.helpers import load_spec

NO_ORIGINAL_SOURCE = "inbound: {originalSource: false}"


def security_context(body):
    (container,) = pod_patch(load_spec(body))["spec"]["containers"]
    assert container["name"] == "istio-proxy"
    return container["securityContext"]


def test_filter_uses_the_inbound_mark():
    resource = envoyfilter(load_spec("name: web\nmarks: {inbound: 0x10, outbound: 0x11, mask: 0xff}"))
    assert resource["metadata"]["name"] == "web-original-source"
    (patch,) = resource["spec"]["configPatches"]
    (added,) = patch["patch"]["value"]["listener_filters"]
    assert (added["typed_config"]["mark"], added["typed_config"]["bind_port"]) == (0x10, False)
    assert patch["match"]["listener"]["name"] == "virtualInbound"


@pytest.mark.parametrize(("mode", "annotation"), [("tproxy", "TPROXY"), ("redirect", "REDIRECT")])
def test_interception_mode_matches_the_spec(mode, annotation):
    patch = pod_patch(load_spec(f"inbound: {{mode: {mode}, originalSource: true}}"))
    assert patch["metadata"]["annotations"]["sidecar.istio.io/interceptionMode"] == annotation


def test_proxy_runs_as_root_with_the_first_gid():
    context = security_context("sidecar: {uids: [1337], gids: [7, 8]}")
    assert (context["runAsUser"], context["runAsGroup"], context["capabilities"]) == (0, 7, {"add": ["NET_ADMIN"]})


@pytest.mark.parametrize("body", ["sidecar: {uids: [], gids: [], mark: 1}", "sidecar: {uids: [5, 0], gids: []}"])
def test_no_gid_is_needed_with_a_mark_or_uid_0(body):
    assert "runAsGroup" not in security_context(body)


def test_non_root_uid_alone_is_rejected():
    with pytest.raises(UsageError, match=r"which is not in sidecar\.uids"):
        security_context("sidecar: {uids: [1337], gids: []}")


@pytest.mark.parametrize("body", [NO_ORIGINAL_SOURCE, "inbound: {mode: none}", "inbound: {ports: []}"])
@pytest.mark.parametrize("make", [envoyfilter, pod_patch])
def test_spec_without_original_source_is_rejected(make, body):
    with pytest.raises(UsageError, match="does not preserve client addresses"):
        make(load_spec(body))


@pytest.mark.parametrize("mode", ["redirect", "tproxy"])
@pytest.mark.parametrize("settings", ["", "marks: {inbound: 16}\nsidecar: {gids: [7]}"])
def test_patch_makes_the_init_container_write_rules_that_fit_the_filter(mode, settings):
    spec = load_spec(f"inbound: {{mode: {mode}, originalSource: true}}\n{settings}")
    patch = pod_patch(spec)
    variables = json.loads(patch["metadata"]["annotations"]["proxy.istio.io/config"])["proxyMetadata"]
    arguments = ["istio-iptables", "-u", "1337", "-m", mode.upper(), "-b", "*"]
    applied = build_spec(parse_settings(arguments, variables), Facts())
    assert (applied.profile, applied.inbound.original_source) == ("meshnet", True)
    assert (applied.marks.inbound, applied.sidecar.gids) == (spec.marks.inbound, spec.sidecar.gids)
    assert patch["spec"]["containers"][0]["image"] == "auto"


def test_redirect_patch_does_not_make_the_validation_container_root():
    patch = pod_patch(load_spec("inbound: {mode: redirect, originalSource: true}"))
    assert "runAsUser" not in patch["spec"]["containers"][0]["securityContext"]
    assert patch["metadata"]["annotations"]["sidecar.istio.io/capNetBindService"] == "true"


def test_filter_spares_pods_without_a_return_path():
    redirect = load_spec("name: web\ninbound: {mode: redirect, originalSource: true}")
    labels = envoyfilter(redirect)["spec"]["workloadSelector"]["labels"]
    assert labels == pod_patch(redirect)["metadata"]["labels"] == {"meshnet/original-source": "web"}
    (patch,) = envoyfilter(load_spec("inbound: {mode: tproxy}"))["spec"]["configPatches"]
    assert patch["match"]["proxy"] == {"metadata": {"INTERCEPTION_MODE": "TPROXY"}}
