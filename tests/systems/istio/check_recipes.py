"""The manual's recipes for Istio. Their YAML comes from the guides, or from the command that a guide names."""

import json

import yaml
from istio.peer import LOCALHOST_PORT, PORTS
from istio_workloads import TPROXY, printed_recipe, recipe, with_variables

FAR_CLIENT = "203.0.113.7"
HEADER = f"PROXY TCP4 {FAR_CLIENT} 192.0.2.1 40000 443\r\n"
MODES = ("redirect", "tproxy")


def test_one_pod(mesh, sidecar, plain, apps):
    mesh.configure()
    apps.start("web", recipe("meshnet-init", "name: istio-init"))
    sidecar.expect("client mtls", "http", apps.service("web"))
    plain.expect("client", "tcp", apps.service("web"))
    assert apps.profile("web") == "meshnet"


def test_the_whole_mesh(mesh, sidecar, apps):
    mesh.configure(recipe("cni", "proxy_init"), {"meshConfig": {"defaultConfig": {"interceptionMode": "TPROXY"}}})
    apps.start("web")
    sidecar.expect("client mtls", "http", apps.service("web"))
    assert apps.profile("web") == "meshnet"
    rows, _ = apps.doctor()
    assert (rows["web"]["state"], rows["web"]["app_sees"]) == ("ok", ["client"])


def test_the_envoy_filter(cluster, writer, sidecar, plain, apps):
    for mode in MODES:
        envoy_filter, patch = printed_recipe(cluster, mode, mode=mode)
        apps.kubectl("apply", "-f", "-", stdin=envoy_filter)
        apps.start(mode, patch)
    apps.start("unpatched")
    for mode in MODES:
        sidecar.expect("client mtls", "http", apps.service(mode))
        plain.expect("client", "tcp", apps.service(mode))
        apps.client(mode).expect("client mtls", "http", apps.service(mode))
        apps.client(mode).expect("127.0.0.6 mtls", "http", apps.service("unpatched"))
    rows, _ = apps.doctor()
    assert {row["state"] for row in rows.values()} == {"ok"}
    assert [rows[name]["app_sees"] for name in (*MODES, "unpatched")] == [["client"], ["client"], ["127.0.0.6"]]


def test_the_proxy_protocol(cluster, writer, sidecar, plain, outsider, apps):
    balancer = {"clientAddress": "proxy-protocol", "trustedPeers": [f"{outsider.address}/32"]}
    for mode in MODES:
        envoy_filter, patch = printed_recipe(cluster, mode, mode=mode, **balancer)
        apps.kubectl("apply", "-f", "-", stdin=envoy_filter)
        apps.start(mode, patch)
    for mode in MODES:
        outsider.expect(FAR_CLIENT, "tcp", apps.address(mode), text=HEADER)
        plain.expect("closed", "tcp", apps.address(mode), text=HEADER)
        sidecar.expect("client mtls", "http", apps.service(mode))


def test_an_application_on_localhost(writer, sidecar, plain, apps):
    resource = json.dumps(recipe("meshnet-init", "kind: Sidecar")).replace(str(PORTS["http"]), str(LOCALHOST_PORT))
    apps.start("web", TPROXY, with_variables(MESHNET_PROFILE="meshnet"), on_localhost=True)
    plain.expect("503", "http", apps.service("web"), LOCALHOST_PORT)
    apps.kubectl("apply", "-f", "-", stdin=resource)
    plain.expect("client", "http", apps.service("web"), LOCALHOST_PORT)
    sidecar.expect("client mtls", "http", apps.service("web"), LOCALHOST_PORT)
    rows, _ = apps.doctor()
    assert (rows["web"]["state"], rows["web"]["app_sees"]) == ("ok", ["client"])


def test_health_probes_bypass_a_strict_proxy(cluster, mesh, plain, plugin, apps, tmp_path):
    settings = tmp_path / "settings.yaml"
    settings.write_text(yaml.safe_dump(recipe("cni", "excludeSources")))
    plugin.install("--interception", str(settings))
    mesh.configure(recipe("cni", "pilot:"), {"sidecarInjectorWebhook": {"rewriteAppHTTPProbe": False}})
    apps.configure("PeerAuthentication", "default", mtls={"mode": "STRICT"})
    apps.start("web")
    plain.expect("closed", "http", apps.address("web"))
    assert cluster.on("node1", "curl", "-fsm9", f"{apps.address('web')}:{PORTS['http']}") == "10.244.1.1"
