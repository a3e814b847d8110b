import json
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from meshnet.diagnosis.snapshot import Unseen
from meshnet.kube import wire
from meshnet.kube.checkup import Checkup, Problem, Stall, Unreachable, with_stalls
from meshnet.kube.membership import find_membership
from meshnet.kube.report import MAX_GROUPS, Report
from tests.unit.kube.simulated import HEALTHY, SimulatedCluster, node, pod, uid, waiting

FORBIDDEN = 'Error from server (Forbidden): {0} is forbidden: User "dev" cannot {1} resource "{0}"'
POD_SECURITY = 'Error creating: pods "x" is forbidden: violates PodSecurity "baseline:latest": host namespaces'


@pytest.fixture
def cluster():
    return SimulatedCluster([pod(1), pod(2, "node2")])


def states(out):
    return [row["state"] for row in json.loads(out)["pods"]]


def test_table_and_groups(plugin):
    cluster = SimulatedCluster([pod(1), pod(2), pod(3, "node2"), pod(4, hostNetwork=True), pod(5, "")])
    for number in (2, 3):
        problem = Problem("error", "loop", f"envoy (pid {number}) loops at 10.0.0.{number}:80", "run it as uid 1337")
        cluster.checkups[uid(number)] = Checkup(addresses=(f"10.0.0.{number}",), mesh="Kuma", problems=(problem,))
    code, out, _ = plugin(cluster, "doctor", "--parallel=1")
    assert (code, cluster.jobs) == (1, {})
    assert out == (
        "POD            NODE   MESH     STATE    APP SEES  FINDINGS\n"
        "default/web-1  node1  meshnet  ok       client\n"
        "default/web-2  node1  Kuma     error    -         loop\n"
        "default/web-3  node2  Kuma     error    -         loop\n"
        "default/web-4  node1  -        skipped  -         uses the node's network\n"
        "default/web-5  -      -        skipped  -         not scheduled\n\n"
        "error: envoy (pid 2) loops at 10.0.0.2:80 [loop]\n"
        "   in default/web-2, default/web-3\n"
        "   fix: run it as uid 1337 (not tried)\n\n"
        "5 pods: 2 error, 1 ok, 2 skipped\n"
    )


@pytest.mark.parametrize("prefix", ["", "/k8s/clusters/c-1"], ids=["new kubectl", "old kubectl"])
def test_kubectl_flags_and_a_gateway_path_reach_every_call(plugin, cluster, prefix):
    cluster.server, cluster.keeps_server_path = "https://rancher.example/k8s/clusters/c-1/", not prefix
    expressions = [{"key": "tier", "operator": "NotIn", "values": ["a", "b"]}]
    cluster.objects["deploy/web"] = {
        "spec": {"selector": {"matchLabels": {"app": "web"}, "matchExpressions": expressions}}
    }
    code, out, _ = plugin(cluster, "--context", "doctor", "-n=shop", "doctor", "deploy", "web", "-l", "v=1", "-o=json")
    assert (code, states(out)) == (0, ["ok", "ok"])
    assert {call[0] for call in cluster.calls} == {"--context=doctor"}
    query = "labelSelector=app%3Dweb%2Ctier+notin+%28a%2Cb%29%2Cv%3D1&limit=500"
    assert f"{prefix}/api/v1/namespaces/shop/pods?{query}" in [call[-1] for call in cluster.calls]


def test_pages_bounded_jobs_and_progress(plugin, monkeypatch):
    nodes = [f"n{number}" for number in range(30)]
    cluster = SimulatedCluster([pod(number, nodes[number % 30]) for number in range(600)], nodes)
    monkeypatch.setattr(type(sys.stderr), "isatty", lambda stream: stream is sys.stderr, raising=False)
    code, out, err = plugin(cluster, "doctor", "-A", "--parallel=7", "-o", "json")
    assert (code, states(out), cluster.max_jobs, cluster.jobs) == (0, ["ok"] * 600, 7, {})
    assert "30/30" in err


def test_dry_run_prints_jobs_that_end_by_themselves(plugin, cluster):
    from kubernetes_validate import validate

    code, out, _ = plugin(cluster, "doctor", "--dry-run=client", "--image=m:1")
    jobs = list(yaml.safe_load_all(out))
    assert (code, len(jobs), cluster.created) == (0, 2, 0)
    validate(jobs[0], "1.31", strict=True)
    assert jobs[0]["spec"]["activeDeadlineSeconds"] and jobs[0]["spec"]["ttlSecondsAfterFinished"]
    template = jobs[0]["spec"]["template"]["spec"]
    assert template["automountServiceAccountToken"] is False and "volumes" not in template


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("status", "log", "reason"),
    [
        (waiting("ErrImagePull", "not found"), None, "cannot get the image meshnet:"),
        ({"phase": "Failed", "reason": "OutOfpods"}, None, "the node refused or stopped the scan (OutOfpods)"),
        (waiting("ContainerCreating"), None, "timed out after 1 s"),
        (None, "Error: No such option: --all\n", "No such option"),
        (None, "", "without a full result"),
        (None, "meshnet-scan/2 {}", "another version"),
        (None, 'meshnet-scan/1 {"subject": 1}\n\x1b[2J', "invalid result"),
        pytest.param(None, "meshnet-scan/1 " + "[" * 100_000, "nested too deeply", id="deep"),
        pytest.param(None, wire.format_entry(wire.Entry(uid(1), HEALTHY)), "without a full result", id="other pod"),
    ],
)
def test_unchecked_node_is_listed_and_never_healthy(plugin, cluster, status, log, reason):
    (cluster.statuses if status else cluster.logs)["node2"] = status or log
    code, out, _ = plugin(cluster, "doctor", "-o", "json", f"--timeout={1 if 'timed' in reason else 100}")
    report = json.loads(out)
    (gap,) = report["unchecked"]
    assert (code, states(out), report["healthy"], cluster.jobs) == (3, ["ok", "unknown"], False, {})
    assert gap["name"] == "node2" and reason in gap["reason"] and gap["reason"].isprintable()


def test_silent_node_gets_no_job(plugin, cluster):
    cluster.lists["nodes"][1] = node("node2", ready="Unknown")
    code, out, _ = plugin(cluster, "doctor")
    assert (code, cluster.created) == (3, 1) and "not checked: node2" in out


def test_missing_image_is_not_tried_on_every_node(plugin):
    nodes = [f"n{number}" for number in range(40)]
    cluster = SimulatedCluster([pod(number, name) for number, name in enumerate(nodes)], nodes)
    cluster.statuses = dict.fromkeys(nodes, waiting("ImagePullBackOff"))
    code, out, _ = plugin(cluster, "doctor", "--parallel=5", "-o", "json")
    assert (code, cluster.created, len(json.loads(out)["unchecked"])) == (3, 5, 40)


@pytest.mark.parametrize(
    ("part", "resource", "verb"),
    [("create", "jobs", "create"), ("kube-system/pods", "pods", "list"), ("logs", "pods/log", "get")],
)
def test_rbac_refusal(plugin, cluster, part, resource, verb):
    cluster.refusals[part] = FORBIDDEN.format(resource, verb)
    code, out, err = plugin(cluster, "doctor")
    assert (code, out, cluster.jobs) == (4, "", {}) and f"RBAC refuses the scan: {resource} is forbidden" in err


@pytest.mark.parametrize("may_read_events", [True, False])
def test_pod_security_refusal(plugin, cluster, may_read_events):
    cluster.statuses, cluster.pod_refusal = {"node1": None, "node2": None}, POD_SECURITY
    if not may_read_events:
        cluster.refusals["/events"] = FORBIDDEN.format("events", "list")
        cluster.create_warning = 'Warning: would violate PodSecurity "baseline:latest": host namespaces'
    code, _, err = plugin(cluster, "doctor")
    assert (code, cluster.jobs) == (4, {}) and "PodSecurity" in err and "--job-namespace" in err


def test_nodes_and_namespaces_are_optional(plugin, cluster):
    cluster.refusals = {
        "/nodes": FORBIDDEN.format("nodes", "list"),
        "namespace/": FORBIDDEN.format("namespaces", "get"),
    }
    code, _, err = plugin(cluster, "doctor")
    assert code == 0 and "its namespace's labels" in err


@pytest.mark.parametrize("error", [KeyboardInterrupt, OSError])
def test_interruption_deletes_the_jobs(plugin, cluster, error):
    def fail(*_):
        raise error

    cluster._logs = fail
    assert (plugin(cluster, "doctor")[0] > 1, cluster.created, cluster.jobs) == (True, 2, {})


@pytest.mark.parametrize("arguments", [("nobody",), ("-A", "web-1"), ("-l", "a=b", "web-1"), ("cronjob/x",)], ids=str)
def test_bad_selection(plugin, cluster, arguments):
    cluster.objects["cronjob/x"] = {"kind": "CronJob", "spec": {}}
    assert (plugin(cluster, "doctor", *arguments)[0], cluster.created) == (2, 0)


@pytest.mark.parametrize(
    ("manifest", "checkup", "state"),
    [
        (pod(1, containers=("app", "istio-proxy")), Checkup(), "error"),
        (pod(1, namespace="meshed"), Checkup(), "error"),
        (pod(1), Checkup(), "ok"),
        (pod(1, namespace="meshed"), Checkup(unseen=(Unseen("rules", "table x", "upgrade nft"),)), "unknown"),
        (pod(1, namespace="meshed"), Checkup(failure="timed out"), "unknown"),
        (pod(1, namespace="meshed", status={"phase": "Pending"}), Checkup(), "unknown"),
        (pod(1, namespace="meshed", runtimeClassName="gvisor"), Checkup(), "unknown"),
        (pod(1, status={"podIPs": [{"ip": "10.0.0.1"}]}), replace(HEALTHY, addresses=("172.17.0.2",)), "unknown"),
        (pod(1), replace(HEALTHY, unseen=(Unseen("envoy", "no admin port", "pass it"),)), "incomplete"),
    ],
)
def test_manifest_and_node_together(plugin, manifest, checkup, state):
    cluster = SimulatedCluster([manifest])
    cluster.lists["namespaces"] = [{"metadata": {"name": "meshed", "labels": {"istio-injection": "enabled"}}}]
    cluster.checkups[uid(1)] = checkup
    assert states(plugin(cluster, "doctor", "-A", "-o", "json")[1]) == [state]


@pytest.mark.parametrize(
    ("container", "own", "inherited", "mesh"),
    [
        ({"name": "istio-proxy", "args": ["proxy", "sidecar"]}, {}, {}, "Istio"),
        ({"name": "istio-proxy", "args": ["proxy", "router"]}, {}, {"istio-injection": "enabled"}, ""),
        ({"name": "istio-proxy", "args": ["proxy", "ztunnel"]}, {}, {}, ""),
        ({"name": "istio-proxy"}, {"sidecar.istio.io/interceptionMode": "NONE"}, {}, ""),
        ({"name": "envoy-sidecar"}, {}, {}, ""),
        ({}, {"meshnet/spec": "{}"}, {}, "meshnet"),
        ({}, {"sidecar.istio.io/inject": "false"}, {"istio-injection": "enabled"}, ""),
        ({}, {"sidecar.istio.io/inject": "true"}, {"istio-injection": "disabled"}, ""),
        ({}, {}, {"istio.io/dataplane-mode": "ambient"}, "Istio ambient"),
        ({}, {"istio.io/dataplane-mode": "none"}, {"istio.io/dataplane-mode": "ambient"}, ""),
        ({}, {}, {"linkerd.io/inject": "enabled"}, "Linkerd"),
        ({}, {"linkerd.io/inject": "disabled"}, {"linkerd.io/inject": "enabled"}, ""),
        ({}, {}, {"kuma.io/sidecar-injection": "enabled"}, "Kuma"),
    ],
)
def test_which_pods_need_rules(container, own, inherited, mesh):
    manifest = {"metadata": {"annotations": own}, "spec": {"initContainers": [container]}}
    membership = find_membership(manifest, {"metadata": {"labels": inherited}})
    assert (membership.mesh if membership.evidence else "") == mesh


@pytest.mark.slow
def test_text_from_pods_is_escaped_and_groups_are_bounded():
    report = Report("pod")
    for number in range(3 * MAX_GROUPS):
        problem = Problem("error", f"k{number}", f"\x1b[2J\nx{number}", "\x07", rule="\r", details=("\x9b",))
        report.add("a\nb", Checkup(mesh="\x1b", problems=(problem,), unseen=(Unseen("x", f"\x1b{number}", "\x1b"),)))
    assert all(line.isprintable() for line in report.text().split("\n"))
    assert len(report.to_json()["findings"]) <= 2 * MAX_GROUPS + 1


def test_no_text_from_a_node_is_given_to_kubectl(plugin, cluster):
    cluster.checkups[uid(1)] = Checkup(mesh="zqx", problems=(Problem("error", "zqx", "zqx", "zqx", commands=("zqx",)),))
    cluster.logs["node2"] = wire.format_entry(wire.Entry("zqx", HEALTHY)) + "\nzqx"
    assert "zqx" in plugin(cluster, "doctor")[1]
    assert "zqx" not in str(cluster.calls)


def verdict(plugin, manifest, checkup=replace(HEALTHY, proxy_ports=(15001, 15021))):  # noqa: B008
    cluster = SimulatedCluster([manifest])
    cluster.checkups[manifest["metadata"]["uid"]] = checkup
    (row,) = json.loads(plugin(cluster, "doctor", "-o", "json")[1])["pods"]
    return row["state"], row["findings"]


def test_recorded_unhealthy_pods_are_never_ok(plugin):
    pods = json.loads((Path(__file__).parents[2] / "data/unhealthy-pods.json").read_text())
    assert verdict(plugin, pods["unready"]) == ("warning", ["not-ready"])
    greedy = pods["greedy"]
    assert verdict(plugin, greedy) == ("error", ["port-taken"])
    assert verdict(plugin, greedy, replace(HEALTHY, proxy_ports=(15001,))) == ("error", ["crashing"])

    # Between two crashes, Kubernetes calls it ready.
    greedy["status"]["conditions"][0]["status"] = "True"
    for started, expected in (("2999", ("warning", ["port-taken"])), ("2001", ("ok", []))):
        state = {"running": {"startedAt": f"{started}-01-01T00:00:00Z"}}
        greedy["status"]["containerStatuses"][0] |= {"ready": True, "state": state}
        assert verdict(plugin, greedy) == expected


@pytest.mark.parametrize(("port", "expected"), [(15021, ("error", ["proxy-stalled"])), (80, ("warning", ["stalled"]))])
def test_listener_that_does_not_answer(plugin, port, expected):
    checkup = with_stalls(replace(HEALTHY, proxy_ports=(15021,)), [Stall("tcp", port, "x", 7, is_stopped=False)])
    assert verdict(plugin, pod(1), checkup) == expected


@pytest.mark.parametrize(
    ("namespace", "spec", "port", "state"),
    [
        ("default", {}, {"targetPort": 8080}, "error"),
        ("default", {}, {"port": 8080}, "error"),
        ("default", {"ipFamilies": ["IPv6", "IPv4"]}, {"targetPort": "http"}, "error"),
        ("default", {"ipFamilies": ["IPv6"]}, {"targetPort": 8080}, "ok"),
        ("default", {}, {"port": 8080, "targetPort": 9090}, "ok"),
        ("default", {}, {"targetPort": 8080, "protocol": "UDP"}, "ok"),
        ("default", {"selector": {"app": "web", "tier": "a"}}, {"targetPort": 8080}, "ok"),
        ("default", {"selector": None}, {"targetPort": 8080}, "ok"),
        ("other", {}, {"targetPort": 8080}, "ok"),
    ],
)
def test_a_service_port_on_localhost_is_an_error(plugin, namespace, spec, port, state):
    web = pod(1, metadata={"labels": {"app": "web"}})
    web["spec"]["containers"][0]["ports"] = [{"name": "http", "containerPort": 8080}]
    cluster = SimulatedCluster([web])
    cluster.checkups[uid(1)] = Checkup(unreachable=(Unreachable(4, "tcp", 8080, "127.0.0.1:8080"),))
    spec = {"selector": {"app": "web"}, "ports": [{"port": 80, **port}], **spec}
    cluster.lists["services"] = [{"metadata": {"name": "shop", "namespace": namespace}, "spec": spec}]
    _, out, _ = plugin(cluster, "doctor", "-A", "-o", "json")
    assert states(out) == [state] and ("listens only on 127.0.0.1:8080" in out) == (state == "error")


@pytest.mark.parametrize(
    ("inbound", "state"),
    [
        (None, "warning"),
        ({}, "error"),
        ({"mode": "redirect", "originalSource": False, "connectTo": "loopback", "ports": [80]}, "ok"),
    ],
)
def test_only_its_spec_tells_whether_an_idle_proxy_connects_to_localhost(plugin, inbound, state):
    annotations = {} if inbound is None else {"meshnet/init-spec": json.dumps({"inbound": inbound})}
    cluster = SimulatedCluster([pod(1, metadata={"labels": {"app": "web"}, "annotations": annotations})])
    cluster.checkups[uid(1)] = replace(HEALTHY, unreachable=(Unreachable(4, "tcp", 80, "127.0.0.1:80", True),))
    spec = {"selector": {"app": "web"}, "ports": [{"port": 80}]}
    cluster.lists["services"] = [{"metadata": {"name": "shop", "namespace": "default"}, "spec": spec}]
    assert states(plugin(cluster, "doctor", "-o", "json")[1]) == [state]


def test_services_are_optional_and_read_only_if_they_matter(plugin, cluster):
    cluster.refusals["/services"] = FORBIDDEN.format("services", "list")
    assert "Service" not in plugin(cluster, "doctor")[2]
    cluster.checkups[uid(1)] = Checkup(unreachable=(Unreachable(4, "tcp", 8080, "127.0.0.1:8080"),))
    code, _, err = plugin(cluster, "doctor")
    assert code == 0 and "services is forbidden" in err


@pytest.mark.parametrize("flags", [(), ("--verify",)])
def test_only_verify_lets_a_job_send_probes(plugin, cluster, flags):
    job = next(yaml.safe_load_all(plugin(cluster, "doctor", "--dry-run", *flags)[1]))
    (container,) = job["spec"]["template"]["spec"]["containers"]
    assert container["command"][-1].startswith("--probe-pods=") == bool(flags)
    assert ("SETUID" in container["securityContext"]["capabilities"]["add"]) == bool(flags)


def test_a_job_makes_only_the_connections_that_are_named(plugin, cluster):
    flags = ("doctor", "--dry-run", "--connect", "80/$(X)", "--reach", "db:5432")
    job = next(yaml.safe_load_all(plugin(cluster, *flags, "--verify")[1]))
    (container,) = job["spec"]["template"]["spec"]["containers"]
    assert container["command"][-2:] == ["--probe-connect=80/$$(X)", "--probe-reach=db:5432"]
    assert "need --verify" in plugin(cluster, *flags)[2]
    assert "HOST:PORT" in plugin(cluster, *flags, "--verify", "--reach", "db")[2]


@pytest.mark.parametrize(
    ("checkup", "state", "text"),
    [
        (Checkup(), "error", "because it has no interception rules"),
        (HEALTHY, "unknown", "the pod has rules"),
        (Checkup(failure="no process"), "unknown", "holds it back"),
    ],
)
def test_a_pod_that_waits_for_its_rules_is_explained(plugin, checkup, state, text):
    gate = {"name": "istio-validation", "state": {"terminated": {"exitCode": 126, "reason": "Error"}}}
    cluster = SimulatedCluster([pod(1, status={"phase": "Pending", "initContainerStatuses": [gate]})])
    cluster.checkups[uid(1)] = checkup
    _, out, _ = plugin(cluster, "doctor", "-o=json")
    (finding,) = json.loads(out)["findings"]
    assert (states(out), finding["kind"]) == ([state], "waits-for-rules")
    assert text in finding["summary"]
