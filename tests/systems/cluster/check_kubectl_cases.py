"""`kubectl meshnet` on unhealthy pods and unusual Services. Real requests judge what it says."""

import json
import sys

import pytest
from cluster_build import MESHNET
from cluster_control import CONTROL_ADDRESS, NODES, wait_until
from cluster_workloads import PORT, Workloads, deployment, service
from cluster_workloads import SERVER as ECHO

SERVER = f"""
import select, signal, socket, sys
signal.signal(signal.SIGTERM, signal.SIG_IGN if sys.argv[1:] else lambda *_: sys.exit())
tcp, udp = socket.create_server(("", {PORT})), socket.socket(type=socket.SOCK_DGRAM)
udp.bind(("", {PORT}))
while True:
    if tcp in select.select([tcp, udp], [], [])[0]:
        sock, peer = tcp.accept()
        sock.send(peer[0].encode())
        sock.close()
    else:
        peer = udp.recvfrom(99)[1]
        udp.sendto(peer[0].encode(), peer)
"""
REQUESTS = """
import json, socket, sys
def ask(transport, source, address, port):
    with socket.socket(type=socket.SOCK_DGRAM if transport == "udp" else socket.SOCK_STREAM) as sock:
        sock.settimeout(3)
        try:
            sock.bind((source, 0))
            sock.connect((address, port))
            if transport == "udp":
                sock.send(b"?")
            return sock.recv(99).decode()
        except OSError:
            return ""
print(json.dumps([ask(*request) for request in json.loads(sys.argv[1])]))
"""
NAMED_PORT = [{"name": "http", "containerPort": PORT}]
GATEWAY_API = "gateway.networking.k8s.io"


@pytest.fixture(scope="module")
def shop(cluster):
    """A proxied, a plain and a hostNetwork server on node2, and a client on each node."""
    shop = Workloads(cluster, cluster.create_namespace("check"))
    on_host = server("on-host", "node2")
    on_host["spec"]["template"]["spec"]["hostNetwork"] = True
    try:
        shop.apply(
            shop.inject(server("web", "node2", ports=NAMED_PORT)),
            server("plain", "node2", replicas=2),
            on_host,
            *(deployment(f"client-{node}", node) for node in NODES),
        )
        yield shop
    finally:
        cluster.delete_namespace(shop.namespace)


def server(name, node, *arguments, **options):
    return deployment(name, node, command=["python3", "-ISc", SERVER, *arguments], **options)


def ports(*targets, **more):
    return [{"name": f"p{index}", "port": 80 + index, "targetPort": one, **more} for index, one in enumerate(targets)]


def plugin(workloads, *arguments):
    argv = ("kubectl", "meshnet", "-n", workloads.namespace, f"--image={MESHNET}", "-o", "json", *arguments)
    result = workloads.cluster.client(*argv, check=False)
    assert result.stdout, result.stderr
    return result.returncode, json.loads(result.stdout)


def publish(workloads, *manifests):
    """Apply Services, and wait until both nodes have their rules: those of a later Service prove it."""
    workloads.kubectl("apply", "-f", "-", stdin="\n".join(map(json.dumps, manifests)))
    path = f"/api/v1/namespaces/{workloads.namespace}/services"
    marker = service("", "client-node1") | {"metadata": {"generateName": "marker-"}}
    address = workloads.cluster.api("POST", path, marker)["spec"]["clusterIP"]
    for node, source in NODES.items():
        client = {"name": node, "node": node, "address": source, "is_host_network": True}
        wait_until(lambda client=client: ask(workloads, client, [("tcp", address, 80)])[0], "no rules")


def ask(workloads, client, targets):
    """Return the address that the server saw, or "", for each (transport, address, port)."""
    source = client["address"] if client["node"] else ""
    command = ("-ISc", REQUESTS, json.dumps([(transport, source, *rest) for transport, *rest in targets]))
    cluster = workloads.cluster
    if client["node"] and not client["is_host_network"]:
        pod = client["name"].partition("/")[2]
        return json.loads(workloads.kubectl("exec", pod, "-c", "app", "--", "python3", *command))
    namespace = cluster.file(client["node"] or "control", "").with_name("ns") / "net"
    return json.loads(cluster.client("nsenter", f"--net={namespace}", sys.executable, *command).stdout)


def judged(workloads, name, *arguments):
    """Run explain, compare each entrance with a real request, and return (exit code, report)."""
    code, report = plugin(workloads, "explain", f"svc/{name}", *arguments)
    predictions = {}
    for path in report["paths"]:
        entrance = path["entrance"]
        assert path["result"] != "unknown", path
        target = (entrance["transport"], entrance["address"], entrance["port"])
        by_target = predictions.setdefault(json.dumps(entrance["client"]), {})
        by_target.setdefault(target, set()).add((path["app_sees"] or "").replace("192.0.2.1", CONTROL_ADDRESS))
    for client, by_target in predictions.items():
        for target, seen in zip(by_target, ask(workloads, json.loads(client), list(by_target)), strict=True):
            assert seen in by_target[target], (name, client, target)
    return code, report


def endings(report):
    return {path["hops"][-1]["action"] for path in report["paths"] if path["result"] == "fails"}


def test_a_wrong_target_port_is_the_cause(shop, proxy_mode):
    causes = {
        "by-name": ("web", "htttp", f'targetPort "htttp" is not the name of a TCP port of {shop.namespace}/web-'),
        "proxied": ("web", 8081, "8081/tcp, which is the Service's targetPort; the application listens on 8080/tcp"),
        "direct": ("plain", 8081, "8081/tcp, which is the Service's targetPort; the application listens on 8080/tcp"),
        "on-host": ("on-host", 8081, "8081/tcp, which is the Service's targetPort"),
    }
    services = [service(name, app, type="NodePort", ports=ports(target)) for name, (app, target, _) in causes.items()]
    publish(shop, *services, service("partly", "web", ports=ports("http", "htttp")))
    for name, (_, _, cause) in causes.items():
        code, report = judged(shop, name)
        assert code == 1 and all(cause in ending for ending in endings(report)), report
    code, report = judged(shop, "partly")
    assert (code, len(endings(report))) == (0, 1)


def test_doctor_reports_a_service_port_on_localhost(workloads):
    def on_localhost(name, targeted=PORT):
        """Its other port is public, so only the Service shows that this one should be."""
        script = f"import socket; other = socket.create_server(('', 9090))\n{ECHO}"
        manifest = deployment(name, "node1", command=["python3", "-ISc", script, "127.0.0.1"], ports=NAMED_PORT)
        return manifest, service(name, name, ports=ports(targeted))

    manifests = {name: on_localhost(name) for name in ("proxied", "relayed")}
    to_loopback = {"mode": "redirect", "originalSource": False, "connectTo": "loopback", "ports": [PORT]}
    workloads.apply(
        *on_localhost("plain", "http"),
        *on_localhost("private", 9090),
        workloads.inject(manifests["proxied"][0]),
        workloads.inject(manifests["relayed"][0], spec={"inbound": to_loopback}),
        *(one for _, one in manifests.values()),
    )
    assert workloads.seen(workloads.address("relayed"))
    for name in ("plain", "private", "proxied"):
        assert workloads.seen("127.0.0.1", pod=f"deploy/{name}")
    code, report = plugin(workloads, "doctor")
    broken = {row["name"].split("/")[1].split("-")[0] for row in report["pods"] if "service-port" in row["findings"]}
    assert (code, broken) == (1, {"plain", "proxied"})
    assert not any(workloads.ask(workloads.address(name)) for name in broken)


def test_session_affinity_is_decided(shop, proxy_mode):
    both = [*ports(PORT), {"name": "udp", "port": 80, "targetPort": PORT, "protocol": "UDP"}]
    publish(shop, service("sticky", "plain", type="NodePort", sessionAffinity="ClientIP", ports=both))
    for _ in ("new clients", "returning clients"):
        code, report = judged(shop, "sticky")
        assert (code, {path["result"] for path in report["paths"]}) == (0, {"works"})


def test_clients_on_a_node(shop, proxy_mode):
    local = {"externalTrafficPolicy": "Local", "internalTrafficPolicy": "Local"}
    publish(
        shop,
        service("web", "web", type="NodePort", externalIPs=["198.51.100.7"]),
        service("local", "plain", type="NodePort", **local),
        service("host", "on-host", type="NodePort"),
    )
    pod = f"pod/{shop.pods('on-host')[0]['metadata']['name']}"
    for name, client in (
        ("web", NODES["node1"]),
        ("web", pod),
        ("web", "10.244.2.1"),
        ("host", "node/node1"),
        ("host", pod),
    ):
        code, report = judged(shop, name, f"--from={client}")
        assert (code, {path["result"] for path in report["paths"]}) == (0, {"works"})
        assert {"ClusterIP", "NodePort"} <= {path["entrance"]["kind"] for path in report["paths"]}
    (ending,) = endings(judged(shop, "local", f"--from={NODES['node1']}")[1])
    assert "internalTrafficPolicy: Local" in ending
    assert judged(shop, "local", f"--from={shop.address('client-node1')}")[0] == 1


def test_services_without_a_selector_or_an_address(shop, proxy_mode):
    def by_hand(name, port_name, *addresses):
        metadata = {"name": name, "labels": {"kubernetes.io/service-name": name}}
        endpoints = {
            "endpoints": [{"addresses": [one]} for one in addresses],
            "ports": [{"name": port_name, "port": PORT}],
        }
        head = {"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4"}
        return service(name, "", selector=None, ports=ports(PORT)), head | {"metadata": metadata} | endpoints

    publish(
        shop,
        *by_hand("manual", "p0", shop.address("web"), NODES["node2"]),
        *by_hand("misnamed", "other", shop.address("web")),
        service("headless", "web", clusterIP="None", ports=ports(8081)),
    )
    code, report = judged(shop, "manual")
    assert (code, {path["endpoint"].partition("-")[0] for path in report["paths"]}) == (0, {"check", NODES["node2"]})
    for name, cause in (("misnamed", 'no EndpointSlice has a TCP port named "p0"'), ("headless", "targetPort")):
        code, report = judged(shop, name)
        assert code == 1 and all(cause in ending for ending in endings(report)), report


def test_terminating_endpoints_serve_where_no_other_does(workloads, proxy_mode, request):
    old, new = workloads.inject(server("old", "node1", "ignore SIGTERM")), server("new", "node2")
    old["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] = 900
    for manifest in (old, new):
        manifest["spec"]["template"]["metadata"]["labels"]["tier"] = "web"
    workloads.apply(old, new, *(deployment(f"client-{node}", node) for node in NODES))
    stop = ("exec", workloads.pods("old")[0]["metadata"]["name"], "-c", "app", "--", "sh", "-c", "kill -INT 1")
    request.addfinalizer(lambda: workloads.kubectl(*stop, check=False))  # a grace period can't be shortened
    workloads.kubectl("scale", "deploy/old", "--replicas=0")
    wait_until(lambda: not workloads.pods("old"), "the pod is not terminating")
    both = {"selector": {"tier": "web"}, "type": "NodePort", "externalTrafficPolicy": "Local"}
    publish(workloads, service("only", "old", type="NodePort"), service("both", "", **both))
    code, report = judged(workloads, "only")
    assert (code, {path["result"] for path in report["paths"]}) == (0, {"works"})
    reached = {
        (path["entrance"]["kind"], path["entrance"]["node"])
        for path in judged(workloads, "both")[1]["paths"]
        if "/old-" in path["endpoint"]
    }
    assert reached == {("NodePort", "node1")}


@pytest.fixture
def http_routes(cluster):
    """The Gateway API's HTTPRoute, without its schema."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    spec = {"group": GATEWAY_API, "scope": "Namespaced", "names": {"kind": "HTTPRoute", "plural": "httproutes"}}
    spec["versions"] = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
    name, path = f"httproutes.{GATEWAY_API}", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
    metadata = {"name": name, "annotations": {"api-approved.kubernetes.io": "unapproved, for a test"}}
    cluster.api("POST", path, {"metadata": metadata, "spec": spec})
    cluster.kubectl("wait", "--for=condition=Established", f"crd/{name}")
    yield f"/apis/{GATEWAY_API}/v1"
    cluster.api("DELETE", f"{path}/{name}")


def test_ingresses_and_routes_are_named(shop, namespace, http_routes):
    publish(shop, service("fronted", "web"))
    shop.kubectl("create", "ingress", "front", "--rule=shop.example/*=fronted:80")
    shop.kubectl("create", "ingress", "other", "--rule=other.example/*=other:80")
    backend = {"name": "fronted", "namespace": shop.namespace, "port": 80}
    spec = {"parentRefs": [{"name": "gateway"}], "rules": [{"backendRefs": [backend]}]}
    route = {"apiVersion": f"{GATEWAY_API}/v1", "kind": "HTTPRoute", "metadata": {"name": "far"}, "spec": spec}
    shop.cluster.api("POST", f"{http_routes}/namespaces/{namespace}/httproutes", route)
    code, report = plugin(shop, "explain", "svc/fronted")
    hops = [(hop["kind"], hop["name"]) for hop in report["front_proxies"] if "inject --forwarded-for" in hop["fix"]]
    assert hops == [("Ingress", f"{shop.namespace}/front"), ("HTTPRoute", f"{namespace}/far")]
    assert (code, report["unseen"]) == (0, [])

    role = shop.namespace
    resources = "--resource=pods,pods/log,jobs,services,endpointslices,nodes"
    shop.kubectl("create", "clusterrole", role, "--verb=get,list,create,delete", resources)
    shop.kubectl("create", "clusterrolebinding", role, f"--clusterrole={role}", f"--user={role}")
    try:
        code, report = plugin(shop, "explain", "svc/fronted", f"--as={role}")
    finally:
        shop.kubectl("delete", "clusterrole,clusterrolebinding", role)
    assert (code, report["front_proxies"], len(report["unseen"])) == (0, [], 2)


def test_unhealthy_pods_are_never_ok(workloads):
    def unwatched(name):
        """Return a pod whose proxy the kubelet doesn't restart, as in 0.2.0."""
        manifest = workloads.inject(deployment(name, "node1"))
        containers = manifest["spec"]["template"]["spec"]["initContainers"]
        proxy = next(container for container in containers if container["name"] == "meshnet-proxy")
        proxy.pop("livenessProbe", None)
        return manifest

    workloads.apply(
        unwatched("stopped"), unwatched("frozen"), unwatched("healthy"), deployment("client-node1", "node1")
    )
    greedy = deployment("greedy", "node2", command=["python3", "-m", "http.server", "15021"])
    unready = deployment("unready", "node2", readinessProbe={"tcpSocket": {"port": 9}})
    publish(
        workloads,
        workloads.inject(greedy),
        workloads.inject(unready),
        *(service(one, one) for one in ("stopped", "frozen")),
    )
    wait_until(lambda: workloads.pods("unready")[0]["status"]["phase"] == "Running", "the pod has not started")
    wait_until(lambda: "CrashLoopBackOff" in json.dumps(workloads.pods("greedy")), "the application doesn't crash")

    def task(app, *verb):
        statuses = workloads.pods(app)[0]["status"]["initContainerStatuses"]
        container = next(one["containerID"] for one in statuses if one["name"] == "meshnet-proxy")
        workloads.cluster.on("node1", "ctr", "-n", "k8s.io", "tasks", *verb, container.rpartition("/")[2])

    task("stopped", "kill", "--all", "--signal=SIGSTOP")
    task("frozen", "pause")  # it looks like a proxy that hangs
    try:
        code, report = plugin(workloads, "doctor")
        for name, cause in (("stopped", "is stopped"), ("frozen", "accepts no connections")):
            explain_code, explanation = judged(workloads, name, f"--from={workloads.address('client-node1')}")
            assert explain_code == 1 and all(cause in ending for ending in endings(explanation)), explanation
    finally:
        task("stopped", "kill", "--all", "--signal=SIGCONT")
        task("frozen", "resume")
    findings = {row["name"].split("/")[1].split("-")[0]: row["findings"] for row in report["pods"]}
    assert code == 1 and findings == {
        "stopped": ["proxy-stalled"],
        "frozen": ["proxy-stalled"],
        "greedy": ["port-taken"],
        "unready": ["not-ready"],
        "healthy": [],
        "client": [],
    }
    assert workloads.seen(workloads.address("stopped")) == CONTROL_ADDRESS
    assert plugin(workloads, "doctor", "deploy/stopped", "deploy/frozen")[1]["healthy"]
