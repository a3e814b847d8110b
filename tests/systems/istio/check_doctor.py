"""What doctor and explain say about a pod must agree with real requests, before and after the fix that they advise."""

import pytest
from istio.peer import PORTS
from istio_workloads import annotated, printed_recipe, recipe, with_variables


@pytest.fixture(autouse=True)
def _meshnet_profile(mesh, neighbours):
    mesh.configure(recipe("cni", "proxy_init"))


def disable_mutual_tls(apps, name, port):
    selector = {"matchLabels": {"app": name}}
    apps.configure("PeerAuthentication", name, selector=selector, portLevelMtls={port: {"mode": "DISABLE"}})


def test_an_envoy_filter_without_a_return_path(cluster, apps, plain):
    envoy_filter, patch = printed_recipe(cluster, "web", mode="redirect")
    apps.kubectl("apply", "-f", "-", stdin=envoy_filter)
    apps.start("web", patch, with_variables(MESHNET_PROFILE="meshnet"))
    plain.expect("timeout", "http", apps.service("web"))
    apps.client("web").ask_all({"": ("http", apps.service("web"), PORTS["http"])})
    rows, findings = apps.doctor()
    assert "127.0.0.6" not in rows["web"]["app_sees"]
    errors = [finding for finding in findings if finding["severity"] == "error"]
    assert [(error["kind"], error["family"]) for error in errors] == [("lost-reply", 4), ("lost-reply", 6)]
    assert all("MESHNET_ORIGINAL_SOURCE" in error["fix"] for error in errors)


def test_an_excluded_port(apps, sidecar, plain):
    port = PORTS["http-other"]
    apps.start("web", annotated("traffic.sidecar.istio.io/excludeInboundPorts", str(port)))
    sidecar.expect("127.0.0.6 mtls", "http", apps.service("web"))
    sidecar.expect("503", "http-other", apps.service("web"))
    plain.expect("client", "http-other", apps.service("web"))
    assert "excluded-port" in apps.doctor()[0]["web"]["findings"]
    assert apps.explain("web", sidecar, port)["result"] == "fails"
    assert apps.explain("web", plain, port)["result"] == "works"

    policy = {"portLevelSettings": [{"port": {"number": port}, "tls": {"mode": "DISABLE"}}]}
    apps.configure("DestinationRule", "web", host="web", trafficPolicy=policy)
    sidecar.expect("client", "http-other", apps.service("web"))
    assert apps.doctor()[0]["web"]["state"] == "ok"
    assert apps.explain("web", sidecar, port)["result"] == "works"


def test_an_excluded_port_that_a_peer_authentication_keeps_plain(apps, sidecar):
    port = PORTS["http-other"]
    disable_mutual_tls(apps, "web", port)
    apps.start("web", annotated("traffic.sidecar.istio.io/excludeInboundPorts", str(port)))
    sidecar.expect("127.0.0.6 mtls", "http", apps.service("web"))
    sidecar.expect("client", "http-other", apps.service("web"))
    assert apps.doctor()[0]["web"]["state"] == "ok"


def test_a_strict_port(apps, sidecar, plain):
    apps.configure("PeerAuthentication", "default", mtls={"mode": "STRICT"})
    apps.start("web")
    sidecar.expect("127.0.0.6 mtls", "http", apps.service("web"))
    plain.expect("closed", "http", apps.service("web"))
    refused = apps.explain("web", plain, PORTS["http"])
    assert refused["result"] == "fails"
    assert "requires mutual TLS" in refused["hops"][-1]["action"]
    accepted = apps.explain("web", sidecar, PORTS["http"])
    assert (accepted["result"], accepted["app_sees"]) == ("works", "127.0.0.6")
    assert any("sidecar.istio.io/interceptionMode" in hop["fix"] for hop in accepted["hops"])


def test_a_server_that_speaks_first(apps, sidecar, plain):
    port = PORTS["tcp-greeting"]
    apps.start("web", ports=("http", "tcp-greeting"))
    sidecar.expect("127.0.0.6", "tcp-greeting", apps.service("web"))
    plain.expect("timeout", "tcp-greeting", apps.service("web"))
    assert "must send first" in apps.explain("web", plain, port)["condition"]

    disable_mutual_tls(apps, "web", port)
    plain.expect("127.0.0.6", "tcp-greeting", apps.service("web"))
    assert apps.explain("web", plain, port)["condition"] == ""
