"""verify --connect compares with a direct connection, covers outbound traffic and DNS, and passes working pods."""

import contextlib
import sys
from dataclasses import replace
from functools import partial

import pytest

import meshnet
from meshnet.api import verifier
from tests.netns.probe import envoy_edits as edits
from tests.netns.probe.program_faults import dns_faults, inbound_faults, outbound_faults
from tests.netns.probe.protocols import PROTOCOLS
from tests.netns.probe.running_pods import APP_PORT, SERVER_PORT, RunningPod, Setup
from tests.netns.rigging.pods import ELSEWHERE
from tests.netns.rigging.shell import sh
from tests.netns.rigging.snapshot import snapshot
from tests.netns.rigging.specs import spec
from tests.running import background
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.needs("envoy", "dnsmasq", "openssl")]
long = pytest.mark.long

ENVOY = Setup(proxy="envoy", families=(4,), protocol="http")
HIDDEN = replace(ENVOY, mode="redirect", keeps_source=False)
SERVER = """
import socketserver, time
def http(status): return b"HTTP/1.1 %d X\\r\\nContent-Length: 0\\r\\n\\r\\n" % status
class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        client, read, line, send = self.client_address[0], self.rfile.read1, self.rfile.readline, self.wfile.write
        {}
socketserver.TCPServer.allow_reuse_address = True
server = socketserver.ThreadingTCPServer(("", 9000), Handler)
print("ready", flush=True)
server.serve_forever()
"""
SETTINGS = "send(bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])); read(); read()"
NEEDS_HEADER = "send(http(200 if line().startswith(b'PROXY') and read() else 400))"
ALLOWLIST = "read(); send(http(200 if client.startswith('10.') else 403))"
NOT_FOUND = "send(http(404 if read().startswith(b'GET') else 400))"
ECHO = "[send(data) for data in iter(read, b'')]"
SLOW_GREETING = "time.sleep(1); send(b'220 hello\\n'); read()"
SLOW_ANSWER = "read(); time.sleep(4); send(http(200))"
UNKNOWN_HOST = "read().startswith(b'GET') or send(http(400))"
COMMANDS = "[send(b'ERROR\\r\\n') for _ in iter(line, b'')]"
HEADER = {"edit_envoy": edits.send_proxy_header}
HTTP = {"envoy_flags": ("--http", "9000")}


@pytest.fixture
def start(pod, tmp_path):
    with contextlib.ExitStack() as stack:
        yield lambda setup: stack.enter_context(RunningPod(pod, setup, tmp_path)).start()


@pytest.fixture
def only_connect(monkeypatch):
    """Leave out the other stages, which take most of the time."""
    monkeypatch.setattr(verifier, "STAGES", {"connect": verifier.STAGES["connect"]})


def verify(pod, port=APP_PORT):
    result = meshnet.verify(netns=pod.name, connect=port)
    print(*result.attempts, sep="\n")
    return result


def statuses(result, path):
    return [attempt.status for attempt in result.attempts if attempt.path == path]


def test_each_family_and_path_is_tested_and_nothing_leaves_the_pod(pod, start):
    running = start(replace(ENVOY, families=(4, 6), has_dns=True))
    ours = "ip daddr 203.0.113.128/25 counter; ip6 daddr 2001:db8:6d::/64 counter; udp dport 53 counter"
    sh(pod.client, f"nft 'table inet seen {{ chain c {{ type filter hook prerouting priority 0; {ours}; }}; }}'")
    before = snapshot(pod.pod)
    result = verify(pod)
    assert [statuses(result, path) for path in ("inbound", "outbound", "dns")] == [["passed"] * n for n in (4, 2, 2)]
    (connection,) = result.connections
    assert (connection.answer, connection.direct_answer) == ("HTTP 200", "HTTP 200")
    assert sh(pod.client, "nft list table inet seen").count("packets 0 ") == 3
    assert "invalid" not in running.resolver_log.read_text() and snapshot(pod.pod) == before


def test_an_unexpected_header_is_named(pod, start, only_connect):
    start(ENVOY).start_proxy(**HEADER)
    (connection,) = verify(pod).connections
    assert (connection.status, connection.answer, connection.direct_answer) == ("failed", "HTTP 400", "HTTP 200")
    assert "no PROXY header" in connection.fix


def test_tls_on_a_port_for_http_is_named(pod, start, only_connect):
    running = start(replace(ENVOY, protocol="tls"))
    running.start_proxy(envoy_flags=("--http", str(APP_PORT)))
    assert "as TCP instead of HTTP" in verify(pod).connections[0].fix
    running.start_proxy(envoy_flags=("--tcp", str(APP_PORT)))
    assert verify(pod).connections[0].status == "passed"


@long
@pytest.mark.parametrize("setup", [ENVOY, HIDDEN], ids=["kept", "hidden"])
@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_each_fault_of_the_inbound_listener_agrees_with_requests(pod, start, only_connect, setup, protocol):
    running = start(replace(setup, protocol=protocol, families=(4, 6)))
    assert statuses(verify(pod), "inbound") == ["passed"] * 4
    for fault in inbound_faults(running):
        with fault as name:
            has_failed = verify(pod).has_failures()
            assert has_failed == bool(running.wrong_requests(2 if has_failed else 20)), name


@long
@pytest.mark.parametrize(("faults", "path"), [(outbound_faults, "outbound"), (dns_faults, "dns")])
def test_each_fault_of_outbound_traffic_fails(pod, start, only_connect, faults, path):
    running = start(replace(ENVOY, families=(4, 6), has_dns=True))
    for fault in faults(running):
        with fault as name:
            assert running.wrong_requests(1) and "failed" in statuses(verify(pod), path), name


@long
@pytest.mark.parametrize(
    ("setup", "proxy", "expected"),
    [
        (HIDDEN, {}, {NEEDS_HEADER: "skipped", ALLOWLIST: "failed", SETTINGS: "passed", ECHO: "passed"}),
        (HIDDEN, {}, {SLOW_GREETING: "passed", "read()": "passed", "time.sleep(20)": "passed", "pass": "passed"}),
        (HIDDEN, HTTP, {NOT_FOUND: "passed", SETTINGS: "skipped", "read()": "failed", SLOW_ANSWER: "passed"}),
        (HIDDEN, HTTP, {UNKNOWN_HOST: "skipped", COMMANDS: "failed"}),
        (HIDDEN, HTTP | {"edit_envoy": edits.detect_http}, {COMMANDS: "passed", "read()": "passed", ECHO: "passed"}),
        (HIDDEN, {"edit_envoy": edits.wait_for_client}, {SLOW_GREETING: "failed"}),
        (ENVOY, HEADER, {NEEDS_HEADER: "passed", NOT_FOUND: "failed", ECHO: "failed"}),
        (ENVOY, {}, {ALLOWLIST: "passed"}),
    ],
)
def test_applications_with_habits(pod, start, only_connect, tmp_path, setup, proxy, expected):
    start(setup).start_proxy(**proxy)
    log = tmp_path / "server.log"
    found = {}
    for handler in expected:
        log.write_text("")
        with background([sys.executable, "-IS", "-c", SERVER.format(handler)], namespace=pod.pod, log=log):
            wait_until(lambda: "ready" in log.read_text())
            found[handler] = verify(pod, 9000).connections[0].status
    assert found == expected


@long
@pytest.mark.parametrize(
    ("protocol", "edit", "path", "expected"),
    [
        ("http", edits.send_outbound_to, "outbound", ["skipped"]),
        ("http", partial(edits.admit_only, network="10.0.0.0", length=8), "inbound", ["skipped", "passed"]),
        ("http", partial(edits.admit_only, network="10.5.0.0", length=16), "inbound", ["skipped", "skipped"]),
        ("tls", edits.originate_tls, "inbound", ["passed", "passed"]),
    ],
)
def test_a_proxys_policy_is_no_fault(pod, start, only_connect, protocol, edit, path, expected):
    running = start(replace(HIDDEN, protocol=protocol))
    running.start_proxy(edit_envoy=edit, envoy_flags=("--http", "8080") if protocol == "tls" else ())
    result = verify(pod)
    assert not result.has_failures() and statuses(result, path) == expected


def test_a_gateway_gets_no_connection(pod, start, only_connect):
    running = start(ENVOY)
    running.start_proxy(edit_envoy=lambda config: edits.send_outbound_to(config, (ELSEWHERE[4], SERVER_PORT)))
    sh(pod.client, f"iptables -A INPUT -p tcp --dport {SERVER_PORT} --syn")
    result = verify(pod)
    assert statuses(result, "outbound") == ["skipped"]
    assert result.answer.endswith("outbound traffic could not be tested")
    assert "-c 0 0" in sh(pod.client, "iptables -v -S INPUT").splitlines()[-1]


@pytest.mark.parametrize(
    ("rules", "is_working"),
    [
        ("ip saddr { 10.5.0.0/16, 192.168.7.7 } accept", True),
        pytest.param("ip saddr != 203.0.113.0/24 accept", True, marks=long),
        pytest.param("ip saddr 10.5.0.0/16 tcp dport 22 accept", False, marks=long),
    ],
)
def test_a_firewall_is_blamed_only_if_it_admits_no_client(pod, start, rules, is_working):
    start(ENVOY)
    usual = "policy drop; iif lo accept; ct state established accept"
    sh(pod.pod, f"nft 'table inet wall {{ chain c {{ type filter hook input priority 0; {usual}; {rules}; }}; }}'")
    result = verify(pod)
    assert result.ok == is_working == (result.connections[0].status == "passed")
    assert bool(result.doctor_command) != is_working


@long
@pytest.mark.parametrize(
    ("allowed", "status"), [("ip daddr 10.5.0.0/16", "passed"), ("ip daddr 198.51.100.9 th dport 443", "skipped")]
)
def test_a_firewall_may_admit_only_some_servers(pod, start, allowed, status):
    start(ENVOY)
    usual = "policy drop; oif lo accept; ip daddr 127.0.0.1 accept; ct state established accept; udp dport 53 accept"
    rules = f"{usual}; {allowed} accept"
    sh(pod.pod, f"nft 'table inet wall {{ chain c {{ type filter hook output priority 0; {rules}; }}; }}'")
    result = verify(pod)
    assert result.ok and statuses(result, "outbound") == [status]


@long
@pytest.mark.parametrize(
    "outbound",
    [
        {"mode": "tproxy"},
        {"cidrs": ["198.51.100.0/24"]},
        {"cidrs": [], "ports": [SERVER_PORT]},
        {"otherwise": "reject"},
    ],
    ids=str,
)
def test_other_ways_to_intercept_outbound_traffic(pod, tmp_path, only_connect, monkeypatch, outbound):
    fields = Setup.fields
    monkeypatch.setattr(Setup, "fields", lambda setup: fields(setup) | {"outbound": outbound})
    monkeypatch.setattr(RunningPod, "wrong_requests", lambda *_: {})  # some of them aren't meant to work here
    with RunningPod(pod, Setup(families=(4,)), tmp_path) as running:
        running.start()
        assert statuses(verify(pod), "outbound") == ["passed"]


@long
def test_a_loop_through_the_proxy_is_named(pod, start, only_connect):
    running = start(ENVOY)
    meshnet.apply(spec("families: [ipv4]\nsidecar: {uids: [], gids: [], mark: 1024}"), netns=pod.name)
    assert running.wrong_requests(1)  # the proxy sets no mark
    (attempt,) = (attempt for attempt in verify(pod).attempts if attempt.path == "outbound")
    assert attempt.problem == "the proxy's own connection is sent back to the proxy"


@long
def test_a_working_connection_overrules_the_configuration(pod, start):
    running = start(ENVOY)
    running.start_proxy(uid=1500)
    sh(pod.pod, "iptables -t nat -I OUTPUT -o eth0 -m owner --uid-owner 1500 -j ACCEPT")
    assert "wrong-id" in [fault.kind for fault in meshnet.verify(netns=pod.name).program_faults]
    result = verify(pod)
    assert not result.program_faults and statuses(result, "outbound") == ["passed"]
