"""verify --reach names the step at which a real server is lost, and --connect PORT/PATH demands a good answer."""

import contextlib
import json
import sys
from dataclasses import replace

import pytest

import meshnet
from meshnet.api import verifier
from tests.netns.probe import envoy_edits as edits
from tests.netns.probe.running_pods import DNS_SERVER, RunningPod, Setup
from tests.netns.rigging.commands import as_user
from tests.netns.rigging.commands import meshnet as command
from tests.netns.rigging.pods import CLIENT, ELSEWHERE
from tests.netns.rigging.shell import sh
from tests.running import background
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.needs("envoy", "dnsmasq", "openssl")]
long = pytest.mark.long

ENVOY = Setup(proxy="envoy", families=(4,), protocol="http")
SERVER = """
import socket, socketserver, time
def http(status): return b"HTTP/1.1 %d X\\r\\nContent-Length: 0\\r\\n\\r\\n" % status
class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        read, send = self.rfile.read1, self.wfile.write
        {}
class Server(socketserver.ThreadingTCPServer):
    address_family, allow_reuse_address = socket.AF_INET6, True
server = Server(("::", 9000), Handler)
print("ready", flush=True)
server.serve_forever()
"""
WEB = "send(http(200 if read().startswith(b'GET') else 400))"
HTTP2_ONLY = (
    "read().startswith(b'PRI') and (send(bytes([0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0, 1, 1, 5, 0, 0, 0, 1, 0x88])), "
    "list(iter(read, b'')))"
)
SERVER_ADDRESS = f"{ELSEWHERE[4]}:9000"


class World(contextlib.ExitStack):
    """A running pod, whose application has its own resolv.conf."""

    def __init__(self, pod, folder):
        super().__init__()
        self.pod = pod
        self.folder = folder

    def start(self, setup):
        running = self.enter_context(RunningPod(self.pod, setup, self.folder)).start()
        running.start_servers(None)  # so that the only application is this test's
        return running

    def start_resolver(self):
        record = f"--host-record=db.shop.test,{ELSEWHERE[4]},{ELSEWHERE[6]}"
        argv = (*DNS_SERVER, f"--listen-address={CLIENT[4]}", record, "--local=/test/")
        self._run(self.pod.client, argv, "started")
        file = self.folder / "resolv.conf"
        file.write_text(f"nameserver {CLIENT[4]}\nsearch other.test shop.test\n")
        mount = ("unshare", "-m", "sh", "-c", 'mount --bind "$0" /etc/resolv.conf && exec "$@"', file)
        self.serve(self.pod.pod, WEB, (*mount, *as_user(1000)))

    def serve(self, namespace, handler, prefix=()):
        self._run(namespace, (*prefix, sys.executable, "-IS", "-c", SERVER.format(handler)), "ready")

    def _run(self, namespace, argv, ready):
        log = self.folder / f"{len(list(self.folder.iterdir()))}.log"
        process = self.enter_context(background(argv, namespace=namespace, log=log))
        wait_until(lambda: ready in log.read_text(), process=process, explain=log.read_text)

    def reach(self, destination):
        result = meshnet.verify(netns=self.pod.name, reach=destination)
        print(*result.destinations, sep="\n")
        return [(entry.status, entry.step) for entry in result.destinations]


@pytest.fixture
def world(pod, tmp_path, monkeypatch):
    monkeypatch.setattr(verifier, "STAGES", {"connect": verifier.STAGES["connect"]})  # the others take longer
    with World(pod, tmp_path) as world:
        yield world


def test_a_name_is_reached_in_each_family_and_nothing_else_is_contacted(pod, world):
    world.start(replace(ENVOY, families=(4, 6)))
    world.start_resolver()
    world.serve(pod.client, WEB)
    others = "iifname eth0 meta l4proto { tcp, udp } th dport != { 53, 9000 } counter"
    sh(pod.client, f"nft 'table inet seen {{ chain c {{ type filter hook prerouting priority 0; {others}; }}; }}'")
    result = command("verify", "--netns", pod.name, "--reach", "db:9000", "--connect", "9000/ok", "-o", "json")
    report = json.loads(result.out)
    assert result.code == 0 and report["answer"].endswith("the pod reaches db:9000"), report["answer"]
    reached = [(entry["address"], entry["step"], entry["answer"]) for entry in report["destinations"]]
    assert reached == [(ELSEWHERE[family], "proxy", "HTTP 200") for family in (4, 6)]
    assert all(entry["packet_bytes"] > 1400 for entry in report["destinations"])
    assert "packets 0 " in sh(pod.client, "nft list table inet seen")
    assert world.reach("nobody.test:9000") == [("failed", "lookup")]


@pytest.mark.parametrize(
    ("place", "fault", "step"),
    [
        ("pod", "iptables -I OUTPUT -p tcp --dport 15001 -m owner --uid-owner 1000 -j REJECT", "proxy"),
        pytest.param("client", "ip link set eth0 mtu 1280", "network", marks=long),
        pytest.param("client", "iptables -I INPUT -p tcp --dport 9000 -j DROP", "network", marks=long),
        pytest.param("client", "iptables -I INPUT -p udp --dport 53 -j DROP", "lookup", marks=long),
        pytest.param("pod", "iptables -t nat -I OUTPUT -p tcp --dport 9000 -j ACCEPT", "proxy", marks=long),
    ],
)
def test_a_failure_names_its_step(pod, world, place, fault, step):
    world.start(ENVOY)
    world.start_resolver()
    world.serve(pod.client, WEB)
    if "mtu" in fault:  # the server announces the usual size, as one beyond a narrow link does
        sh(pod.client, "ip route replace 10.77.0.0/24 dev eth0 advmss 1460")
    sh(getattr(pod, place), fault)
    assert world.reach("db:9000") == [("failed", step)]


@long
@pytest.mark.parametrize(
    "handler",
    [WEB, "send(b'220 hello\\n'); read()", "send(b'hello')", "read()", "pass", "time.sleep(20)", "send(read())"],
)
def test_each_kind_of_server_is_reached_until_the_proxy_refuses(pod, world, handler):
    running = world.start(ENVOY)
    world.serve(pod.client, handler)
    assert world.reach(SERVER_ADDRESS) == [("passed", "proxy")]
    running.start_proxy(edit_envoy=edits.send_outbound_to)
    assert world.reach(SERVER_ADDRESS) == [("failed", "proxy")]


@long
@pytest.mark.parametrize(
    ("handler", "flags", "status", "advice"),
    [
        ("read()", (), "failed", ""),
        ("read(); send(http(500))", (), "failed", ""),
        ("read(); time.sleep(4); send(http(204))", (), "passed", ""),
        ("read(); send(http(103) + http(302))", ("--http", "9000"), "passed", ""),
        (HTTP2_ONLY, (), "passed", ""),
        (HTTP2_ONLY, ("--http", "9000"), "failed", "--http2 9000"),
    ],
)
def test_a_path_must_answer(pod, world, handler, flags, status, advice):
    world.start(ENVOY).start_proxy(envoy_flags=flags)
    world.serve(pod.pod, handler)
    (connection,) = meshnet.verify(netns=pod.name, connect="9000/healthz").connections
    assert connection.status == status and advice in connection.fix, connection


@pytest.mark.parametrize("backend", ["iptables-nft", pytest.param("iptables-legacy", marks=long)])
def test_a_pod_with_dockers_bridge_passes(pod, scratch, tmp_path, backend):
    inner = scratch()
    sh(pod.pod, "ip link add docker0 up type bridge")
    sh(pod.pod, f"ip link add port up master docker0 type veth peer name eth0 netns {inner.ref.text}")
    sh(inner, "ip link set eth0 up")
    sh(pod.pod, "ip address add 172.17.0.1/16 dev docker0; sysctl -qew net.bridge.bridge-nf-call-iptables=0")
    sh(pod.pod, f"{backend} -t nat -A POSTROUTING -s 172.17.0.0/16 ! -o docker0 -j MASQUERADE")
    with World(pod, tmp_path) as world:
        world.start(replace(ENVOY, backend=backend))
        world.serve(pod.pod, WEB)
        world.serve(pod.client, WEB)
        result = meshnet.verify(netns=pod.name, connect="9000/", reach=SERVER_ADDRESS)
    assert result.ok and not result.has_untested_legs, result.text(verbose=False)
