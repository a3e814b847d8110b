"""The inject guide's Deployment behind a real HAProxy, which sends the PROXY protocol to its Service."""

import json
import subprocess

import pytest
import yaml
from cluster_build import CHECKOUT, MESHNET
from cluster_control import CONTROL_ADDRESS, TIMEOUT_SECONDS, wait_until
from cluster_workloads import PORT, deployment, service

HAPROXY = """\
global
  maxconn 100
  nbthread 1
defaults
  mode tcp
  retries 0
  timeout connect 20s
  timeout client 30s
  timeout server 30s
listen web
  bind :{port}
  server web {service}:80 send-proxy-v2
"""
LOAD = """
import collections, http.client, json, select, sys
results = collections.Counter()
while not select.select([sys.stdin], [], [], 0.04)[0]:
    connection = http.client.HTTPConnection(sys.argv[1], int(sys.argv[2]), timeout=30)
    try:
        connection.request("GET", "/")
        response = connection.getresponse()
        response.read()
        results[response.status] += 1
    except (OSError, http.client.HTTPException) as error:
        results[repr(error)] += 1
    connection.close()
print(json.dumps(results))
"""
"""Opens one connection after the other, until its input ends."""


@pytest.fixture
def balancer(workloads, servers_image):
    """The address of an HAProxy pod that never retries, so that it hides no failure."""
    workloads.kubectl("apply", "-f", "-", stdin=json.dumps(service("web", "web")))
    config = HAPROXY.format(port=PORT, service=workloads.get("services", "web")["spec"]["clusterIP"])
    command = ["sh", "-c", 'printf %s "$0" >/tmp/config && exec haproxy -f /tmp/config', config]
    workloads.apply(deployment("haproxy", "node1", image=servers_image, command=command))
    return workloads.address("haproxy")


def test_the_application_sees_its_client_and_rolls_without_a_failure(cluster, workloads, balancer, proxy):
    web = next(yaml.safe_load_all((CHECKOUT / "docs/inject/web.yaml").read_text()))
    web["spec"]["replicas"] = 2
    pod = web["spec"]["template"]["spec"]
    pod["containers"][0]["image"] = MESHNET
    # With a shell as process 1, the server ends on SIGTERM at once, as most do.
    pod["containers"][0]["command"][:0] = ["sh", "-c", 'trap exit TERM; "$@" & wait', "sh"]
    pod["containers"][0]["readinessProbe"] |= {"periodSeconds": 2, "timeoutSeconds": 10}
    # The range includes the addresses from which the kubelets probe.
    workloads.apply(workloads.inject(web, "--proxy-protocol", "10.244.0.0/16", *proxy))

    url = f"{balancer}:{PORT}/first"
    wait_until(lambda: cluster.on("control", "curl", "-sm9", url, check=False), "HAProxy doesn't reach the Service")
    log = workloads.kubectl("logs", "-l", "app=web", "-c", "app", "--tail=-1")
    assert {line.split()[0] for line in log.splitlines() if "GET /first" in line} == {CONTROL_ADDRESS}

    if not proxy:  # Envoy only counts these
        address = workloads.address("web")
        workloads.kubectl("exec", "deploy/haproxy", "--", "bash", "-c", f"echo GET >/dev/tcp/{address}/{PORT}")
        proxy_log = ("logs", "-l", "app=web", "-c", "meshnet-proxy")
        wait_until(lambda: "no PROXY header" in workloads.kubectl(*proxy_log), "the refusal isn't logged", 30)

    old_pods = {pod["metadata"]["name"] for pod in workloads.pods("web")}
    command = cluster.client_command("python3", "-c", LOAD, balancer, str(PORT))
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as load:
        workloads.kubectl("rollout", "restart", "deployment/web")
        workloads.kubectl("rollout", "status", "deployment/web", f"--timeout={TIMEOUT_SECONDS}s")
        wait_until(lambda: not old_pods & set(workloads.kubectl("get", "pods").split()), "an old pod is still there")
        results = json.loads(load.communicate(timeout=60)[0])
    print(results)
    assert list(results) == ["200"] and results["200"] > 50
