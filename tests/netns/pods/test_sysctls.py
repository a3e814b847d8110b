"""A pod works with the sysctls that it starts with, or is told which one breaks it."""

import json
import sys

import pytest
import yaml

import meshnet
from meshnet.core.kernel import close_wait
from tests.netns.rigging import commands, habits
from tests.netns.rigging.habits import CLOSE_WAIT, Path, running_proxy, sysctl
from tests.netns.rigging.pods import CLIENT, POD
from tests.netns.rigging.shell import run
from tests.netns.rigging.sidecars import HEAD
from tests.netns.rigging.sockets import open_socket
from tests.netns.rigging.specs import host, spec
from tests.running import run_command

VALID_MARK = "net.ipv4.conf.all.src_valid_mark=1"
FWMARK_ACCEPT = "net.ipv4.tcp_fwmark_accept=1"
HARMLESS = """
    net.ipv4.conf.all.rp_filter=1 net.ipv4.conf.all.accept_local=1 net.ipv4.conf.all.route_localnet=1
    net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 net.ipv4.ip_nonlocal_bind=1 net.ipv4.ip_early_demux=0
    net.ipv4.tcp_l3mdev_accept=1 net.ipv4.tcp_timestamps=0 net.ipv4.conf.all.arp_ignore=2
    net.netfilter.nf_conntrack_tcp_loose=0 net.netfilter.nf_conntrack_tcp_be_liberal=1
"""
SETTINGS = {
    "src_valid_mark": VALID_MARK,
    "on one interface": "net.ipv4.conf.eth0.src_valid_mark=1 net.ipv4.conf.eth0.rp_filter=2",
    "tcp_fwmark_accept": FWMARK_ACCEPT,
    "fwmark_reflect": "net.ipv4.fwmark_reflect=1 net.ipv6.fwmark_reflect=1",
    "harmless": HARMLESS,
    "together": f"{HARMLESS} {VALID_MARK} {FWMARK_ACCEPT}",
}


def with_apply(pod, text, _folder=None):
    return commands.meshnet("apply", "-", "--netns", pod.name, text=HEAD + text).err


def with_init(pod, text, _folder=None, arguments=()):
    result = commands.init_container(pod.name, *arguments, env={"MESHNET_SPEC": HEAD + text})
    assert result.code == 0, result.err
    return result.err


def with_plugin(pod, text, folder):
    log = folder / f"{pod.name}.log"
    config = {"cniVersion": "1.1.0", "name": "net", "prevResult": {"cniVersion": "1.1.0"}}
    config |= {"stateDir": str(folder), "logFile": str(log), "interception": yaml.safe_load(text)}
    env = {"CNI_COMMAND": "ADD", "CNI_CONTAINERID": pod.name, "CNI_IFNAME": "eth0"}
    env["CNI_NETNS"] = f"/run/netns/{pod.name}"
    script = "from meshnet.cni.plugin.entry import run; run()"
    run_command([sys.executable, "-c", script], env=env, input=json.dumps(config), cwd=commands.ROOT, check=True)
    return log.read_text()


@pytest.mark.slow
@pytest.mark.on_guests
@pytest.mark.parametrize("backend", ["iptables-nft", "iptables-legacy", "nftables"])
@pytest.mark.parametrize("mode", ["tproxy", "redirect"])
@pytest.mark.parametrize("name", SETTINGS)
def test_a_pod_works(pod, name, mode, backend):
    rules = spec(f"inbound: {{mode: {mode}, originalSource: true, udpPort: 15006, udpPorts: [5000]}}")
    run(pod.pod, "nft", "table inet loads_conntrack { chain unused { ct state new; }; }")
    run(pod.pod, "sysctl", "-w", *SETTINGS[name].split())
    result = meshnet.apply(rules, netns=pod.name, backend=backend)
    assert "_mark" not in str(result.warnings)
    assert not meshnet.diff(rules, netns=pod.name)
    with running_proxy(pod, "embedded", rules):
        for family in (4, 6):
            with Path(pod, "in", family) as inbound, Path(pod, "out", family) as outbound:
                address, port = inbound.connect().server.getpeername()[:2]
                assert address == CLIENT[family]
                inbound.connect(port)  # a port clash
                assert habits.cookies(inbound) == habits.cookies(outbound) == b"xxxxx"
                assert set(inbound.routes + outbound.routes) == {"proxied"}
                server = inbound.enter_context(open_socket("udp", pod.pod, POD[family], 5000))
                client = inbound.enter_context(open_socket("udp", pod.client, CLIENT[family]))
                client.sendto(b"ping", (POD[family], 5000))
                server.settimeout(30)
                assert server.recv(9) == b"ping"
        verified = meshnet.verify(netns=pod.name)
        assert verified.ok, str(verified)


@pytest.mark.slow
@pytest.mark.parametrize("install", [with_apply, with_init, with_plugin])
@pytest.mark.parametrize("setting", [VALID_MARK, FWMARK_ACCEPT])
def test_only_the_istio_profile_needs_a_warning(pods, tmp_path, install, setting):
    name = setting.removesuffix("=1")
    for profile in ("istio", "meshnet"):
        text = f"profile: {profile}\ninbound: {{mode: tproxy}}"
        assert name not in install(pods(), text, tmp_path)  # the plugin saves this plan
        pod = pods()
        run(pod.pod, "sysctl", "-w", setting)
        assert install(pod, text, tmp_path).count(name) == (profile == "istio")
    with running_proxy(pod, "embedded", spec(text)), Path(pod, "in", 4) as path:
        assert not path.connect().is_direct
        verified = meshnet.verify(netns=pod.name)
        assert verified.ok, str(verified)


@pytest.mark.slow
@pytest.mark.parametrize("install", [with_init, with_plugin])
def test_each_pod_hears_that_its_clients_look_local(pods, tmp_path, install):
    for _ in range(2):
        text = "inbound: {connectTo: loopback, ports: [80], originalSource: false}"
        assert "remote clients look local" in install(pods(), text, tmp_path)
    assert "look local" not in install(pods(), "inbound: {originalSource: false}", tmp_path)


@pytest.mark.on_guests
@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("earlier", [60, 7, 3600, 5400])
def test_the_init_container_raises_and_restores_the_timeout(pod, earlier):
    run(pod.pod, "nft", "table inet loads_conntrack { chain unused { ct state new; }; }")
    sysctl(pod.pod, CLOSE_WAIT, earlier)
    assert "warning" not in with_init(pod, "")
    assert int(sysctl(pod.pod, CLOSE_WAIT)) >= max(earlier, 3600)
    with_init(pod, "", arguments=["--cleanup-only"])
    assert int(sysctl(pod.pod, CLOSE_WAIT)) == earlier


def test_only_the_meshnet_profile_of_a_pod_changes_the_timeout(pod):
    meshnet.apply(host("rules: [{from: {users: [5]}, action: reject}]"), netns=pod.name)
    assert sysctl(pod.pod, CLOSE_WAIT) == "60"
    meshnet.remove(netns=pod.name)
    meshnet.apply(spec(), netns=pod.name)
    meshnet.apply(spec("profile: istio"), netns=pod.name)
    assert sysctl(pod.pod, CLOSE_WAIT) == "60"


def test_a_pod_starts_on_a_kernel_that_cannot_raise_the_timeout(pod, monkeypatch):
    monkeypatch.setattr(close_wait, "PATH", "/proc/sys/missing")
    monkeypatch.setattr(close_wait, "GET_DEFAULT", 0x8FF)
    assert close_wait.NAME in str(meshnet.apply(spec(), netns=pod.name).warnings)
    assert not meshnet.diff(spec(), netns=pod.name)
    assert not meshnet.remove(netns=pod.name).warnings
