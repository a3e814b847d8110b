"""What a platform team needs from injected pods: quotas, restarts, metrics, and options that stay."""

import json
import re

import pytest
import yaml
from cluster_build import CHECKOUT, MESHNET, PAUSE
from cluster_control import CONTROL_ADDRESS, wait_until
from cluster_images import SERVERS
from cluster_workloads import deployment, service

GUIDE = (CHECKOUT / "docs/guides/inject.md").read_text()
FIXED = {"limits": {"cpu": "200m", "memory": "300Mi"}}
RESTRICTED = "pod-security.kubernetes.io/enforce=restricted"


def restricted_spec():
    (text,) = [block for block in re.findall(r"(?s)```yaml\n(.*?)```", GUIDE) if "originalSource: false" in block]
    return yaml.safe_load(text)


def bare_pod(name="pod", pod=None, annotations=None, **container):
    spec = {"nodeName": "node1", "containers": [{"name": "app", "image": PAUSE, **container}], **(pod or {})}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "annotations": annotations}, "spec": spec}


def admitted_class(workloads, manifest):
    """Return the QoS class that the API server gives the pod, or its reason to refuse it."""
    argv = ("kubectl", "-n", workloads.namespace, "create", "--dry-run=server", "-o=jsonpath={.status.qosClass}", "-f-")
    result = workloads.cluster.client(*argv, stdin=json.dumps(manifest), check=False)
    return result.stdout or result.stderr


def proxy_status(workloads, app):
    statuses = workloads.pods(app)[0]["status"]["initContainerStatuses"]
    return next(status for status in statuses if status["name"] == "meshnet-proxy")


def test_redis_refuses_other_nodes_under_the_guide_s_restricted_spec(workloads, plugin, servers_image):
    def redis(name, node):
        return deployment(name, node, image=servers_image, command=["redis-server", "--save", ""])

    def cli(address, *command):
        return workloads.kubectl("exec", "deploy/plain", "--", "redis-cli", "-h", address, *command, check=False)

    plugin.install()
    workloads.kubectl("label", "namespace", workloads.namespace, RESTRICTED)
    injected = workloads.inject(redis("redis", "node2"), "--cni", spec=restricted_spec())
    workloads.apply(injected, redis("plain", "node1"))
    assert "DENIED" in wait_until(lambda: cli(workloads.address("redis"), "set", "a", "b"), "Redis didn't answer")
    assert workloads.metrics("redis")["meshnet_proxy_connections_total"] > 0

    # A new image must not bring root and NET_ADMIN, which the namespace would refuse.
    live = workloads.kubectl("get", "deploy/redis", "-o", "json")
    template = json.loads(workloads.cluster.meshnet("inject", "-", "--image", SERVERS, stdin=live))["spec"]["template"]
    assert template["metadata"] == json.loads(live)["spec"]["template"]["metadata"]
    assert admitted_class(workloads, bare_pod() | {"spec": template["spec"]}) == "BestEffort"


def test_a_spec_with_guests_still_intercepts_inbound_traffic(workloads):
    spec = {"inbound": {"mode": "tproxy"}, "outbound": {"mode": "tproxy"}, "interfaces": {"guest": ["tap0"]}}
    workloads.apply(workloads.inject(deployment("web", "node1"), spec=spec))
    assert workloads.seen(workloads.address("web")) == CONTROL_ADDRESS
    assert workloads.metrics("web", direction="inbound")["meshnet_proxy_connections_total"] > 0


@pytest.mark.parametrize(
    ("manifest", "expected"),
    [
        (bare_pod(), "BestEffort"),
        (bare_pod(resources={"requests": {"cpu": "10m"}}), "Burstable"),
        (bare_pod(resources=FIXED), "Guaranteed"),
        (bare_pod(pod={"resources": FIXED | {"requests": FIXED["limits"]}}), "Guaranteed"),
        (bare_pod(pod={"resources": FIXED}, resources=FIXED), "Guaranteed"),
        (bare_pod(pod={"resources": {"requests": {"memory": "32Mi"}}}), "Burstable"),
    ],
)
def test_the_qos_class_is_kept(workloads, manifest, expected):
    assert admitted_class(workloads, manifest) == admitted_class(workloads, workloads.inject(manifest)) == expected


def test_a_quota_and_a_limit_range_admit_the_pod(workloads):
    resources = FIXED | {"requests": {"cpu": "50m", "memory": "32Mi"}}
    workloads.kubectl("create", "quota", "cpu", "--hard=limits.cpu=1,limits.memory=1Gi,requests.cpu=1")
    wait_until(lambda: workloads.get("resourcequotas", "cpu")["status"].get("used"), "the quota isn't in force")
    assert "must specify limits.cpu" in admitted_class(workloads, bare_pod())
    assert admitted_class(workloads, workloads.inject(bare_pod(resources=resources))) == "Burstable"
    workloads.apply(workloads.inject(deployment("web", "node1", resources=FIXED)))
    assert workloads.pods("web")[0]["status"]["qosClass"] == "Guaranteed"
    assert workloads.seen(workloads.address("web")) == CONTROL_ADDRESS

    workloads.kubectl("delete", "quota", "cpu")
    limits = {"metadata": {"name": "floor"}, "spec": {"limits": [{"type": "Container", "min": {"cpu": "50m"}}]}}
    workloads.cluster.api("POST", f"/api/v1/namespaces/{workloads.namespace}/limitranges", limits)
    default = workloads.inject(bare_pod(resources=resources))
    wait_until(lambda: "minimum cpu usage" in admitted_class(workloads, default), "the LimitRange isn't in force")
    by_annotation = workloads.inject(bare_pod(resources=resources, annotations={"meshnet/cpu-request": "50m"}))
    for manifest in (workloads.inject(default, "--cpu-request=50m"), by_annotation):
        wait_until(lambda manifest=manifest: admitted_class(workloads, manifest) == "Burstable", "it is refused", 30)


def test_a_stopped_proxy_is_restarted(workloads, proxy):
    workloads.apply(workloads.inject(deployment("web", "node1"), *proxy))
    workloads.cluster.signal("node1", proxy_status(workloads, "web")["containerID"], "SIGSTOP")
    wait_until(lambda: proxy_status(workloads, "web")["restartCount"], "the proxy wasn't restarted")
    assert "failed liveness probe" in workloads.kubectl("get", "events")
    assert workloads.seen(workloads.address("web")) == CONTROL_ADDRESS


def test_envoy_serves_metrics_but_not_its_admin_interface(workloads, envoy_image):
    workloads.apply(workloads.inject(deployment("web", "node1"), "--envoy", envoy_image, "--no-bind-to-lo"))
    workloads.seen(address := workloads.address("web"))
    for path in ("quitquitquit", "metrics/../quitquitquit", "config_dump"):
        assert not workloads.cluster.on("control", "curl", "-s", "--path-as-is", "-XPOST", f"{address}:15021/{path}")
    totals = workloads.metrics("web", envoy_cluster_name="InboundPassthroughClusterIpv4")
    assert totals["envoy_cluster_upstream_cx_rx_bytes_total"] >= len(CONTROL_ADDRESS)


def test_an_init_container_waits_for_its_service_with_inbound_only(workloads):
    workloads.kubectl("apply", "-f", "-", stdin=json.dumps(service("db", "db")))
    address = workloads.get("services", "db")["spec"]["clusterIP"]
    script = f"import socket, time\nwhile socket.socket().connect_ex(('{address}', 80)): print('down'); time.sleep(1)"
    wait = {"initContainers": [{"name": "wait", "image": MESHNET, "command": ["python3", "-uISc", script]}]}
    argv = ("meshnet", "inject", "-", "--image", MESHNET)
    assert "--inbound-only" in workloads.cluster.client(*argv, stdin=json.dumps(bare_pod(pod=wait))).stderr
    workloads.kubectl("apply", "-f", "-", stdin=json.dumps(workloads.inject(bare_pod(pod=wait), "--inbound-only")))
    wait_until(lambda: workloads.kubectl("logs", "pod", "-c", "wait", check=False), "the init container didn't wait")
    workloads.apply(deployment("db", "node2"))
    workloads.kubectl("wait", "--for=condition=Ready", "pod/pod", "--timeout=200s")


def test_the_application_never_starts_before_a_slow_proxy(workloads, proxy):
    first_act = "import socket; socket.create_connection(('127.0.0.1', 15021))"
    pod = bare_pod(pod={"restartPolicy": "Never"}, image=MESHNET, command=["python3", "-ISc", first_act])
    pod = workloads.inject(pod, *proxy)
    (sidecar,) = [container for container in pod["spec"]["initContainers"] if container["name"] == "meshnet-proxy"]
    sidecar["command"] = ["sh", "-c", 'sleep 5; exec "$@"', "sh", *sidecar["command"]]
    workloads.kubectl("apply", "-f", "-", stdin=json.dumps(pod))
    wait_until(lambda: workloads.get("pods", "pod")["status"]["phase"] in ("Succeeded", "Failed"), "it didn't end")
    assert workloads.get("pods", "pod")["status"]["phase"] == "Succeeded"
