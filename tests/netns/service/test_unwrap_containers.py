"""``meshnet unwrap`` in the networks that Docker and Tailscale leave: one family, published ports, src_valid_mark."""

import ipaddress
import shutil
import socket
import sys
import time

import pytest

import meshnet
from meshnet.lab.testbed.process import start
from meshnet.proxy.original_destination import Endpoint
from meshnet.service.supervisor.unwrap_warnings import TargetChecks, target_warnings
from tests.netns.rigging.neighbours import VALID_MARK, Neighbour
from tests.netns.rigging.shell import sh
from tests.netns.rigging.unwrapping import CLIENT, HOST, SENDER, UnwrapSite, exchange, v2
from tests.waiting import wait_until

pytestmark = pytest.mark.slow
BOTH = "--listen 127.0.0.1:2525 --to 127.0.0.1:{0} --to [::1]:{0}"
STAND_INS = {6: ipaddress.ip_network("240.0.0.0/5"), 4: ipaddress.ip_network("64:ff9b::/96")}


def seen_as(site, client, application, *, udp):
    sender, header = site.connect("127.0.0.1", 2525, udp=udp), v2(client, 40001, udp=udp)
    host, _ = exchange(sender, header, application) if udp else site.talk(sender, header, application)
    address = ipaddress.ip_address(host)
    return getattr(address, "ipv4_mapped", None) or address


@pytest.mark.parametrize("udp", [False, True], ids=["tcp", "udp"])
@pytest.mark.parametrize(
    ("network", "bound", "port"), [(4, "0.0.0.0", 7000), (4, "::", 34197), (6, "::1", 7000)], ids=str
)
def test_a_client_of_the_missing_family_gets_a_stand_in(network, bound, port, udp):
    with UnwrapSite((network,)) as site:
        proxy = site.unwrap(BOTH.format(port) + " --udp" * udp)
        application, missing = site.application(bound, port, udp=udp), 10 - network
        assert seen_as(site, CLIENT[missing], application, udp=udp) in STAND_INS[missing]
        assert str(seen_as(site, CLIENT[network], application, udp=udp)) == CLIENT[network]
        wait_until(lambda: f"give its network IPv{missing}" in proxy.stderr)
        assert "add an" not in proxy.stderr


def test_a_udp_server_on_all_addresses_has_no_source_address_for_the_missing_family():
    with UnwrapSite((4,)) as site:
        site.unwrap("--udp " + BOTH.format(53))
        assert seen_as(site, CLIENT[6], site.application("::", 53, udp=True), udp=True) in STAND_INS[6]


def test_no_warning_about_the_route_while_replies_arrive():
    with UnwrapSite((4,)) as site:
        proxy = site.unwrap("--udp --listen 127.0.0.1:2525 --to [::1]:53")
        application, sender = site.application("::", 53, udp=True), site.connect("127.0.0.1", 2525, udp=True)
        sender.send(v2(CLIENT[6], 40001, udp=True) + b"ping")
        _, peer = application.recvfrom(100)
        from_loopback = (socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, ipaddress.ip_address("::1").packed + bytes(4))
        application.sendmsg([b"pong"], [from_loopback], 0, peer)
        assert (peer[0], sender.recv(100)) == (CLIENT[6], b"pong")
        proxy.stop(timeout=30)
        assert "the application has no route" not in proxy.stderr


def test_a_warning_about_the_route_if_no_reply_arrives():
    with UnwrapSite((6,)) as site:
        proxy = site.unwrap("--udp --listen 127.0.0.1:2525 --to 127.0.0.1:53")
        site.application("0.0.0.0", 53, udp=True)
        sender = site.connect("127.0.0.1", 2525, udp=True)

        def has_warned():
            sender.send(v2(CLIENT[4], 40001, udp=True) + b"ping")
            time.sleep(0.2)
            return "bind it to 127.0.0.1" in proxy.stderr

        wait_until(has_warned)


def test_src_valid_mark_is_reported_for_a_target_on_another_host_only():
    with UnwrapSite() as site:
        remote, others = Endpoint(SENDER[4], 25), [Endpoint(one, 25) for one in ("127.0.0.1", HOST[4], SENDER[6])]
        assert not target_warnings(site.host, "tcp", [remote])
        sh(site.host, "sysctl -qw net.ipv4.conf.all.src_valid_mark=1")
        assert not target_warnings(site.host, "tcp", others)
        proxy = site.unwrap(f"--listen 127.0.0.1:2525 --to {remote}")
        wait_until(lambda: "Tailscale" in proxy.stderr and "net.ipv4.conf.all.src_valid_mark to 0" in proxy.stderr)
        with site.host.entered():
            assert "Tailscale" in str(meshnet.doctor())
            wait_until(lambda: "src_valid_mark" in str(meshnet.status()))
            assert meshnet.status().has_faults
        sh(site.host, "sysctl -qw net.ipv4.conf.eth0.accept_local=1")
        assert not target_warnings(site.host, "tcp", [remote])
        application = site.application(SENDER[4], 25, namespace=site.sender)
        site.network.route(site.sender, via=HOST)
        assert str(seen_as(site, CLIENT[4], application, udp=False)) == CLIENT[4]


@pytest.mark.parametrize(("at_start", "rp_filter", "is_reset"), [(0, 0, True), (1, 0, False), (0, 1, False)])
def test_src_valid_mark_is_put_back_or_stays_a_problem(at_start, rp_filter, is_reset):
    with UnwrapSite() as site:
        checks, log = TargetChecks(), []
        sh(site.host, f"{VALID_MARK.format(at_start)} net.ipv4.conf.all.rp_filter={rp_filter}")
        sh(site.host, "sysctl -qw net.ipv4.conf.eth0.rp_filter=0 net.ipv4.conf.lo.rp_filter=0")
        checks.start(site.host, "tcp", [Endpoint(SENDER[4], 25)])
        sh(site.host, VALID_MARK.format(1))
        checks.repeat(site.host, log.append)
        assert (bool(log), not checks.problems) == (is_reset, is_reset)
        sh(site.host, VALID_MARK.format(0))
        checks.repeat(site.host, log.append)
        assert not checks.problems


@pytest.mark.parametrize(
    ("target", "udp", "valid_mark", "works"),
    [
        ("127.0.0.1", False, 1, True),
        (HOST[4], False, 0, False),
        *(
            pytest.param(*case, marks=pytest.mark.long)
            for case in [
                ("127.0.0.1", True, 1, True),
                ("::1", True, 1, True),
                (HOST[6], True, 0, False),
                (SENDER[4], False, 0, True),
                (SENDER[4], False, 1, False),
                (SENDER[6], False, 1, True),
            ]
        ),
    ],
)
def test_verify_judges_the_real_target_beside_wg_quick(target, udp, valid_mark, works):
    with UnwrapSite() as site:
        site.network.route(site.sender, via=HOST)
        is_remote = target in SENDER.values()
        application = site.application(target, 25, udp=udp, namespace=site.sender if is_remote else None)
        sh(site.host, VALID_MARK.format(valid_mark))
        site.unwrap(f"--listen 127.0.0.1:2525 --to {Endpoint(target, 25)}" + " --udp" * udp)
        for command in Neighbour("wg-quick", "eth0", tuple(HOST.values())).firewall():
            sh(site.host, command)
        with site.host.entered():
            result = meshnet.verify()
        assert result.ok == works and not result.has_untested_legs, str(result)
        client = CLIENT[6 if ":" in target else 4]
        if works:  # and no probe has reached the application first
            assert str(seen_as(site, client, application, udp=udp)) == client
        else:
            application.settimeout(0.3)
            with pytest.raises(TimeoutError):
                seen_as(site, client, application, udp=udp)


@pytest.mark.parametrize(("host", "transport"), [("127.0.0.1", "tcp"), ("::1", "udp")])
def test_a_published_port_is_reported(host, transport, tmp_path):
    program = tmp_path / "docker-proxy"
    program.symlink_to(shutil.which(sys.executable))
    kind = "SOCK_DGRAM" if transport == "udp" else "SOCK_STREAM"
    script = f"from socket import *; s = socket(AF_INET6, {kind}); s.bind(('::', 7000)); import time\n"
    script += "s.listen()\n" * (transport == "tcp") + "print('ready', flush=True); time.sleep(120)"
    with UnwrapSite() as site, start("docker-proxy", (str(program), "-c", script), site.host, timeout=30):
        wait_until(lambda: "--container" in "".join(target_warnings(site.host, transport, [Endpoint(host, 7000)])))
        assert not target_warnings(site.host, transport, [Endpoint(host, 7001), Endpoint(HOST[4], 7000)])
