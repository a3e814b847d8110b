"""``doctor --watch`` and ``--try`` follow a real attempt to the step that fails."""

import contextlib
import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest

import meshnet
from meshnet.core.kernel.release import linux_version
from meshnet.diagnosis.observe.recording import recorder
from meshnet.lab.testbed.network import Network
from tests.netns.rigging.processes import resident_in
from tests.netns.rigging.shell import run, sh
from tests.netns.rigging.sites import CLIENT, HOST, SERVER, UPLINK, GatewaySite
from tests.netns.rigging.sockets import TCP, UDP
from tests.running import background
from tests.waiting import wait_until

pytestmark = pytest.mark.root
needs_trace = pytest.mark.skipif(linux_version() < (5, 13), reason="needs nftables tables with an owner (Linux 5.13)")
both_families = pytest.mark.parametrize("family", [4, 6])
REDIRECT = (
    "proxy: {users: [2000]}\nrules:\n- {from: {interfaces: [lan0]}, to: {ports: [80]}, action: %s, port: 12345}\n"
    "- {from: {users: [4242]}, to: {ports: [80]}, action: %s, port: 12345}"
)


def endpoint(address, port):
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


class Scene(GatewaySite):
    def __init__(self, stack, monkeypatch, backend="nftables"):
        super().__init__(stack, backend)
        self.netns, self._monkeypatch = f"/proc/{os.getpid()}/fd/{self.host.fd}", monkeypatch

    def nft(self, hook, rule, kind="filter", priority=0):
        chain = f"type {kind} hook {hook} priority {priority}; {rule};"
        run(self.host, "nft", f"table inet test {{ chain {hook}_{kind} {{ {chain} }}; }}")

    def serve(self, namespace, address, port, kind=TCP, answer=b"hello"):
        """Answer each request, or close its connection if ``answer`` is None."""
        listener = self.socket(namespace, address, port, kind)
        if kind == TCP:
            listener.listen()

        def loop():
            with contextlib.suppress(OSError):
                for _ in range(10):
                    if kind == UDP:
                        listener.sendto(answer, listener.recvfrom(100)[1])
                        continue
                    with listener.accept()[0] as peer:
                        peer.settimeout(8)
                        peer.recv(100)
                        if answer is not None:
                            peer.send(answer)
                            peer.recv(100)

        threading.Thread(target=loop, daemon=True).start()

    def spawn(self, script, *arguments):
        """Run a Python script on the host, and wait for its first line."""
        argv = [sys.executable, "-c", script, *arguments]
        self.stack.enter_context(background(argv, namespace=self.host, stdout=subprocess.PIPE)).stdout.readline()

    def watch(self, family=4, server=None, port=80, kind=TCP, connects=True, seconds=1.5, source_port=0, **options):
        """Let the client connect as soon as doctor listens."""
        server, listen = server or SERVER[family], recorder._Recorder.listen
        client = self.socket(self.client, CLIENT[family], source_port, kind)

        def connect():
            with contextlib.suppress(OSError):
                client.connect((server, port))
                client.send(b"secret")
                client.recv(100)

        def listen_and_connect(*arguments):
            if connects:
                threading.Thread(target=connect, daemon=True).start()
            listen(*arguments)

        self._monkeypatch.setattr(recorder._Recorder, "listen", listen_and_connect)
        question = {"source": CLIENT[family], "to": endpoint(server, port), "udp": kind == UDP}
        return meshnet.doctor(netns=self.netns, watch=seconds, **question, **options)

    def attempt(self, family=4, port=80):
        return meshnet.doctor(netns=self.netns, source=4242, to=endpoint(SERVER[family], port), attempt=True)


@pytest.fixture
def scene(monkeypatch, request):
    with contextlib.ExitStack() as stack:
        yield Scene(stack, monkeypatch, getattr(request, "param", "nftables"))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("kind", [TCP, UDP])
@both_families
def test_an_answer_through_nat_works(scene, family, kind):
    scene.nft("postrouting", "oifname wan0 masquerade", "nat", 100)
    scene.serve(scene.server, SERVER[family], 80, kind)
    diagnosis = scene.watch(family, kind=kind)
    assert (diagnosis.timeline.end, diagnosis.timeline.server_sees) == ("answered", UPLINK[family])
    assert diagnosis.text().startswith("works (observed)") and len(diagnosis.text().splitlines()) <= 10
    assert diagnosis.healthy


def test_a_prediction_never_says_that_it_works(scene):
    diagnosis = meshnet.doctor(netns=scene.netns, source=CLIENT[4], to=f"{SERVER[4]}:80")
    assert [(path.result, path.basis) for path in diagnosis.checked] == [("works", "predicted")]
    assert "works" not in diagnosis.text() and f"--from {CLIENT[4]} --to {SERVER[4]}:80 --watch" in diagnosis.text()


@pytest.mark.slow
def test_without_an_attempt_the_check_is_incomplete(scene):
    diagnosis = scene.watch(connects=False)
    assert diagnosis.timeline.end == "not-seen" and not diagnosis.complete


@needs_trace
@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("link", "end"), [("lan0", "dropped"), ("wan0", "reply-dropped")])
@both_families
def test_the_trace_names_the_rule_that_drops(scene, family, link, end):
    scene.nft("forward", f"iifname {link} meta l4proto tcp drop")
    scene.serve(scene.server, SERVER[family], 80)
    diagnosis = scene.watch(family)
    seen = diagnosis.findings[0]
    assert (diagnosis.timeline.end, seen.basis) == (end, "observed")
    assert (seen.culprit.table, seen.culprit.chain, seen.culprit.number) == ("inet test", "forward_filter", 1)


@needs_trace
@pytest.mark.slow
@pytest.mark.parametrize(("hook", "server"), [("input", HOST), ("forward", SERVER)])
def test_the_trace_follows_a_packet_out_of_a_bridge(scene, hook, server):
    sh(scene.host, "ip link add br0 type bridge nf_call_iptables 1; ip addr flush lan0; ip link set lan0 master br0")
    sh(scene.host, f"ip addr add {HOST[4]}/24 dev br0; ip link set br0 up")
    scene.nft(hook, "meta l4proto tcp drop")
    diagnosis = scene.watch(server=server[4], seconds=4)
    assert (diagnosis.timeline.end, diagnosis.findings[0].culprit.chain) == ("dropped", f"{hook}_filter")


@pytest.mark.slow
def test_without_a_trace_the_capture_shows_where_it_ends(scene):
    run(scene.host, "iptables-legacy", "-w", "-A", "FORWARD", "-p", "tcp", "-j", "DROP")
    diagnosis = scene.watch()
    assert diagnosis.timeline.end == "vanished"
    assert [(one.basis, one.culprit and one.culprit.chain) for one in diagnosis] == [
        ("observed", None),
        ("predicted", "FORWARD"),
    ]


@pytest.mark.slow
@both_families
def test_a_dead_next_hop_overrules_the_prediction(scene, family):
    diagnosis = scene.watch(family, server=SERVER[family] + "0")
    assert diagnosis.timeline.end == "no-next-hop" and diagnosis.text().startswith("fails (observed)")
    assert f"the route expects {SERVER[family]}0 on wan0" in diagnosis.findings[1].summary


@pytest.mark.slow
@pytest.mark.parametrize("kind", [TCP, UDP])
@both_families
def test_a_closed_port_refuses(scene, family, kind):
    assert scene.watch(family, kind=kind).timeline.end == "refused-beyond"


@pytest.mark.slow
def test_a_datagram_that_is_answered_from_another_address(scene):
    scene.serve(scene.host, "0.0.0.0", 80, UDP)
    timeline = scene.watch(server=UPLINK[4], kind=UDP).timeline
    assert timeline.end == "reply-astray" and f"from {HOST[4]}:80" in timeline.summary


@pytest.mark.slow
def test_a_program_that_accepts_and_does_nothing(scene):
    scene.nft("prerouting", "tcp dport 80 redirect to 3128", "nat", -100)
    scene.serve(scene.host, "0.0.0.0", 3128, answer=None)
    timeline = scene.watch().timeline
    assert timeline.end == "no-answer" and "did not connect onward" in timeline.summary


@pytest.mark.slow
@pytest.mark.parametrize("is_up", [True, False])
@pytest.mark.parametrize("is_local", [True, False])
@pytest.mark.parametrize(
    ("scene", "action", "family"),
    [("nftables", "tproxy", 6), ("iptables-nft", "redirect", 4), ("iptables-legacy", "redirect", 4)],
    indirect=["scene"],
)
def test_a_proxy_is_followed_onward(scene, action, family, is_local, is_up):
    scene.apply(REDIRECT % (action, action), "Host")
    scene.start()
    if is_up:
        scene.serve(scene.server, SERVER[family], 80)
    timeline = (scene.attempt if is_local else scene.watch)(family).timeline
    assert timeline.end == ("answered" if is_up else "onward-failed"), timeline
    assert f"connected onward: {endpoint(UPLINK[family], '')}" in timeline.text()


@pytest.mark.slow
def test_a_bridge_is_followed_into_a_container_and_a_container_can_try(scene):
    with Network() as network:
        container = network.add_host()
        inner = f"/proc/{os.getpid()}/fd/{container.fd}"
        resident = scene.stack.enter_context(resident_in(container))
        script = f"""ip link add br0 type bridge; ip addr add 172.17.0.1/16 dev br0; ip link set br0 up
            ip link add veth0 type veth peer name eth0 netns {resident.pid}; ip link set veth0 master br0 up
            nsenter --net={inner} sh -ec 'ip addr add 172.17.0.2/16 dev eth0; ip link set eth0 up
            ip route add default via 172.17.0.1'"""
        run(scene.host, "sh", "-ec", script)
        scene.serve(scene.server, SERVER[4], 80)
        tried = meshnet.doctor(netns=scene.netns, source="172.17.0.2", to=f"{SERVER[4]}:80", attempt=True)
        assert (tried.timeline.end, tried.timeline.interface) == ("answered", "br0")
        timeline = scene.watch(server="172.17.0.2").timeline
        assert timeline.end == "refused-beyond" and f"container with process {resident.pid}" in timeline.text()


@pytest.mark.slow
@pytest.mark.parametrize("is_local", [True, False])
@both_families
def test_a_reply_that_is_routed_to_a_dead_neighbour(scene, family, is_local):
    namespace, server = (scene.host, HOST[family]) if is_local else (scene.server, SERVER[family])
    scene.sysctl("ipv4/conf/all/rp_filter", 0)
    scene.sysctl("ipv4/conf/lan0/rp_filter", 0)
    scene.serve(namespace, server, 80)
    run(scene.host, "ip", "route", "add", CLIENT[family], "dev", "wan0")
    timeline = scene.watch(family, server=server).timeline
    assert timeline.end == ("vanished" if is_local else "reply-vanished")
    assert f"{CLIENT[family]} on wan0 doesn't answer" in timeline.summary


GATEWAY = """
import socket, sys
listener = socket.create_server(("", 80))
print(flush=True)
peer, _ = listener.accept()
peer.recv(100)
try:
    socket.create_connection((sys.argv[1], 81), timeout=1)
except OSError:
    peer.send(sys.argv[2].encode())
peer.recv(100)
"""
SERVER_WITH_OLD_SOCKET = """
import socket, sys
listener, old = socket.create_server(("", 80)), socket.socket()
old.setblocking(False)
old.connect_ex((sys.argv[1], 81))
print(flush=True)
peer, _ = listener.accept()
peer.send(peer.recv(100))
peer.recv(100)
"""


@pytest.mark.slow
@pytest.mark.parametrize(("answer", "end"), [("502", "unclear"), ("", "onward-failed")])
@pytest.mark.parametrize("is_dropped", [True, False])
def test_an_onward_connection_that_never_leaves(scene, monkeypatch, is_dropped, answer, end):
    sample = recorder._Recorder._sample

    def sample_while_connecting(self):
        # On a busy machine, samples are further apart than the gateway's socket lives.
        monkeypatch.setattr(recorder._Recorder, "_sample", sample)
        with self.namespaces[0].entered():
            wait_until(lambda: ":0051 02 " in Path("/proc/thread-self/net/tcp").read_text())  # SYN-SENT to port 81
        sample(self)

    monkeypatch.setattr(recorder._Recorder, "_sample", sample_while_connecting)
    upstream = SERVER[4] if is_dropped else SERVER[4] + "0"
    if is_dropped:
        scene.nft("output", "tcp dport 81 drop")
    scene.spawn(GATEWAY, upstream, answer)
    timeline = scene.watch(server=HOST[4], seconds=2.5).timeline
    assert timeline.end == end and f"> {upstream}:81" in timeline.text()
    assert "its SYN never left" in timeline.summary and ("ARP" in timeline.summary) != is_dropped


@pytest.mark.slow
def test_a_socket_that_was_already_connecting_is_not_an_onward_connection(scene):
    scene.nft("output", "tcp dport 81 drop")
    scene.spawn(SERVER_WITH_OLD_SOCKET, SERVER[4])
    assert scene.watch(server=HOST[4]).timeline.end == "answered"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rule", "answer", "end"),
    [
        ("ct state invalid drop", b"hello", "data-vanished"),
        ("accept", b"hello", "answered"),
        ("accept", None, "unclear"),
    ],
)
def test_replies_that_bypass_the_host(scene, rule, answer, end):
    peer = f"/proc/{os.getpid()}/fd/{scene.client.fd}"
    run(scene.server, "ip", "link", "add", "direct", "type", "veth", "peer", "name", "direct", "netns", peer)
    for namespace, address in ((scene.client, "10.3.0.1/24"), (scene.server, "10.3.0.2/24")):
        script = f"""ip addr add {address} dev direct; ip link set direct up
            for file in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 > $file; done"""
        run(namespace, "sh", "-ec", script)
    run(scene.server, "ip", "route", "add", CLIENT[4], "via", "10.3.0.1")
    scene.nft("forward", rule)
    scene.serve(scene.server, SERVER[4], 80, answer=answer)
    timeline = scene.watch().timeline
    assert timeline.end == end and "the reply bypassed this host" in timeline.text()


def send_requests_around_the_host(scene, family):
    peer = f"/proc/{os.getpid()}/fd/{scene.client.fd}"
    run(scene.server, "ip", "link", "add", "direct", "type", "veth", "peer", "name", "direct", "netns", peer)
    for number, namespace in enumerate((scene.client, scene.server), 1):
        script = f"""ip addr add 10.3.0.{number}/24 dev direct; ip addr add fd00:33::{number}/64 dev direct nodad
            ip link set direct up; for file in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 > $file; done"""
        run(namespace, "sh", "-ec", script)
    run(scene.client, "ip", "route", "add", SERVER[family], "via", {4: "10.3.0.2", 6: "fd00:33::2"}[family])


@needs_trace
@pytest.mark.slow
@both_families
@pytest.mark.parametrize("kind", [TCP, UDP])
@pytest.mark.parametrize(
    ("command", "end"),
    [
        ("{iptables}-nft -A FORWARD -m conntrack ! --ctstate ESTABLISHED -i wan0 -j DROP", "reply-dropped"),
        ("{iptables}-legacy -A FORWARD -m conntrack ! --ctstate ESTABLISHED -i wan0 -j DROP", "reply-vanished"),
        ("true", "not-seen"),
    ],
    ids=["traced", "untraced", "passed"],
)
def test_a_host_that_only_the_replies_cross(scene, family, kind, command, end):
    send_requests_around_the_host(scene, family)
    run(scene.host, *command.format(iptables={4: "iptables", 6: "ip6tables"}[family]).split())
    scene.serve(scene.server, SERVER[family], 80, kind)
    diagnosis = scene.watch(family, kind=kind, seconds=3)
    assert diagnosis.timeline.end == end and "only the reply was seen" in diagnosis.text()
    assert diagnosis.text().startswith("fails (observed)") == (end != "not-seen")


@pytest.mark.slow
@both_families
@pytest.mark.parametrize("dropping", ["host", "server"])
def test_a_silent_overlay_is_blamed_on_this_host_only_if_it_drops_the_datagrams(scene, family, dropping):
    ends = (scene.host, UPLINK[family], SERVER[family]), (scene.server, SERVER[family], UPLINK[family])
    for number, (namespace, local, remote) in enumerate(ends, 1):
        script = f"""ip link add vx0 address 02:00:00:00:00:0{number} up type vxlan id 7 \
                local {local} remote {remote} dstport 4789
            ip addr add 10.44.0.{number}/24 dev vx0
            ip neigh add 10.44.0.{3 - number} lladdr 02:00:00:00:00:0{3 - number} dev vx0"""
        run(namespace, "sh", "-ec", script)
    run(scene.server, "ip", "route", "add", CLIENT[4], "via", "10.44.0.1")
    scene.nft("forward", "ct state invalid drop")
    firewall = "type filter hook input priority 0; ct state established accept; meta l4proto udp drop;"
    run(getattr(scene, dropping), "nft", f"table inet firewall {{ chain input {{ {firewall} }}; }}")
    scene.serve(scene.server, "10.44.0.2", 80)
    diagnosis = scene.watch(server="10.44.0.2")
    causes = [finding for finding in diagnosis.findings if "the datagrams that carry vx0" in finding.summary]
    assert diagnosis.timeline.end == "no-reply"
    assert [cause.culprit.chain for cause in causes] == (["input"] if dropping == "host" else [])


@pytest.mark.slow
@both_families
def test_data_that_the_host_drops_is_not_blamed_on_the_server(scene, family):
    scene.nft("forward", "tcp flags & psh == psh drop")
    scene.serve(scene.server, SERVER[family], 80)
    assert scene.watch(family).timeline.end == "data-vanished"


@needs_trace
@pytest.mark.slow
@pytest.mark.needs("conntrack")
@pytest.mark.parametrize(("is_old", "had_nat"), [(True, True), (True, False), (False, True)])
@both_families
def test_a_datagram_of_an_older_flow_skips_nat(scene, family, is_old, had_nat):
    if had_nat:
        scene.nft("prerouting", "udp dport 90 redirect to 91", "nat", -100)
    scene.nft("input", "ct state new accept")
    if is_old:
        with scene.socket(scene.client, CLIENT[family], 4000) as earlier:
            earlier.connect((HOST[family], 80))
            earlier.send(b"")
            with pytest.raises(ConnectionRefusedError):
                earlier.recv(1)
    scene.nft("prerouting", "udp dport 80 redirect to 81", "nat", -100)
    if is_old:
        scene.serve(scene.host, HOST[family], 81, UDP)
    diagnosis = scene.watch(family, server=HOST[family], kind=UDP, source_port=4000)
    assert diagnosis.timeline.end == "refused-here"
    assert ("an old conntrack entry" in diagnosis.text()) == is_old
    assert ("conntrack -D -p udp " in diagnosis.text()) == is_old
    if is_old:
        sh(scene.host, diagnosis.findings[0].fix.partition(": ")[2])
        assert "sport=4000" not in run(scene.host, "conntrack", "-L", "-f", f"ipv{family}")


@pytest.mark.slow
@pytest.mark.parametrize(("link", "is_translated"), [("eth9", False), ("wan0", True)])
def test_an_unanswered_request_that_left_without_source_nat(scene, link, is_translated):
    run(scene.host, "ip", "route", "add", "default", "via", SERVER[4])
    scene.nft("postrouting", f"oifname {link} masquerade", "nat", 100)
    run(scene.server, "ip", "route", "add", "blackhole", "203.0.113.9")
    diagnosis = scene.watch(server="203.0.113.9")
    summary = diagnosis.timeline.summary
    assert summary.startswith("no reply came back")
    assert ("without source NAT" in diagnosis.text()) != is_translated
    assert ("leaves by eth9, but this leaves by wan0" in diagnosis.text()) != is_translated


@needs_trace
@pytest.mark.slow
def test_the_model_explains_a_proxy_s_own_connection(scene):
    scene.nft("output", "tcp dport 81 drop")
    scene.spawn(GATEWAY, SERVER[4], "")
    seen, cause = scene.watch(server=HOST[4], seconds=2.5).with_severity("error")
    assert cause.commands and seen.fix == cause.fix and cause.culprit.chain == "output_filter"


def test_another_machine_cannot_be_tried(scene):
    with pytest.raises(meshnet.UsageError, match="another machine"):
        meshnet.doctor(netns=scene.netns, source=CLIENT[4], to=f"{SERVER[4]}:80", attempt=True)


@pytest.mark.slow
def test_a_saved_recording_gives_the_same_timeline_and_has_no_payload(scene, tmp_path):
    scene.nft("postrouting", "oifname wan0 masquerade", "nat", 100)
    scene.serve(scene.server, SERVER[4], 80)
    live = scene.watch(save=tmp_path / "saved.json")
    assert live.timeline.end == "answered" and meshnet.doctor(tmp_path / "saved.json").timeline == live.timeline
    assert "secret" not in (tmp_path / "saved.json").read_text()
    assert meshnet.doctor(tmp_path / "saved.json", source=CLIENT[4], to=f"{SERVER[4]}:81").timeline is None


@needs_trace
@pytest.mark.slow
def test_a_killed_doctor_leaves_no_table(scene):
    scene.nft("forward", "accept")
    question = ["--from", CLIENT[4], "--to", f"{SERVER[4]}:80", "--watch", "60"]
    with background([sys.executable, "-m", "meshnet", "doctor", "--netns", scene.netns, *question]) as doctor:
        wait_until(lambda: "meshnet_trace" in run(scene.host, "nft", "list", "tables"), process=doctor)
        doctor.kill()
    assert run(scene.host, "nft", "list", "tables").split() == ["table", "inet", "test"]
