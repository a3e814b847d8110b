"""The embedded sidecar on the real kernel: measured outcomes, both families, loops, big transfers."""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import socket
import threading
from pathlib import Path

import pytest

from meshnet.core.model.ports import PortRange
from meshnet.core.model.value import replace
from meshnet.lab.loading import conformance
from meshnet.lab.runs.testbed import sidecar_settings
from meshnet.lab.scenario import Run
from meshnet.lab.testbed.process import Child, start_application, start_sidecar
from meshnet.proxy.settings import Settings
from tests.combinations import sample
from tests.netns.rigging.proxied import CLIENT, OUTSIDE, POD, Pod, rules
from tests.netns.rigging.proxied import pod as pod
from tests.netns.rigging.sidecars import wait_for_stats
from tests.netns.rigging.sockets import read_all
from tests.waiting import wait_until

PAYLOAD_BYTES = 5 << 20
HISTORICAL_RUNS = [
    run
    for scenario in conformance.scenarios()
    for run in scenario.runs
    if run.expected[conformance.CLIENT_STEP] != "status 503" and run.name != scenario.fix_variant
]


def run_id(run: Run) -> str:
    return f"{run.scenario.name}-uid{run.variant.sidecar.uid}-localnet{run.variant.rules.route_localnet:d}"


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("run", sample(HISTORICAL_RUNS, every=9, name=run_id))
def test_outcomes_match_the_measurements(pod: Pod, run: Run) -> None:
    rule_set, expected = run.variant.rules, run.expected[conformance.CLIENT_STEP]
    if not rule_set.policy_routing:
        pod.pod.run("ip", "rule", "del", "fwmark", "1337", "lookup", "133")
    pod.route_localnet(int(rule_set.route_localnet))
    pod.load(4, rule_set.text)
    # Some of these rules bring connections to the outbound port by TPROXY.
    settings = replace(sidecar_settings(run), guests=True)
    with start_application(pod.pod, uid=1000), start_sidecar(settings, pod.pod) as sidecar:
        outcome = pod.get(4)
        stats = wait_for_stats(sidecar)
        assert stats["open"] == 0 and sidecar.running
        if expected != "loop":
            assert (outcome, stats["loops_refused"]) == (expected, 0), f"{stats} {sidecar.stderr}"
            return
        # Without loop detection, one request causes over 500 connections. The sidecar refuses the first that loops.
        assert outcome == "reset", stats
        assert stats["loops_refused"] == (0 if is_syn_ack_lost(run) else 1), stats
        assert stats["accepted_inbound"] + stats["accepted_outbound"] <= 3, stats


def is_syn_ack_lost(run: Run) -> bool:
    """Return whether the loop breaks before it is detected, because the listener's SYN-ACK is lost.

    The SYN-ACK is unmarked when it is routed. From the pod's address, it leaves via eth0 for the real client, which
    does not expect it. From 127.0.0.1, where nat OUTPUT sent the SYN, it has no route without route_localnet.
    """
    name = run.scenario.name
    if run.variant.sidecar.uid == 0:
        return name.startswith("pod-address-loop")
    always_lost = ("connmark-no-restore", "connmark-no-save")
    lost_without_localnet = (
        "pod-address-loop",
        "pod-address-loop-with-mark",
        "connmark",
        "connmark-no-mark-return",
    )
    return name in always_lost or (name in lost_without_localnet and not run.variant.rules.route_localnet)


@pytest.mark.slow
@pytest.mark.parametrize("family", [4, 6])
@pytest.mark.parametrize("mode", ["redirect", "tproxy"])
@pytest.mark.parametrize("original_source", [True, False], ids=["original_source", "passthrough"])
def test_the_application_sees_the_client_or_the_passthrough_address(
    pod: Pod, family: int, mode: str, original_source: bool
) -> None:
    pod.load(family, rules(family, mode))
    settings = Settings(inbound_mode=mode, original_source=original_source)
    with start_application(pod.pod, uid=1000), start_sidecar(settings, pod.pod) as sidecar:
        response = json.loads(pod.get(family, path="/"))
        assert response["peer"] == (CLIENT[family] if original_source else {4: "127.0.0.6", 6: "::6"}[family])
        assert response["local"] == (f"{POD[4]}:80" if family == 4 else f"[{POD[6]}]:80")
        assert [pod.get(family) for _ in range(20)] == [response["peer"]] * 20
        assert wait_for_stats(sidecar)["accepted_inbound"] == 21


@pytest.mark.slow
@pytest.mark.parametrize("family", [4, 6])
@pytest.mark.parametrize("mode", ["redirect", "tproxy"])
@pytest.mark.parametrize("intercepted", [True, False], ids=["intercepted", "no-rules"])
def test_direct_connection_does_not_loop(pod: Pod, family: int, mode: str, intercepted: bool) -> None:
    if intercepted:
        pod.load(family, rules(family, mode))
    with start_sidecar(Settings(inbound_mode=mode), pod.pod) as sidecar:
        assert [pod.get(family, port=number) for number in (15006, 15001)] == ["reset", "reset"]
        inside = [pod.get(family, port=number, namespace=pod.pod) for number in (15006, 15001)]
        stats = sidecar.stats()
    assert inside == ["reset", "reset"]
    # Port 15006 is reached from both sides. Port 15001 is loopback-only, so it counts only if redirected to 15006.
    refused = 3 if intercepted else 2
    assert stats["direct_refused"] == refused == stats["accepted_inbound"] + stats["accepted_outbound"]


@pytest.mark.slow
@pytest.mark.parametrize("family", [4, 6])
def test_outbound_is_intercepted_exactly_once(pod: Pod, family: int) -> None:
    pod.load(family, rules(family, "redirect"))
    with start_application(pod.client), start_sidecar(Settings(inbound_mode="redirect"), pod.pod) as sidecar:
        assert pod.get(family, namespace=pod.pod, to=OUTSIDE[family]) == POD[family]
        stats = wait_for_stats(sidecar)
        assert (stats["accepted_outbound"], stats["accepted_inbound"]) == (1, 0)
        assert pod.get(family, port=81, namespace=pod.pod, to=OUTSIDE[family]) == "reset"
        assert sidecar.stats()["upstream_failures"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("family", [4, 6])
@pytest.mark.parametrize("mode", ["redirect", "tproxy"])
def test_connection_back_to_the_pod_uses_both_listeners(pod: Pod, family: int, mode: str) -> None:
    pod.load(family, rules(family, mode))
    tool = "iptables-legacy-restore" if family == 4 else "ip6tables-legacy-restore"
    capture = f"-I OUTPUT 3 -o lo -d {POD[family]} -p tcp -m owner ! --uid-owner 1337 -j REDIRECT --to-ports 15001"
    text = f"*nat\n{capture}\nCOMMIT\n"
    pod.pod.run("env", f"XTABLES_LOCKFILE={pod.lock}", tool, "-n", "-w", "5", text=text)
    with start_application(pod.pod, uid=1000), start_sidecar(Settings(inbound_mode=mode), pod.pod) as sidecar:
        assert pod.get(family, namespace=pod.pod) == POD[family]
        stats = wait_for_stats(sidecar)
        assert (stats["accepted_outbound"], stats["accepted_inbound"], stats["loops_refused"]) == (1, 1, 0)


def echo_once(listener: socket.socket) -> None:
    """Echo data until the peer half-closes, then send its digest to prove that this direction is still open."""
    sock, _ = listener.accept()
    digest = hashlib.sha256()
    with sock:
        sock.settimeout(30)
        for chunk in iter(lambda: sock.recv(65536), b""):
            digest.update(chunk)
            sock.sendall(chunk)
        sock.sendall(digest.digest())


def exchange(pod: Pod, family: int, payload: bytes) -> bytes:
    with pod.client.socket(family) as sock:
        sock.settimeout(30)
        sock.connect((POD[family], 7000))

        def send() -> None:
            sock.sendall(payload)
            sock.shutdown(socket.SHUT_WR)

        sender = threading.Thread(target=send)
        sender.start()
        received = read_all(sock)
        sender.join()
    return received


@pytest.mark.slow
@pytest.mark.parametrize("family", [4, 6])
@pytest.mark.parametrize("mode", ["redirect", "tproxy"])
def test_concurrent_large_transfers_survive_half_close(pod: Pod, family: int, mode: str) -> None:
    pod.load(family, rules(family, mode))
    payloads = [os.urandom(PAYLOAD_BYTES) for _ in range(2)]
    received: dict[int, bytes] = {}
    with start_sidecar(Settings(inbound_mode=mode), pod.pod) as sidecar, pod.pod.socket(family) as listener:
        listener.bind(("0.0.0.0" if family == 4 else "::", 7000))
        listener.listen()
        threads = [threading.Thread(target=echo_once, args=(listener,)) for _ in payloads]
        for number, payload in enumerate(payloads):

            def run(number: int = number, payload: bytes = payload) -> None:
                received[number] = exchange(pod, family, payload)

            threads.append(threading.Thread(target=run))
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(60)
        for number, payload in enumerate(payloads):
            assert received[number] == payload + hashlib.sha256(payload).digest()
        assert wait_for_stats(sidecar)["broken"] == 0


@pytest.mark.slow
def test_a_closed_port_resets_the_client_at_once(pod: Pod) -> None:
    pod.load(4, rules(4, "tproxy"))
    with start_sidecar(Settings(), pod.pod) as sidecar:
        assert pod.get(4, port=81) == "reset"
        assert "refused" in sidecar.stats()["last_failure"]


@pytest.mark.slow
def test_the_log_has_a_line_for_each_connection(pod: Pod, tmp_path: Path) -> None:
    pod.load(4, rules(4, "tproxy"))
    log = tmp_path / "log"
    with start_application(pod.pod), start_sidecar(Settings(log=str(log)), pod.pod) as sidecar:
        assert [pod.get(4, port=number) for number in (80, 81, 15006)] == [CLIENT[4], "reset", "reset"]
        assert wait_for_stats(sidecar)["records_lost"] == 0
    records = [json.loads(line) for line in log.read_text().splitlines()]
    assert {record["client"].partition(":")[0] for record in records} == {CLIENT[4]}
    names = ("address", "port", "allowed", "refusal_reason", "error")
    assert [tuple(record[name] for name in names) for record in records] == [
        (POD[4], 80, True, None, None),
        (POD[4], 81, True, None, "connection refused"),
        (POD[4], 15006, False, "direct connection to the proxy", None),
    ]
    assert records[0]["sent"] == len("GET /peer HTTP/1.1\r\nHost: pod\r\nConnection: close\r\n\r\n")
    assert records[0]["received"] > len(CLIENT[4])


@pytest.mark.slow
def test_connection_limit_is_enforced_and_slots_are_freed(pod: Pod) -> None:
    pod.load(4, rules(4, "redirect"))
    settings = Settings(inbound_mode="redirect", inbound_ports=PortRange(15006, 15009), max_connections=3)
    with start_application(pod.pod), start_sidecar(settings, pod.pod) as sidecar, contextlib.ExitStack() as stack:
        for _ in range(3):
            sock = stack.enter_context(pod.client.socket(4))
            sock.connect((POD[4], 80))
        assert pod.get(4) == "reset"
        assert sidecar.stats()["limit_refused"] == 1
        stack.close()
        assert wait_for_stats(sidecar)["open"] == 0
        assert pod.get(4) == CLIENT[4]


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["redirect", "tproxy"])
def test_source_ports_never_collide_with_the_client(pod: Pod, mode: str) -> None:
    """The sidecar connects from the client's address, so it must avoid ports that the client may use next.

    Both sides get 64 ephemeral ports instead of 28,000, to make a collision likely.
    """
    pod.load(4, rules(4, mode))
    for side in (pod.client, pod.pod):
        with side.entered():
            Path("/proc/sys/net/ipv4/ip_local_port_range").write_text("40000 40063")
    with (
        start_application(pod.pod),
        start_sidecar(Settings(inbound_mode=mode), pod.pod) as sidecar,
        contextlib.ExitStack() as stack,
    ):
        for _ in range(25):
            client = stack.enter_context(pod.client.socket(4))
            client.bind((CLIENT[4], 0))  # bind() prefers odd ports, whereas connect() prefers even ones
            client.connect((POD[4], 80))
        assert wait_for_stats(sidecar, 25)["open"] == 25


def test_it_runs_as_the_sidecar_with_one_capability(pod: Pod) -> None:
    with start_sidecar(Settings(), pod.pod) as sidecar:
        text = Path(f"/proc/{sidecar.pid}/status").read_text()
        status = {name: rest.split() for name, _, rest in (line.partition(":") for line in text.splitlines())}
    assert status["Uid"] == status["Gid"] == ["1337"] * 4
    assert status["Groups"] == []
    assert int(status["CapEff"][0], 16) == int(status["CapPrm"][0], 16) == 1 << 12


@pytest.mark.slow
def test_stops_promptly_with_open_connections(pod: Pod) -> None:
    pod.load(4, rules(4, "tproxy"))
    with (
        start_application(pod.pod),
        start_sidecar(Settings(), pod.pod) as sidecar,
        pod.client.socket(4) as sock,
        pod.client.socket(4) as unfinished,
    ):
        unfinished.connect((POD[4], 80))
        unfinished.sendall(b"GET /peer")
        sock.connect((POD[4], 80))
        sock.sendall(b"GET /peer HTTP/1.1\r\n\r\n")
        assert sock.recv(1000).endswith(CLIENT[4].encode())
        assert sidecar.stop() == 0
        assert sidecar.stats()["open"] == 0
        with pytest.raises(ConnectionResetError):  # a clean end would pass for a complete response
            unfinished.recv(1000)


def test_it_dies_with_the_thread_that_started_it(pod: Pod) -> None:
    children: list[Child] = []
    starter = threading.Thread(target=lambda: children.append(start_sidecar(Settings(), pod.pod)))
    starter.start()
    starter.join()
    wait_until(lambda: not children[0].running)
    assert children[0].stop() == -9
