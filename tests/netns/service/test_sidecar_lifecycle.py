"""``meshnet sidecar`` as a container runs it: few capabilities, a probe, and SIGTERM."""

import contextlib
import os
import re
import select
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from meshnet.lab.testbed.process import start, start_application
from meshnet.lab.testbed.servers import _paths_used_by, is_listening, launch_server
from meshnet.proxy.runtime.launch import module_command, module_environment
from meshnet.proxy.settings import Settings
from tests.netns.rigging.proxied import OUTSIDE, POD, rules
from tests.netns.rigging.proxied import pod as pod
from tests.netns.rigging.sidecars import sidecar_command, wait_for_stats, workers_of
from tests.netns.rigging.sites import ANY, CLIENT, HOST, SERVER
from tests.netns.rigging.sites import site as site
from tests.netns.rigging.sockets import read_all
from tests.running import background, run_command
from tests.waiting import wait_until

RESTRICTED = "inbound: {mode: redirect, originalSource: false}"


def capabilities(child):
    (worker,) = workers_of(child)
    return int(Path(f"/proc/{worker}/status").read_text().partition("CapPrm:")[2].split()[0], 16)


def start_without_capabilities(namespace, fields, *options):
    argv = sidecar_command(fields, *options)
    user = {"uid": 1337, "gid": 1337, "cwd": "/", "reachable": _paths_used_by(argv)}
    return launch_server("sidecar", argv, namespace, ready=lambda child: "ready" in child.stderr, **user)


@pytest.mark.long
def test_udp_without_capabilities(site):
    fields = "inbound: {mode: redirect, originalSource: false, udpPort: 15010-15011, udpPorts: [53, 443]}"
    site.apply(fields)
    site.sysctl("netfilter/nf_conntrack_udp_timeout", 3)
    with start_without_capabilities(site.host, fields):
        for family, passthrough in ((4, "127.0.0.6"), (6, "::6")):
            client, server = site.socket(site.client, CLIENT[family]), site.socket(site.host, ANY[family], 443)
            client.sendto(b"ping", (HOST[family], 443))
            _, source = server.recvfrom(9)
            server.sendto(b"pong", source)
            assert (source[0], client.recvfrom(9)[1][:2]) == (passthrough, (HOST[family], 443))
        time.sleep(3.1)
        server.sendto(b"late", source)
        assert not select.select([client], [], [], 0.3)[0]


@pytest.mark.slow
def test_it_runs_as_an_ordinary_user_without_capabilities(pod):
    for family in (4, 6):
        pod.load(family, rules(family, "redirect"))
    fields = "sidecar: {uids: [7, 1337]}\n" + RESTRICTED
    with (
        start_application(pod.pod, uid=1000),
        start_without_capabilities(pod.pod, fields, "--ready-port", "15021") as sidecar,
    ):
        assert capabilities(sidecar) == 0
        assert [pod.get(4), pod.get(6)] == ["127.0.0.6", "::6"]
        assert pod.get(4, port=15021, namespace=pod.pod) == pod.get(6, port=15021, namespace=pod.pod) == "ready\n"


@pytest.mark.slow
@pytest.mark.needs("setpriv")
@pytest.mark.parametrize(
    ("fields", "granted", "missing"),
    [
        ("inbound: {port: 81}", "+net_admin,+setuid,+setgid", ["CAP_NET_BIND_SERVICE"]),
        ("", "+setuid,+setgid", ["CAP_NET_ADMIN"]),
        (RESTRICTED, "+net_admin", ["CAP_SETUID", "CAP_SETGID"]),
        ("inbound: {udpPort: 15006}", "+net_admin,+setuid,+setgid", ["CAP_NET_RAW"]),
    ],
)
def test_it_names_exactly_the_missing_capabilities(pod, fields, granted, missing):
    command = ["setpriv", f"--bounding-set=-all,+dac_override,{granted}", *sidecar_command(fields)]
    result = run_command(command, namespace=pod.pod)
    assert result.returncode == 4
    assert set(re.findall(r"CAP_\w+", result.stderr)) == set(missing)


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, pytest.param(signal.SIGSTOP, marks=pytest.mark.long)])
def test_a_worker_is_replaced_while_clients_wait(pod, number):
    pod.load(4, rules(4, "redirect"))
    command = sidecar_command(RESTRICTED)
    with start_application(pod.pod), start("sidecar", command, pod.pod) as sidecar, pod.client.socket(4) as request:
        (worker,) = workers_of(sidecar)
        os.kill(worker, number)
        request.settimeout(60)
        request.connect((POD[4], 80))
        request.sendall(b"GET /peer HTTP/1.1\r\nConnection: close\r\n\r\n")
        assert read_all(request).endswith(b"127.0.0.6")
        assert worker not in workers_of(sidecar) and capabilities(sidecar) == 0


@pytest.mark.slow
@pytest.mark.needs("setpriv")
def test_a_worker_of_another_user_can_be_killed_without_cap_kill(pod):
    code = """import os, subprocess
from meshnet.proxy.runtime.privilege import kill_child
child = subprocess.Popen(["/bin/sleep", "60"], user=1337)
kill_child(child.pid)
print(child.wait(), os.getuid())"""
    result = run_command(["setpriv", "--bounding-set=-kill", sys.executable, "-c", code], namespace=pod.pod)
    assert result.stdout == "-9 0\n", result.stderr


def wait_until_refused(pod, port):
    wait_until(lambda: pod.get(4, port=port) == "reset", seconds=10)


@pytest.mark.slow
def test_sigterm_lets_requests_finish(pod):
    pod.load(4, rules(4, "redirect"))
    with (
        start_application(pod.pod),
        start_application(pod.client),
        start("sidecar", sidecar_command(RESTRICTED, "--ready-port", "15021"), pod.pod) as sidecar,
        pod.client.socket(4) as request,
    ):
        assert capabilities(sidecar) == 0
        request.connect((POD[4], 80))
        request.sendall(b"GET /peer HTTP/1.1\r\n")
        wait_for_stats(sidecar, 1)
        sidecar.terminate()
        wait_until_refused(pod, 80)
        assert pod.get(4, port=15021, namespace=pod.pod) == "reset"
        assert pod.get(4, namespace=pod.pod, to=OUTSIDE[4]) == POD[4]
        request.sendall(b"Connection: close\r\n\r\n")
        assert read_all(request).endswith(b"127.0.0.6")
        wait_until(lambda: not sidecar.running, seconds=15)  # the client keeps its end open, as a pool does
        assert sidecar.stop() == 0
        assert sidecar.stats()["broken"] == 0


@pytest.mark.long
@pytest.mark.parametrize(("seconds", "second_signal"), [("0.2", 0), ("600", signal.SIGTERM), ("600", signal.SIGINT)])
def test_draining_ends_with_a_reset(pod, seconds, second_signal):
    pod.load(4, rules(4, "redirect"))
    with (
        start_application(pod.pod),
        start("sidecar", sidecar_command(RESTRICTED, "--drain-timeout", seconds), pod.pod) as sidecar,
        pod.client.socket(4) as request,
    ):
        request.connect((POD[4], 80))
        wait_for_stats(sidecar, 1)
        sidecar.terminate()
        wait_until_refused(pod, 80)
        os.kill(sidecar.pid, second_signal)
        with pytest.raises(ConnectionResetError):
            request.recv(1)


@pytest.mark.slow
@pytest.mark.parametrize("family", [4, 6])
@pytest.mark.parametrize("mode", ["tproxy", "redirect"])
@pytest.mark.parametrize("direction", ["inbound", "outbound"])
def test_new_connections_fail_at_once_while_draining(site, direction, mode, family):
    guests = "interfaces: {guest: [lan0]}\n" if direction == "outbound" else ""
    site.apply(f"{guests}{direction}: {{mode: {mode}}}")
    namespace, host = (site.server, SERVER[family]) if guests else (site.host, HOST[family])
    site.socket(namespace, ANY[family], 80, socket.SOCK_STREAM).listen(1000)
    proxy = site.start(drain_seconds=60).child
    site.socket(site.client, CLIENT[family], 0, socket.SOCK_STREAM).connect((host, 80))
    wait_for_stats(proxy, 1)
    proxy.terminate()
    with pytest.raises(ConnectionError):  # a hanging connect raises TimeoutError
        for _ in range(100):
            client = site.socket(site.client, CLIENT[family], 0, socket.SOCK_STREAM)
            client.connect((host, 80))
            if select.select([client], [], [], 0.2)[0]:
                client.recv(1)
    assert proxy.running
    os.kill(proxy.pid, signal.SIGINT)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("output", ["full pipe", "full terminal", "no reader", "closed"])
def test_unusable_output_stops_neither_traffic_nor_the_exit(pod, output):
    pod.load(4, rules(4, "tproxy"))
    reader, writer = os.openpty() if output == "full terminal" else os.pipe()
    os.set_blocking(writer, False)
    with contextlib.suppress(BlockingIOError):
        while True:
            os.write(writer, bytes(512))
    os.set_blocking(writer, True)
    shell = 'exec "$@" <&- >&- 2>&-' if output == "closed" else 'exec "$@"'
    command = ["sh", "-c", shell, "sh", *module_command("meshnet.sidecar", Settings(log="-").to_json())]
    with contextlib.ExitStack() as stack:
        stack.enter_context(start_application(pod.pod))
        stack.callback(os.close, writer)
        if output == "no reader":
            os.close(reader)
        else:
            stack.callback(os.close, reader)
        running = background(command, namespace=pod.pod, stdout=writer, stderr=writer, env=module_environment())
        process = stack.enter_context(running)
        wait_until(lambda: is_listening(process.pid, 15006), process=process)
        assert pod.get(4, port=15006) == "reset"
        process.send_signal(signal.SIGUSR1)
        assert pod.get(4) != "reset"
        process.terminate()
        assert process.wait(15) == 0


@pytest.mark.slow
@pytest.mark.parametrize("wrapper", [[], ["setpriv", "--pdeathsig", "KILL"]], ids=["plain", "pdeathsig"])
def test_it_outlives_its_shell_unless_asked_not_to(pod, wrapper):
    command = ["sh", "-c", '"$@" & echo $!; read _', "sh", *wrapper, *sidecar_command("")]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with pod.pod.entered():
        shell = subprocess.Popen(command, env=module_environment(), text=True, **pipes)
    with shell:
        pid = int(shell.stdout.readline())
        try:
            assert shell.stdout.readline() == "ready\n"
            shell.stdin.close()
            shell.wait(30)
            if wrapper:
                assert select.select([shell.stdout], [], [], 30)[0] and not shell.stdout.read()
            else:
                assert pod.get(4, port=15006) == "reset" and is_listening(pid, 15006)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
