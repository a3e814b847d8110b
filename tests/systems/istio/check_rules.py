"""The same requests under Istio's own rules and under both profiles, from the init container and from the plugin."""

import pytest
from istio.peer import PORTS
from istio_workloads import TPROXY, Apps, annotated, assert_soon, recipe, with_variables

MODES = {"redirect": {}, "tproxy": TPROXY}
PROFILES = ("istio", "meshnet")
EXCLUDED_PORT = annotated("traffic.sidecar.istio.io/excludeInboundPorts", str(PORTS["http-other"]))
CLOSED_PORT = 9
CONNECTIONS = 20_000


class Survey:
    """Sends each kind of request to and from a pod."""

    def __init__(self, neighbours, outsider, gateway):
        self.neighbours = neighbours
        self.outsider = outsider
        self.gateway = gateway

    def start(self, apps, name, mode, **variables):
        apps.start(name, MODES[mode], EXCLUDED_PORT, with_variables(ISTIO_META_DNS_CAPTURE="true", **variables))
        apps.route_from(f"{self.neighbours.namespace}/ingress", name)

    def run(self, apps, name):
        inbound = requests_to(apps, name, "its")
        outbound = requests_to(self.neighbours, "sidecar", "a meshed") | requests_to(
            self.neighbours, "plain", "a plain"
        )
        outbound["localhost"] = ("http", "127.0.0.1", PORTS["http"])
        outbound["a name"] = ("http", f"sidecar.{self.neighbours.namespace}.svc.cluster.local", PORTS["http"])
        ingress = {"the gateway": ("http", self.gateway, 80, f"{name}.test")}
        clients = {
            "sidecar": (self.neighbours.client("sidecar"), inbound),
            "plain": (self.neighbours.client("plain"), inbound),
            "outsider": (self.outsider, inbound | ingress),
            "itself": (apps.client(name), inbound | outbound),
        }
        return {
            f"{source} to {target}": answer.replace(self.gateway, "gateway")
            for source, (client, requests) in clients.items()
            for target, answer in client.ask_all(requests).items()
        }


def requests_to(apps, name, label):
    hosts = {"pod": apps.address(name), "Service": apps.service(name)}
    requests = {f"{label} closed port": ("tcp", hosts["pod"], CLOSED_PORT)}
    for kind, host in hosts.items():
        for protocol in ("http", "tcp", "http-other"):
            requests[f"{label} {kind}, {protocol}"] = (protocol, host, PORTS[protocol])
    return requests


@pytest.fixture(scope="module")
def survey(neighbours, outsider, gateway):
    return Survey(neighbours, outsider, gateway)


@pytest.fixture(scope="module")
def reference(cluster, mesh, survey, sidecar):
    """The answers in each mode under the rules of Istio's own init container."""
    mesh.configure()
    apps = Apps(cluster, cluster.create_namespace("reference"))
    try:
        for mode in MODES:
            survey.start(apps, mode, mode)
        for mode, from_gateway, from_pod in (
            ("redirect", "127.0.0.6", "127.0.0.6"),
            ("tproxy", survey.gateway, "client"),
        ):
            sidecar.expect(f"{from_pod} mtls", "http", apps.service(mode))
            survey.outsider.expect(f"{from_gateway} mtls", "http", survey.gateway, 80, f"{mode}.test")
        answers = {mode: survey.run(apps, mode) for mode in MODES}
    finally:
        cluster.delete_namespace(apps.namespace)
    print(answers)
    assert {answers[mode]["itself to a name"] for mode in MODES} == {"127.0.0.6 mtls"}
    return answers


def test_both_profiles_answer_as_istio_s_rules_do(reference, survey, writer, apps):
    pods = {f"{writer}-{profile}-{mode}": (profile, mode) for profile in PROFILES for mode in MODES}
    for name, (profile, mode) in pods.items():
        survey.start(apps, name, mode, MESHNET_PROFILE=profile)
    for name, (profile, mode) in pods.items():
        assert_soon(lambda name=name: survey.run(apps, name), reference[mode])
        assert apps.profile(name) == profile
    if writer == "init":  # Istio runs this proxy as root, so the loop of uid 1337 can't happen
        assert "loop" not in apps.kubectl("logs", "init-istio-tproxy", "-c", "istio-init")

    # Each pod has just called its own Service, and the agent probes the application from 127.0.0.6.
    rows, findings = apps.doctor()
    assert {finding["kind"] for finding in findings if finding["severity"] == "error"} == {"excluded-port"}
    for name, (_, mode) in pods.items():
        assert rows[name]["mesh"] == "Istio sidecar"
        assert rows[name]["app_sees"] == ["client" if mode == "tproxy" else "127.0.0.6"]


def test_native_nftables(reference, survey, mesh, apps):
    mesh.configure(recipe("cni", "proxy_init"), {"global": {"nativeNftables": True}})
    for mode in MODES:
        survey.start(apps, f"nft-{mode}", mode)
    for mode in MODES:
        assert_soon(lambda mode=mode: survey.run(apps, f"nft-{mode}"), reference[mode])
        assert "inet meshnet" in apps.in_network(f"nft-{mode}", "nft list tables")
    rows, _ = apps.doctor()
    assert {row["mesh"] for row in rows.values()} == {"Istio sidecar"}


def test_the_meshnet_profile_loses_no_connection(mesh, apps, outsider, capsys):
    mesh.configure()
    apps.start("istio", TPROXY)
    apps.start("meshnet", recipe("meshnet-init", "name: istio-init"))
    answers = {name: outsider.run("load", apps.address(name), PORTS["http"], CONNECTIONS) for name in PROFILES}
    with capsys.disabled():
        print(f"\nanswers to {CONNECTIONS} connections: {answers}")
    assert answers["meshnet"] == {"client": CONNECTIONS}
