"""`kubectl meshnet` on a real cluster. Real connections judge what it says."""

import json
import re
import signal
import subprocess
import time

from cluster_build import MESHNET
from cluster_control import CONTROL_ADDRESS, NODES, wait_until
from cluster_workloads import HIDING_SPEC, PORT, deployment, service

JOBS = "/apis/batch/v1/namespaces/kube-system/jobs"
FAULTS = {
    "no-proxy": ("error", ["no-proxy"]),
    "no-rules": ("error", ["not-redirected"]),
    "on-localhost": ("warning", ["application-address"]),  # it may be meant for the pod's other containers
    "proxy-uid": ("error", ["bypass"]),
    "firewall": ("error", ["dropped"]),
}


def command(workloads, *arguments):
    return "kubectl", "meshnet", "-n", workloads.namespace, f"--image={MESHNET}", *arguments


def run(workloads, *arguments):
    result = workloads.cluster.client(*command(workloads, *arguments, "-o", "json"), check=False)
    assert result.stdout, result.stderr
    return result.returncode, json.loads(result.stdout)


def leftovers(cluster):
    return cluster.kubectl("get", "jobs,pods", "-A", "-l", "meshnet/scan", "-o", "name").split()


def broken_deployments(workloads):
    no_proxy = workloads.inject(deployment("no-proxy", "node1"))
    proxy = no_proxy["spec"]["template"]["spec"]["initContainers"][0]
    proxy["command"] = ["sh", "-c", "trap exit TERM; meshnet apply /etc/meshnet/spec.json; sleep infinity & wait"]
    del proxy["lifecycle"], proxy["livenessProbe"], proxy["startupProbe"]
    firewall = workloads.inject(deployment("firewall", "node2"))
    containers = firewall["spec"]["template"]["spec"]["initContainers"]
    rule = ["iptables", "-A", "INPUT", "-p", "tcp", "--dport", str(PORT), "-j", "DROP"]
    containers.append({key: containers[0][key] for key in ("image", "securityContext")})
    containers[-1] |= {"name": "firewall", "command": rule}
    no_rules = json.dumps(workloads.inject(deployment("no-rules", "node2"), "--cni"))
    no_rules = re.sub(r"export MESHNET_CHECK_PORT=\d+; ", "", no_rules)  # as 0.3.0 injected it, so that it starts
    return [
        no_proxy,
        firewall,
        json.loads(re.sub(r"meshnet/spec(?!\.)", "unread/spec", no_rules)),  # as if the CNI plugin were not installed
        workloads.inject(deployment("on-localhost", "node1", bind="127.0.0.1")),
        workloads.inject(deployment("proxy-uid", "node2", uid=1337)),
    ]


def test_doctor_finds_exactly_the_five_broken_pods_among_twenty(workloads, envoy_image):
    workloads.apply(
        workloads.inject(deployment("kept-a", "node1", replicas=3)),
        workloads.inject(deployment("kept-b", "node2", replicas=3)),
        workloads.inject(deployment("hidden", "node1", replicas=3), spec=HIDING_SPEC),
        workloads.inject(deployment("envoy", "node2", replicas=2), "--envoy", envoy_image),
        deployment("plain", "node1", replicas=4),
        *broken_deployments(workloads),
    )
    pods = {f"{workloads.namespace}/{pod['metadata']['name']}": pod for pod in workloads.pods()}
    apps = {name: pod["metadata"]["labels"]["app"] for name, pod in pods.items()}
    seen = {
        name: (workloads.ask if apps[name] in ("no-proxy", "on-localhost", "firewall") else workloads.seen)(
            pod["status"]["podIP"]
        )
        for name, pod in pods.items()
    }
    code, report = run(workloads, "doctor", "-A")
    rows = {row["name"]: row for row in report["pods"] if row["name"] in pods}
    assert (code, len(rows), report["unchecked"]) == (1, 20, [])
    unhealthy = {apps[name]: (row["state"], row["findings"]) for name, row in rows.items() if row["state"] != "ok"}
    assert unhealthy == FAULTS
    predicted = {name: ",".join(row["app_sees"]).replace("client", CONTROL_ADDRESS) for name, row in rows.items()}
    assert predicted == seen

    plain = next(name for name in pods if apps[name] == "plain").partition("/")[2]
    for arguments, count in (
        ((plain,), 1),
        (("deploy/hidden",), 3),
        (("-l", "app in (envoy,plain)", "--context=c"), 6),
    ):
        code, report = run(workloads, "doctor", *arguments)
        assert (code, [row["state"] for row in report["pods"]]) == (0, ["ok"] * count)
    wait_until(lambda: not leftovers(workloads.cluster), "the Jobs are still there", 60)


def test_doctor_heeds_a_namespace_label(workloads):
    workloads.apply(deployment("web", "node1"))
    workloads.kubectl("label", "namespace", workloads.namespace, "istio-injection=enabled")
    code, report = run(workloads, "doctor")
    assert (code, [(row["mesh"], row["findings"]) for row in report["pods"]]) == (1, [("Istio", ["not-redirected"])])


def test_explain_predicts_the_source_address(workloads, proxy_mode):
    services = {
        "internal": service("internal", "web"),
        "headless": service("headless", "web", clusterIP="None"),
        "cluster": service("cluster", "web", type="NodePort"),
        "local": service("local", "web", type="NodePort", externalTrafficPolicy="Local"),
        "hidden": service("hidden", "hidden", type="NodePort"),
    }
    workloads.apply(
        workloads.inject(deployment("web", "node2", replicas=2)),
        workloads.inject(deployment("hidden", "node1"), spec=HIDING_SPEC),
        *(deployment(f"client-{node}", node) for node in NODES),
        *services.values(),
    )
    for name in ("internal", "cluster", "local", "hidden"):  # until both nodes have their rules
        for node in NODES:
            workloads.seen(workloads.get("services", name)["spec"]["clusterIP"], 80, pod=f"deploy/client-{node}")
    fixes = {}
    for name in services:
        code, report = run(workloads, "explain", f"svc/{name}")
        entrances = {(path["entrance"]["kind"], path["entrance"]["node"]) for path in report["paths"]}
        assert (code, len(entrances)) == (0, 2 if name in ("internal", "headless") else 4), report
        for path in report["paths"]:
            entrance, client = path["entrance"], path["entrance"]["client"]
            seen = workloads.ask(entrance["address"], entrance["port"], pod=client["name"].partition("/")[2])
            assert seen == (path["app_sees"] or "").replace("192.0.2.1", CONTROL_ADDRESS), path
        fixes[name] = {
            hop["fix"].split(" in ")[0] for path in report["paths"] for hop in path["hops"] if hop["new_source"]
        }
    assert fixes == {
        **{name: set() for name in ("internal", "headless", "local")},
        "cluster": {"set externalTrafficPolicy: Local"},
        "hidden": {"set externalTrafficPolicy: Local", "set inbound.originalSource: true"},
    }


def test_refusals_are_reported_before_the_time_limit(workloads):
    def refusal(*arguments):
        code, report = run(workloads, "doctor", "--timeout=1000", *arguments)
        return code, json.dumps(report.get("error") or report["unchecked"])

    workloads.apply(deployment("web", "node1"))
    code, message = refusal("--image=localhost/missing:1")
    assert code == 3 and "cannot get the image localhost/missing:1" in message
    code, message = refusal("--image=localhost/pause:1")
    assert code == 3 and "the scan cannot start" in message
    workloads.kubectl("create", "role", "reader", "--verb=get,list", "--resource=pods")
    workloads.kubectl("create", "rolebinding", "reader", "--role=reader", "--user=dev")
    code, message = refusal("--as=dev")
    assert code == 4 and "RBAC refuses the scan" in message

    # The rights that the guide lists are enough.
    for name, verbs, resource in (("jobs", "create,delete", "jobs"), ("logs", "get", "pods/log")):
        workloads.kubectl("create", "role", name, f"--verb={verbs}", f"--resource={resource}")
        workloads.kubectl("create", "rolebinding", name, f"--role={name}", "--user=dev")
    assert refusal("--as=dev", f"--job-namespace={workloads.namespace}") == (0, "[]")

    workloads.kubectl("label", "namespace", workloads.namespace, "pod-security.kubernetes.io/enforce=baseline")
    for user in ((), ("--as=dev",)):  # who may not read events
        code, message = refusal(f"--job-namespace={workloads.namespace}", *user)
        assert code == 4 and "PodSecurity" in message
    wait_until(lambda: not leftovers(workloads.cluster), "the Jobs are still there", 60)


def test_nothing_stays_behind_after_a_signal(workloads):
    def jobs():
        return {job["metadata"]["uid"] for job in cluster.api("GET", JOBS)["items"]}

    def interrupt(number, image):
        """Return the exit code. The signal is sent once the plugin has created its Job."""
        earlier = jobs()
        argv = cluster.client_command(*command(workloads, "doctor", "--timeout=15", f"--image={image}"))
        with subprocess.Popen(argv, env=cluster.environment) as process:
            while jobs() <= earlier:
                assert process.poll() is None
                time.sleep(0.05)
            process.send_signal(number)
        assert number == signal.SIGTERM or jobs() - earlier
        return process.returncode

    cluster = workloads.cluster
    workloads.apply(deployment("web", "node1"))
    assert interrupt(signal.SIGTERM, MESHNET) == 130
    wait_until(lambda: not leftovers(cluster), "the Jobs are still there", 60)
    for image in (MESHNET, "localhost/missing:1"):
        assert interrupt(signal.SIGKILL, image) == -signal.SIGKILL
    wait_until(lambda: not leftovers(cluster), "the Jobs are still there")
