"""``meshnet unwrap`` with the real kernel."""

import ipaddress
import os
import signal
import socket
from dataclasses import replace

import pytest

import meshnet
from meshnet.core.kernel.netlink.sockets import processes_in
from meshnet.core.model.names import SIDECAR_ID
from meshnet.diagnosis.observe.processes import read_programs
from meshnet.diagnosis.observe.proxies.config import master_pid
from meshnet.diagnosis.observe.proxies.discover import add_proxy_configurations
from tests.netns.rigging import commands
from tests.netns.rigging.processes import resident_in
from tests.netns.rigging.shell import run
from tests.netns.rigging.unwrapping import ANY, CLIENT, HOST, LOCAL, LOOPBACK, SENDER, UnwrapSite, exchange, v1, v2
from tests.running import run_command
from tests.waiting import wait_until

pytestmark = pytest.mark.slow
BOTH = "--listen [::]:2525 --to 127.0.0.1:{0} --to [::1]:{0}"
ONLY_NET_ADMIN = ("setpriv", "--bounding-set=-all,+net_admin")
READ_ONLY = (
    "unshare",
    "--mount",
    "sh",
    "-c",
    'mount -rt tmpfs none /run && mount -Br /proc/sys /proc/sys && exec "$@"',
    "-",
)


@pytest.fixture
def site():
    with UnwrapSite() as site:
        yield site


def specs(site):
    with site.host.entered():
        return [spec.name for spec in meshnet.status().specs]


def leftovers(site):
    return run(site.host, "nft", "list", "ruleset") + "".join(run(site.host, "ip", "rule").splitlines()[1:-2])


def is_reset(sender, data):
    with pytest.raises((ConnectionResetError, BrokenPipeError)):
        sender.sendall(data)
        sender.recv(1)
    return True


def test_tcp_headers(site):
    site.unwrap(BOTH.format(25))
    for family, client in CLIENT.items():
        application = site.application(LOOPBACK[family], 25)
        for number, listener in enumerate((*HOST.values(), *LOOPBACK.values())):
            port = 2000 + 2 * number
            assert site.talk(site.connect(listener, 2525), v1(client, port), application) == (client, port)
            header = v2(client, port + 1, tlvs=b"\x02\0\x03abc")
            assert site.talk(site.connect(listener, 2525), header, application) == (client, port + 1)
        for health_check in (LOCAL, b"PROXY UNKNOWN\r\n"):
            assert site.talk(site.connect(HOST[family], 2525), health_check, application)[0] == SENDER[family]
        local = site.connect(LOOPBACK[family], 2525)
        assert site.talk(local, v1(*local.getsockname()[:2]), application)[0] == LOOPBACK[family]
        for port in (2000, 25, 80, 0):  # in use, the application's, privileged, unknown
            assert site.talk(site.connect(HOST[4], 2525), v2(client, port), application)[0] == client
        assert site.talk(site.connect(HOST[4], 2525), v2(HOST[family], 2525), application)[0] == HOST[family]


def test_frpcs_http_check_reaches_the_application_but_not_as_a_local_client(site):
    check = b"GET /up HTTP/1.1\r\nHost: a:2525\r\nUser-Agent: Go-http-client/1.1\r\nAccept-Encoding: gzip\r\n\r\n"
    site.unwrap(BOTH.format(80))
    application = site.application(LOOPBACK[4], 80)
    for listener in LOOPBACK.values():
        sender = site.connect(listener, 2525)
        sender.sendall(check)
        accepted, peer = application.accept()
        with accepted:
            assert (peer[0], accepted.recv(999)) == ("248.0.0.1", check)
            accepted.sendall(b"200")
            assert sender.recv(9) == b"200"
    for other in (check.replace(b"GET", b"PUT"), check.replace(b"Go-", b""), check + check):
        assert is_reset(site.connect(LOOPBACK[4], 2525), other)


def test_header_in_pieces_greeting_and_half_close(site):
    proxy, application = site.unwrap(BOTH.format(25)), site.application("::1", 25)
    sender, header = site.connect(HOST[4], 2525), v2(CLIENT[6], 4000)
    sender.sendall(header[:20])
    wait_until(lambda: proxy.stats()["open"] == 1)
    sender.sendall(header[20:])
    accepted, peer = application.accept()
    with accepted:
        assert peer[:2] == (CLIENT[6], 4000)
        accepted.sendall(b"220")
        assert sender.recv(10) == b"220"
        sender.shutdown(socket.SHUT_WR)
        assert accepted.recv(10) == b""
        accepted.sendall(b"bye")
    assert (sender.recv(10), sender.recv(10)) == (b"bye", b"")


def test_refusals(site):
    proxy, application = site.unwrap(BOTH.format(25)), site.application("::", 25)
    stranger = site.socket(site.host, "127.0.0.2")
    stranger.bind(("127.0.0.2", 0))
    stranger.connect(("127.0.0.1", 2525))
    assert is_reset(stranger, v1(CLIENT[4], 4000))
    for data in (b"EHLO x\r\n", b"PROXY TCP4 x\r\n", v1("127.0.0.1", 4000), v2("::1", 1), v2("::ffff:127.0.0.9", 1)):
        assert is_reset(site.connect(HOST[4], 2525), data)
    assert proxy.stats()["headers_refused"] == 6
    assert "not in --trust" in proxy.stderr
    assert site.talk(site.connect(HOST[4], 2525), v1(CLIENT[6], 4000), application) == (CLIENT[6], 4000)


@pytest.mark.parametrize("family", [4, 6])
def test_client_of_the_other_family_never_looks_local(site, family):
    site.unwrap(f"--listen [::]:2525 --to {'127.0.0.1' if family == 4 else '[::1]'}:40000")
    application = site.application(LOOPBACK[family], 40000)
    assert site.talk(site.connect(HOST[4], 2525), v2(CLIENT[family], 2000), application)[0] == CLIENT[family]
    seen, _ = site.talk(site.connect(HOST[4], 2525), v2(CLIENT[10 - family], 2000), application)
    assert ipaddress.ip_address(seen) in ipaddress.ip_network("240.0.0.0/5" if family == 4 else "64:ff9b::cb00:7109")


@pytest.mark.parametrize("target", [LOOPBACK, HOST], ids=["loopback", "host"])
def test_udp_framings(site, target):
    site.unwrap(f"--udp --listen [::]:2525 --to {target[4]}:53 --to [{target[6]}]:53")
    port = 3000
    for family, client in CLIENT.items():
        for bound in (target, ANY):
            with site.application(bound[family], 53, udp=True) as application:
                shared, own = site.connect(HOST[10 - family], 2525, udp=True), site.connect(HOST[4], 2525, udp=True)
                port += 10
                for each in (port, port + 1, port):
                    assert exchange(shared, v2(client, each, udp=True), application) == (client, each)
                for header in (v2(client, port + 2, udp=True), b"", b""):
                    assert exchange(own, header, application, bytes(3000)) == (client, port + 2)
                moved = site.connect(HOST[6], 2525, udp=True)
                assert exchange(moved, v2(client, port + 2, udp=True), application) == (client, port + 2)


def test_udp_refusals_and_limit(site):
    proxy = site.unwrap("--udp --max-connections 4 " + BOTH.format(53))
    application = site.application("127.0.0.1", 53, udp=True)
    frp, stranger = site.connect("127.0.0.1", 2525, udp=True), site.socket(site.host, "127.0.0.2", udp=True)
    stranger.bind(("127.0.0.2", 0))
    stranger.sendto(v2(CLIENT[4], 1, udp=True) + b"untrusted", ("127.0.0.1", 2525))
    frp.send(b"no header")
    assert exchange(frp, v2(CLIENT[4], 3000, udp=True, to=("127.0.0.1", 2525)), application) == (CLIENT[4], 3000)
    frp.send(v2("10.0.0.1", 3000, udp=True) + b"the client's own header")
    assert exchange(frp, b"", application) == (CLIENT[4], 3000)
    shared = site.connect(HOST[4], 2525, udp=True)
    for port in range(4000, 4020):
        assert exchange(shared, v2(CLIENT[4], port, udp=True), application) == (CLIENT[4], port)
    assert (proxy.stats()["open"], proxy.stats()["headers_refused"]) == (4, 3)


FIRST = "--udp --udp-headers first " + BOTH.format(53)


def assert_forgery_is_dropped(site, proxy, sender, application):
    sender.send(v2("10.9.9.9", 1, udp=True) + b"forged")
    new_client = site.connect(HOST[4], 2525, udp=True)
    assert exchange(new_client, v2(CLIENT[4], 9000, udp=True), application) == (CLIENT[4], 9000)
    wait_until(lambda: proxy.stats()["headers_refused"] == 1)


def test_a_client_keeps_its_address_after_its_flow_was_evicted(site):
    proxy, application = site.unwrap(f"{FIRST} --max-connections 4"), site.application("127.0.0.1", 53, udp=True)
    senders = [site.connect(HOST[4], 2525, udp=True) for _ in range(10)]
    for port, sender in enumerate(senders, 3000):
        exchange(sender, v2(CLIENT[4], port, udp=True), application)
    assert_forgery_is_dropped(site, proxy, senders[0], application)
    assert exchange(senders[0], b"", application)[0] == CLIENT[4]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("listener", "stop"),
    [
        (HOST[4], signal.SIGTERM),
        (HOST[6], signal.SIGINT),
        ("127.0.0.1", signal.SIGTERM),
        ("127.0.0.1", signal.SIGKILL),
        ("::1", signal.SIGKILL),
    ],
)
def test_the_first_datagram_after_a_restart_cannot_forge_a_header(site, listener, stop):
    proxy, application = site.unwrap(FIRST), site.application("127.0.0.1", 53, udp=True)
    sender = site.connect(listener, 2525, udp=True)
    exchange(sender, v2(CLIENT[4], 3000, udp=True), application)
    os.kill(proxy.pid, stop)
    wait_until(lambda: ":2525 " not in run(site.host, "ss", "-lun"))
    wait_until(lambda: stop == signal.SIGKILL or not specs(site))
    assert_forgery_is_dropped(site, site.unwrap(FIRST), sender, application)
    if stop != signal.SIGKILL:
        assert exchange(sender, b"", application) == (CLIENT[4], 3000)


@pytest.mark.slow
def test_a_header_is_believed_from_a_remote_socket_that_unwrap_has_not_seen(site):
    """The limit that SECURITY.md states: the socket wasn't saved, or its first datagram was lost."""
    proxy, application = site.unwrap(FIRST), site.application("127.0.0.1", 53, udp=True)
    sender = site.connect(HOST[4], 2525, udp=True)
    exchange(sender, v2(CLIENT[4], 3000, udp=True), application)
    os.kill(proxy.pid, signal.SIGKILL)
    wait_until(lambda: ":2525 " not in run(site.host, "ss", "-lun"))
    site.unwrap(FIRST)
    assert exchange(sender, v2(CLIENT[4], 4000, udp=True), application) == (CLIENT[4], 4000)


@pytest.mark.parametrize("prefix", [(), (*READ_ONLY, *ONLY_NET_ADMIN)], ids=["root", "container"])
def test_side_by_side_flush_and_signals(site, prefix):
    application = site.application("127.0.0.1", 25)
    ports = {2525: signal.SIGTERM, 2526: signal.SIGINT, 2527: signal.SIGTERM}
    proxies = {port: site.unwrap(f"--listen 0.0.0.0:{port} --to 127.0.0.1:25", prefix) for port in ports}
    assert prefix or specs(site) == [f"unwrap-tcp-{port}" for port in ports]
    run(site.host, "nft", "flush", "ruleset")
    wait_until(lambda: any("restored" in proxy.stderr for proxy in proxies.values()))
    os.kill(proxies[2527].pid, signal.SIGHUP)
    wait_until(lambda: "nothing to reload" in proxies[2527].stderr)
    for port, number in ports.items():
        with site.connect(HOST[4], port) as sender:
            assert site.talk(sender, v1(CLIENT[4], port + 10), application) == (CLIENT[4], port + 10)
        os.kill(proxies[port].pid, number)
        wait_until(lambda: not proxies[port].running)  # noqa: B023
        assert proxies[port].stop() == 0, proxies[port].stderr
    assert not leftovers(site)


def test_kill_and_port_in_use(site):
    with site.host.entered():
        meshnet.apply(commands.ROOT / "docs/examples/front-proxy.yaml")
    killed = site.unwrap(BOTH.format(25))
    with site.host.entered():
        busy = commands.meshnet("unwrap", "--listen", "127.0.0.1:2525", "--to", "[::1]:25", "--trust", "::1")
    assert (busy.code, "Address already in use" in busy.err) == (3, True)
    os.kill(killed.pid, signal.SIGKILL)
    wait_until(lambda: "2525" not in run(site.host, "ss", "-Hlnt"))
    assert specs(site) == ["front-proxy", "unwrap-tcp6-2525"]
    following = site.unwrap("--udp --listen 127.0.0.1:53 --to 127.0.0.1:54")
    assert specs(site) == ["front-proxy", "unwrap-udp-127-0-0-1-53"]
    assert following.stop(timeout=30) == 0
    assert specs(site) == ["front-proxy"]


def test_ipv6_client_on_an_ipv4_only_host():
    with UnwrapSite((4,)) as site:
        site.unwrap(BOTH.format(25))
        application = site.application("::", 25)
        assert site.talk(site.connect(HOST[4], 2525), v2(CLIENT[6], 4000), application) == (CLIENT[6], 4000)
        with pytest.raises(OSError, match=r"unreachable|Cannot assign"):
            site.socket(site.host, CLIENT[6]).connect((CLIENT[6], 25))
        site.unwrap("--udp " + BOTH.format(53))
        sender, server = site.connect(HOST[4], 2525, udp=True), site.application("::1", 53, udp=True)
        assert exchange(sender, v2(CLIENT[6], 4000, udp=True), server) == (CLIENT[6], 4000)
        with site.host.entered():
            assert all(spec.in_sync for spec in meshnet.status().specs)


def test_ends_with_the_namespace_of_its_process(site):
    resident = site.enter_context(resident_in(site.host))
    proxy = site.unwrap(f"--pid {resident.pid} --backend iptables-legacy {BOTH.format(25)}", inside=site.sender)
    application = site.application("127.0.0.1", 25)
    run(site.host, "iptables-legacy", "-t", "mangle", "-F")
    wait_until(lambda: "restored" in proxy.stderr)
    assert site.talk(site.connect(HOST[4], 2525), v2(CLIENT[4], 4000), application) == (CLIENT[4], 4000)
    resident.kill()
    wait_until(lambda: not proxy.running)
    assert (proxy.stop(), specs(site)) == (0, [])


@pytest.mark.parametrize("udp", [False, True])
def test_doctor_knows_the_targets_without_a_connection(site, udp):
    site.unwrap(BOTH.format(25) + " --udp" * udp)
    for family in (4, 6):
        site.application(LOOPBACK[family], 25, udp=udp)
    with site.host.entered():
        diagnosis = meshnet.doctor()
    assert diagnosis.complete and not diagnosis.with_severity("error", "warning"), str(diagnosis)


@pytest.mark.parametrize("udp", [False, True])
def test_the_workers_have_their_identity_once_it_is_ready(site, udp):
    proxy = site.unwrap(BOTH.format(25) + " --udp" * udp)
    workers = [one for one in processes_in(os.fstat(site.host.fd)) if one.pid != proxy.pid]
    assert {(one.uid, one.net_admin, one.net_raw) for one in workers} == {(SIDECAR_ID, True, False)}


def test_doctor_reads_the_arguments_whichever_process_it_finds_first(site):
    """Once pids wrap around, that is the main process, whose parent here is another Python program."""
    site.unwrap("--listen 127.0.0.1:2525 --to 127.0.0.1:25")
    programs = read_programs(site.host)
    (listener,) = programs.sockets
    pid = listener.process.pid
    main_pid = pid if master_pid(pid) == os.getpid() else master_pid(pid)
    owned = replace(listener, process=replace(listener.process, pid=main_pid))
    configured = add_proxy_configurations(replace(programs, sockets=(owned,))).envoy_listeners
    assert [(one.program, one.port) for one in configured] == [("unwrap", 2525)]


@pytest.mark.parametrize("family", [4, 6])
def test_doctor_follows_a_listener_on_loopback(site, family):
    host = {4: "127.0.0.1", 6: "[::1]"}[family]
    site.unwrap(f"--listen {host}:2525 --to {host}:25")
    site.application(LOOPBACK[family], 25)
    with site.host.entered():
        diagnosis = meshnet.doctor()
        assert not diagnosis.with_severity("error", "warning"), str(diagnosis)
        assert diagnosis.complete and f"to {host}:25; the application sees" in str(diagnosis), str(diagnosis)
        rule = "add table inet f; add chain inet f i { type filter hook input priority 0; }; add rule inet f i"
        run_command(["nft", f"{rule} tcp dport 25 fib saddr type != local drop"], check=True)
        assert meshnet.doctor().with_severity("error", "warning")
