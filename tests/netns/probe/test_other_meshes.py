"""verify passes a working pod, whichever flags it has and whoever wrote its rules."""

import random
import re
import sys
from pathlib import Path

import pytest

import meshnet
from meshnet.core.reconciler.session import Session
from meshnet.core.spec.dialects.load import load_kuma
from meshnet.judge.specs import spec_of_rules
from meshnet.probe.listen import Listeners, listener_configs
from tests import conformance
from tests.netns.probe.running_pods import PLAIN_PROXY
from tests.netns.rigging.commands import as_user, meshnet_init
from tests.netns.rigging.commands import meshnet as command
from tests.netns.rigging.golden import GROUPS
from tests.netns.rigging.shell import run, sh
from tests.running import background, output_of
from tests.seed import SEED
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.root]

FLAGS = {
    "-m": ["REDIRECT", "TPROXY", "TPROXY"],
    "-b": ["*", "*", "", "8080,53", "15008,80"],
    "-d": ["15090,15021,15020", "8080", "15008"],
    "-i": ["*", "*", "", "10.96.0.0/12,fd00:96::/64", "127.1.2.3/32", "10.77.0.0/24"],
    "-x": ["10.96.5.0/24", "10.77.0.0/24,fd77::/64", "0.0.0.0/0", "127.0.0.0/8"],
    "-q": ["443", "53,8080"],
    "-o": ["443", "53", "8080,80"],
    "-u": ["1337", "3,4"],
    "-g": ["1337", "1,2"],
    "-k": ["vm0", "vm0,net1"],
    "-c": ["net1", "eth0"],
    "-e": ["15009"],
    "-p": ["16001"],
    "-z": ["16006"],
    "-t": ["1234"],
    "-r": ["140"],
    "--redirect-dns": ["true"],
    "--capture-all-dns": ["true"],
    "--drop-invalid": ["true"],
    "--dual-stack": ["true"],
}
VARIABLES = {
    "ISTIO_OUTBOUND_OWNER_GROUPS": ["202,203", ""],
    "ISTIO_OUTBOUND_OWNER_GROUPS_EXCLUDE": ["888"],
    "ISTIO_OUTBOUND_IPV4_LOOPBACK_CIDR": ["127.0.0.1/8"],
}
GOLDEN = [path for name in ("iptables", "nftables", "cni") for path in conformance.files(f"istio-{name}", "*.golden")]
KUMA = """
  inbound: {excludePorts: [4444, 55555], excludePortsForIPs: [192.168.0.1, 172.32.0.0/16]}
  outbound:
    excludePorts: [1, 22, 333]
    excludePortsForUIDs: ["53,3000-5000:106-108"]
    excludePortsForIPs: [10.0.0.1, 192.168.0.0/24]
  dns: {enabled: true, captureAll: true}
  vnet: {networks: ["docker0:172.17.0.0/16", "br+:172.18.0.0/16"]}
"""
LINKERD = """*nat
:PROXY_INIT_REDIRECT -
:PROXY_INIT_OUTPUT -
-A PREROUTING -j PROXY_INIT_REDIRECT
-A OUTPUT -j PROXY_INIT_OUTPUT
-A PROXY_INIT_REDIRECT -p tcp -m multiport --dports 4190,4191 -j RETURN
-A PROXY_INIT_REDIRECT -p tcp -j REDIRECT --to-ports 4143
-A PROXY_INIT_OUTPUT -m owner --uid-owner 2102 -j RETURN
-A PROXY_INIT_OUTPUT -o lo -j RETURN
-A PROXY_INIT_OUTPUT -p tcp -j REDIRECT --to-ports 4140
COMMIT
"""


def assert_passes(pod, spec=None):
    """Verify the pod while it is idle, and with listeners for the proxy and the application."""
    idle = meshnet.verify(spec, netns=pod.name)
    assert idle, idle.text(verbose=False)
    with Session(pod.pod.ref) as session:
        served = spec or spec_of_rules(session)
        listeners = Listeners(one for family in (4, 6) for one in listener_configs(served, family, [("tcp", 8080)]))
    with listeners:
        running = meshnet.verify(spec, netns=pod.name)
    assert running, running.text(verbose=False)


def restore(pod, family, rules):
    run(pod.pod, "iptables-restore" if family == 4 else "ip6tables-restore", "--noflush", text=rules + "\n")


def draw_settings(rng):
    chosen = {
        flag: rng.choice(values) for flag, values in FLAGS.items() if flag in ("-m", "-b", "-i") or rng.random() < 0.4
    }
    if chosen["-i"].startswith("127."):  # with TPROXY, Istio's proxy would really loop
        chosen["-m"] = "REDIRECT"
    flags = []
    for flag, setting in chosen.items():
        flags += [flag] if setting == "true" else [flag, setting]
    return flags, {name: rng.choice(values) for name, values in VARIABLES.items() if rng.random() < 0.15}


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 30))])
def test_any_flags_of_istio_iptables(pod, seed):
    rng = random.Random(f"{SEED}/{seed}")
    flags, variables = draw_settings(rng)
    profile = rng.choice(["istio", "meshnet"])
    print(profile, *flags, variables)
    result = meshnet_init(
        "istio-iptables", *flags, "--profile", profile, prefix=("ip", "netns", "exec", pod.name), env=variables
    )
    assert result.code == 0, result.err
    if profile == "istio" and rng.random() < 0.5:  # as Istio writes them
        for tool in ("iptables", "ip6tables"):
            sh(pod.pod, f"{tool}-save | sed 's/-m comment --comment [^ ]* //' | {tool}-restore")
    assert_passes(pod)


@pytest.mark.long
@pytest.mark.conformance
@pytest.mark.parametrize("path", GOLDEN, ids=lambda path: f"{path.parent.name}/{path.stem}")
def test_istios_golden_rules(pod, path):
    def with_numeric_groups(rules):
        return re.sub(rf"\b({'|'.join(GROUPS)})\b", lambda match: str(GROUPS[match[1]]), rules)

    if path.parent.name == "istio-nftables":
        run(pod.pod, "nft", "-f", "-", text=with_numeric_groups(path.read_text()))
    else:
        for family, rules in conformance.golden(path).items():
            restore(pod, family, with_numeric_groups(rules))
    sh(pod.pod, "ip address add ::6/128 dev lo")
    for ip in ("ip -4", "ip -6"):
        sh(pod.pod, f"{ip} rule add fwmark 1337 lookup 133; {ip} route add local default dev lo table 133")
    assert_passes(pod)


def test_linkerds_rules_are_judged_by_probes(pod, tmp_path):
    flags = ["-p", "4143", "-o", "4140", "-u", "2102", "--inbound-ports-to-ignore", "4190,4191"]
    file = tmp_path / "pod.yaml"
    file.write_text(command("compile", "--print-spec", "--dialect", "linkerd", "--", *flags).out)
    for family in (4, 6):
        restore(pod, family, LINKERD)
    assert_passes(pod, meshnet.load(file))
    sh(pod.pod, "iptables -t nat -D PROXY_INIT_OUTPUT 1")
    result = meshnet.verify(file, netns=pod.name)
    assert "from proxy to server" in result.answer and not result.rules_missing


@pytest.mark.long
@pytest.mark.conformance
@pytest.mark.parametrize(
    ("name", "redirect"),
    [("kuma-debian-12", "{}"), ("kuma-debian-12-with-multiple-flags", KUMA)],
    ids=["plain", "flags"],
)
def test_kumas_rules_are_judged_by_probes(pod, name, redirect):
    rules = (conformance.FOLDER / "iptables-save" / f"{name}.iptables.txt").read_text()
    restore(pod, 4, rules.replace("ifPlaceholder", "lo"))
    sh(pod.pod, "ip -6 address flush eth0 scope global")
    assert_passes(pod, load_kuma(f"kumaDPUser: '5678'\nredirect: {redirect}", "kuma.yaml").spec)


@pytest.mark.parametrize("backend", ["--force-iptables-binary=nft", "--native-nftables"])
def test_a_pod_with_its_own_user_namespace(scratch, tmp_path, backend):
    log = tmp_path / "log"
    with background(["unshare", "-Un", "sh", "-c", "echo unshared; exec sleep 300"], log=log) as holder:
        wait_until(lambda: "unshared" in log.read_text())
        for name in ("uid_map", "gid_map"):  # root stays root, to read the checkout
            Path(f"/proc/{holder.pid}/{name}").write_text("0 0 1\n1 131073 65535")
        inside = ("nsenter", "-t", str(holder.pid), "-U", "-n")
        sh(scratch(), f"ip link add pod up type veth peer name eth0 netns {holder.pid}")
        output_of([*inside, "sh", "-c", "ip link set lo up; ip link set eth0 up; ip addr add 10.99.0.2/24 dev eth0"])
        output_of([*inside, "ip", "route", "add", "default", "via", "10.99.0.1"])
        assert meshnet_init("-i", "*", "-b", "*", "--profile", "meshnet", backend, prefix=inside).code == 0
        assert meshnet.verify(pid=holder.pid)
        for uid, faults in ((1337, []), (1500, ["wrong-id"])):
            log.write_text("")
            with background([*inside, *as_user(uid), sys.executable, "-IS", PLAIN_PROXY, "redirect", ""], log=log):
                wait_until(lambda: "ready" in log.read_text(), explain=log.read_text)
                result = meshnet.verify(pid=holder.pid)
                kinds = {finding.kind for finding in meshnet.doctor(pid=holder.pid)}
            assert ("loop" in kinds) == bool(faults)
            assert [fault.kind for fault in result.program_faults] == faults and result.ok != bool(faults), str(result)
