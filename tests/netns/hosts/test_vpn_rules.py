"""Host specs beside the rules of Tailscale, wg-quick and Docker. `make test-partners` runs the real tailscaled."""

import contextlib
import socket
import subprocess
import sys

import pytest

import meshnet
from tests.netns.rigging import neighbours
from tests.netns.rigging.neighbours import Neighbour
from tests.netns.rigging.shell import sh
from tests.netns.rigging.specs import host
from tests.running import background

pytestmark = pytest.mark.root

OWN = {4: "100.64.0.2", 6: "fd7a::2"}
PEER = {4: "100.64.0.3", 6: "fd7a::3"}
FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}
PORT = 15001
SECONDS = 20
UDP_PROXY = f"""import signal, socket
listener = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
listener.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
listener.bind(("::", {PORT}))
print("ready")
signal.pause()
"""
NEIGHBOURS = {
    **{name: Neighbour(name, "tailscale0", (*OWN.values(),)).commands() for name in neighbours.TABLES},
    "tailscale-behind-cgnat": Neighbour("tailscale", "tailscale0", ("100.99.0.1",)).commands(),
    "docker": Neighbour("docker", "tailscale0", (*PEER.values(),)).commands(),
}


@pytest.fixture
def ends(scratch):
    """Yield the host and its peer, from inside the host."""
    here, peer = scratch(), scratch()
    scratch.connect("tailscale0", (here, OWN), (peer, PEER))
    with here.entered():
        yield here, peer


def intercepting(action, users='"*"', transport="all"):
    return host(
        f"proxy: {{users: [1337]}}\n"
        f"rules: [{{from: {{users: [{users}]}}, transport: {transport}, action: {action}, port: {PORT}}}]"
    )


@contextlib.contextmanager
def listening(port):
    with socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True) as listener:
        listener.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
        listener.settimeout(SECONDS)
        yield listener


def assert_reaches(listener, family, mark=0):
    with socket.socket(FAMILIES[family]) as client:
        client.settimeout(SECONDS)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark)
        client.connect((PEER[family], 80))
        server, (source, *_) = listener.accept()
        with server:
            server.send(b"answer")
            assert client.recv(9) == b"answer"
            assert source.endswith(OWN[family])


def guard_warnings(changes):
    return [warning for warning in changes.warnings if "stops the intercepted" in warning]


@pytest.mark.slow
@pytest.mark.parametrize("action", ["redirect", "tproxy"])
@pytest.mark.parametrize(
    ("neighbour", "backend"),
    [*((name, "nftables") for name in NEIGHBOURS), ("tailscale-nftables", "iptables-nft"), ("docker", "iptables-nft")],
)
def test_a_local_client_reaches_its_proxy_past_a_guard(ends, neighbour, backend, action):
    sh(ends[0], "\n".join(NEIGHBOURS[neighbour]))
    with listening(PORT) as proxy:
        assert not guard_warnings(meshnet.apply(intercepting(action), backend=backend))
        for family in FAMILIES:
            assert_reaches(proxy, family)
    assert not meshnet.diff(intercepting(action)).differences


@pytest.mark.slow
@pytest.mark.parametrize(("chain", "side"), [("INPUT", "-s"), ("PREROUTING -t raw", "-d")])
def test_an_unknown_guard_is_named_and_its_fix_works(ends, chain, side):
    sh(ends[0], f"iptables-nft -A {chain} ! -i tailscale0 {side} {PEER[4]} -j DROP")
    (warning,) = guard_warnings(meshnet.apply(intercepting("tproxy")))
    assert f"{side} {PEER[4]}/32" in warning
    assert any(finding.summary in warning for finding in meshnet.doctor().with_severity("error"))
    if "accept packets from lo" in warning:
        sh(ends[0], f"iptables-nft -I {chain} -i lo -j ACCEPT")
    assert not guard_warnings(meshnet.apply(intercepting("redirect" if "redirect" in warning else "tproxy")))
    with listening(PORT) as proxy:
        assert_reaches(proxy, 4)


@pytest.mark.parametrize("action", ["redirect", "tproxy"])
@pytest.mark.parametrize(
    ("neighbour", "mark"), [("tailscale", neighbours.TAILSCALE_MARK), ("wg-quick", neighbours.WG_QUICK_MARK)]
)
def test_a_vpns_own_connection_skips_the_proxy_but_not_a_rejection(ends, neighbour, mark, action):
    here, peer = ends
    sh(here, "\n".join(NEIGHBOURS[neighbour]))
    meshnet.apply(intercepting(action))
    with contextlib.ExitStack() as stack:
        with peer.entered():
            server = stack.enter_context(listening(80))
        for family in FAMILIES:
            assert_reaches(server, family, mark)
        meshnet.apply(host('rules: [{from: {users: ["*"]}, action: reject}]'))
        with pytest.raises(ConnectionRefusedError):
            assert_reaches(server, 4, mark)


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["nftables", "iptables-nft"])
def test_native_rules_in_iptables_tables_stop_no_command(ends, backend):
    here, _ = ends
    meshnet.apply(host("rules: [{from: {users: [7]}, action: reject}]"), backend=backend)
    sh(here, "\n".join(NEIGHBOURS["tailscale-nftables"]))
    meshnet.apply(intercepting("tproxy", 7))
    assert [spec.in_sync for spec in meshnet.status().specs] == [True]
    meshnet.remove()
    rules = sh(here, "nft list ruleset")
    assert "meshnet" not in rules.lower()
    assert (rules.count("jump ts-"), rules.count("mark set")) == (6, 6)


@pytest.mark.parametrize(("senders", "warns"), [("cidrs: [100.64.0.3]", True), ("interfaces: [lan0]", False)])
def test_rules_for_a_tailnets_names_warn_about_the_exit_node(ends, senders, warns):
    changes = meshnet.apply(host(f"rules: [{{from: {{{senders}}}, to: {{domains: [a.test]}}, action: reject}}]"))
    assert any("exit node" in warning for warning in changes.warnings) == warns


@pytest.mark.slow
@pytest.mark.parametrize(("capability", "warns"), [("", True), (",+net_bind_service", False)])
def test_doctor_names_a_udp_proxy_that_cannot_answer_from_low_ports(ends, capability, warns):
    user = ["setpriv", "--reuid=1337", f"--inh-caps=+net_admin{capability}", f"--ambient-caps=+net_admin{capability}"]
    with background([*user, sys.executable, "-Suc", UDP_PROXY], stdout=subprocess.PIPE) as proxy:
        assert proxy.stdout.readline()
        meshnet.apply(intercepting("tproxy", transport="udp"))
        kinds = {finding.kind for finding in meshnet.doctor().with_severity("error")}
    assert ("no-net-bind-service" in kinds) == warns


@pytest.mark.slow
@pytest.mark.parametrize("family", [socket.AF_INET, socket.AF_INET6])
def test_a_udp_proxy_that_has_kept_a_raw_socket_needs_no_low_port(ends, family):
    argv = ["setpriv", "--reuid=1337", "--inh-caps=+net_admin", "--ambient-caps=+net_admin", sys.executable]
    with (
        socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_UDP) as raw,
        background([*argv, "-Suc", UDP_PROXY], stdout=subprocess.PIPE, pass_fds=[raw.fileno()]) as proxy,
    ):
        assert proxy.stdout.readline()
        meshnet.apply(intercepting("tproxy", transport="udp"))
        kinds = {finding.kind for finding in meshnet.doctor().with_severity("error")}
    assert "no-net-bind-service" not in kinds


def test_a_chain_that_iptables_cannot_use_leads_to_the_nftables_backend(ends):
    sh(ends[0], "nft 'table ip mangle { chain OUTPUT { type filter hook output priority -150; }; }'")
    changes = meshnet.apply(intercepting("tproxy"), backend="iptables-nft")
    assert any("using nftables instead of iptables-nft" in warning for warning in changes.warnings)
    assert not meshnet.diff(intercepting("tproxy"), backend="iptables-nft").differences
    with listening(PORT) as proxy:
        assert_reaches(proxy, 4)
