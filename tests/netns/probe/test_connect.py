"""verify --connect makes real connections, and the programs' faults are named with a fix."""

import contextlib
import json
import signal
import socket
import sys
from dataclasses import replace

import pytest

import meshnet
from meshnet.core.kernel import links
from meshnet.core.model.errors import InvalidValue, UsageError
from tests.netns.probe.running_pods import APP_PORT, RunningPod, Setup
from tests.netns.rigging.commands import meshnet as command
from tests.netns.rigging.pods import LOOPBACK, POD
from tests.netns.rigging.servers import Servers
from tests.netns.rigging.shell import sh
from tests.netns.rigging.snapshot import snapshot
from tests.netns.rigging.specs import host, spec
from tests.running import background, run_command
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.needs("envoy", "dnsmasq")]

KEPT = Setup(proxy="plain", families=(4,))
HIDDEN = Setup(proxy="plain", families=(4,), mode="redirect", keeps_source=False)
APPLICATION = """
import socketserver, sys
class Handler(socketserver.BaseRequestHandler):
    def handle(self):
        print("client", self.client_address[0], flush=True)
        if sys.argv[1] == "greets":
            self.request.send(b"hello")
        while sys.argv[1] == "answers" and (data := self.request.recv(4096)):
            print("request", data.split()[0].decode(), flush=True)
            self.request.send(b"HTTP/1.1 200 OK\\r\\nContent-Length: 0\\r\\n\\r\\n")
server = socketserver.ThreadingTCPServer(("", 9000), Handler)
print("ready", flush=True)
server.serve_forever()
"""


@pytest.fixture
def start(pod, tmp_path):
    with contextlib.ExitStack() as stack:
        yield lambda setup: stack.enter_context(RunningPod(pod, setup, tmp_path)).start()


@contextlib.contextmanager
def application(pod, folder, habit):
    """Serve port 9000. Yield the process, and a function that returns its log."""
    log = folder / f"{habit}.log"
    with background([sys.executable, "-c", APPLICATION, habit], namespace=pod.pod, log=log) as process:
        wait_until(lambda: "ready" in log.read_text())
        yield process, lambda: log.read_text().splitlines()[1:]


def connect(pod, port=APP_PORT, **options):
    result = meshnet.verify(netns=pod.name, connect=port, **options)
    (connection,) = result.connections
    assert bool(result) == (connection.status != "failed"), result.text(verbose=False)
    return connection


def faults(pod):
    return {fault.kind: fault.fix for fault in meshnet.verify(netns=pod.name).program_faults}


@pytest.mark.parametrize("habit", ["answers", "greets", "closes"])
@pytest.mark.parametrize("setup", [KEPT, HIDDEN], ids=["kept", "hidden"])
def test_the_application_sees_the_control_and_two_clients(pod, start, tmp_path, setup, habit):
    start(setup)
    links.write_sysctl(pod.pod, "net.ipv4.conf.eth0.rp_filter", 1)
    before = snapshot(pod.pod)
    with application(pod, tmp_path, habit) as (_, log):
        connection = connect(pod, 9000)
        assert connection.application_saw == (connection.client if setup.keeps_source else "127.0.0.6")
        clients = [line.split()[1] for line in log() if line.startswith("client")]
        assert clients[0] == POD[4] and connection.application_saw in clients
        assert len(clients) == 3 or habit != "answers"  # a late greeting costs another control
        assert log().count("request GET") == (3 if habit == "answers" else 0)
    assert snapshot(pod.pod) == before


def test_an_http_listener_that_reuses_its_connection(pod, start, tmp_path):
    running = start(replace(HIDDEN, proxy="envoy"))
    running.start_proxy(envoy_flags=("--http", "9000"))
    with application(pod, tmp_path, "answers") as (_, log):
        assert [connect(pod, 9000).application_saw for _ in range(2)] == ["127.0.0.6"] * 2
        # The proxy sends four of the requests, and closes its connection after a second without one.
        assert log().count("client 127.0.0.6") < 4 and log().count("request GET") == 6
    assert "no application listens" in connect(pod, 9000).problem


@pytest.mark.parametrize("proxy", ["embedded", "envoy"])
def test_a_proxy_header_names_the_client(pod, start, proxy):
    running = start(replace(KEPT, proxy=proxy))
    running.start_proxy(inbound={"clientAddress": "proxy-protocol", "trustedPeers": ["10.9.0.0/16"]})
    connection = connect(pod, spec=running.proxy_spec)
    assert connection.status == "passed" and connection.application_saw.startswith("203.0.113.")


def test_the_command_reports_each_port(pod, start):
    start(replace(KEPT, families=(6,)))
    with Servers(pod.pod) as servers:
        servers.start("stuck", 1000, 15020)
        ports = ("--connect=8080", "--connect=15020", "--connect=81")
        result = command("verify", "--netns", pod.name, "-o", "json", *ports)
    report = json.loads(result.out)
    assert result.code == 1 and [entry["status"] for entry in report["connections"]] == ["passed", "failed", "failed"]
    assert [stage["status"] for stage in report["stages"]] == ["passed", "passed", "passed", "failed"]


def test_nat_may_hide_a_client_that_the_spec_does_not_keep(pod, start):
    running = start(HIDDEN)
    sh(pod.pod, f"iptables -t nat -I INPUT -j SNAT --to-source {POD[4]}")
    assert not running.wrong_requests(10) and connect(pod).status == "passed"


def test_nothing_stands_in(pod, start):
    running = start(HIDDEN)
    running.start_servers(LOOPBACK)
    assert connect(pod).problem.endswith("is refused: the application listens on 127.0.0.1:8080")
    running.stop_proxy()
    assert connect(pod).problem == "no proxy listens on port 15006"
    assert meshnet.verify(netns=pod.name).answer.endswith("; no proxy is running")


@pytest.mark.long
def test_stopped_programs_fail_beside_health_probes(pod, start, tmp_path):
    running = start(HIDDEN)
    probe = "import socket, time\nfor _ in range(600):\n"
    probe += f" socket.create_connection(('{POD[4]}', 9000), 9, ('127.0.0.6', 0)).recv(9); time.sleep(0.3)"
    with application(pod, tmp_path, "greets") as (process, _):
        with background([sys.executable, "-c", probe], namespace=pod.pod):
            running.proxy.send_signal(signal.SIGSTOP)
            assert connect(pod, 9000).problem.endswith("the proxy does not pass a silent client on")
        running.start_proxy()
        process.send_signal(signal.SIGSTOP)
        assert "does not take" in connect(pod, 9000).problem


@pytest.mark.needs("openssl")
@pytest.mark.parametrize("has_admin", [True, False])
def test_mutual_tls_is_neither_working_nor_broken(pod, start, tmp_path, has_admin):
    options = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-subj", "/CN=pod", "-keyout", "-"]
    pem = {"inline_string": run_command(["openssl", "req", "-x509", *options]).stdout}
    context = {
        "@type": "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext",
        "require_client_certificate": True,
        "common_tls_context": {
            "tls_certificates": [{"certificate_chain": pem, "private_key": pem}],
            "validation_context": {"trusted_ca": pem},
        },
    }

    def demand_certificates(config):
        if not has_admin:
            del config["admin"]
        (inbound,) = (entry for entry in config["static_resources"]["listeners"] if entry["name"] == "virtualInbound")
        for chain in inbound["filter_chains"]:
            chain["transport_socket"] = {"name": "tls", "typed_config": context}

    start(replace(KEPT, proxy="envoy")).start_proxy(edit_envoy=demand_certificates)
    result = meshnet.verify(netns=pod.name, connect=APP_PORT)
    assert result and result.answer.startswith("the rules are right, but port 8080 could not be tested"), result.answer
    assert "mutual TLS" in result.answer and result.stages[-1].status == "skipped"


@pytest.mark.parametrize(("proxy", "advice"), [("envoy", "original_src"), ("embedded", "restart")])
def test_an_idle_proxys_configuration_shows_its_fault(pod, start, proxy, advice):
    running = start(replace(KEPT, proxy=proxy))
    running.start_proxy(inbound={"originalSource": False})
    assert advice in faults(pod)["hidden-client"]
    running.start_proxy(marks={"inbound": 7})
    assert advice in faults(pod)["wrong-mark"]


def test_an_unknown_proxys_sockets_show_its_fault(pod, start):
    running = start(KEPT)

    @contextlib.contextmanager
    def client(namespace, source=""):
        with namespace.entered():
            sock = socket.create_connection((POD[4], APP_PORT), 10, (source, 0))
        with sock:
            yield

    with client(pod.pod, "127.0.0.6"), client(pod.client):
        assert meshnet.verify(netns=pod.name)
    running.start_proxy(inbound={"originalSource": False})
    with client(pod.client):
        assert list(faults(pod)) == ["hidden-client"]
    running.start_proxy(marks={"inbound": 0})
    with client(pod.client):
        assert "SO_MARK to 1337" in faults(pod)["wrong-mark"]
        assert any("SO_MARK to 1337" in finding.fix for finding in meshnet.doctor(netns=pod.name).findings)


def test_ids_and_capabilities(pod):
    meshnet.apply(spec("families: [ipv4]\ninbound: {mode: redirect}"), netns=pod.name)
    with Servers(pod.pod) as servers:
        servers.start("proxy", 1500, 15001, 15006)
        assert list(faults(pod)) == ["no-capability", "wrong-id"]
        servers.stop()
        servers.start("proxy", 1337, 15001, 15006, net_admin=True)
        servers.start("agent", 1337, 15020)
        assert meshnet.verify(netns=pod.name)
        servers.start("web", 1000, 8080, gid=1337)
        assert list(faults(pod)) == ["bypass"]


@pytest.mark.parametrize("hook", ["input priority 0", "prerouting priority -300"])
def test_a_firewall_may_drop_only_unused_ports(pod, start, hook):
    running = start(KEPT)
    rules = "iif lo accept; tcp flags != syn accept; iifname eth0 tcp dport 8080 accept; meta l4proto udp accept"
    sh(pod.pod, f"nft 'table inet wall {{ chain c {{ type filter hook {hook}; policy drop; {rules}; }}; }}'")
    assert not running.wrong_requests(10) and connect(pod).status == "passed"
    with Servers(pod.pod) as servers:
        servers.start("web", 1000, 9000)
        assert "the policy of inet wall" in meshnet.verify(netns=pod.name).answer
    running.stop_proxy()
    running.start_servers(None)
    assert meshnet.verify(netns=pod.name)


def test_what_cannot_be_connected_to(pod):
    for ports in (0, [65536], "80 ", [True]):
        with pytest.raises(InvalidValue, match="connect"):
            meshnet.verify(netns=pod.name, connect=ports)
    with pytest.raises(UsageError, match="Host spec"):
        meshnet.verify(host("rules: [{from: {users: [5]}, action: reject}]"), netns=pod.name, connect=80)
