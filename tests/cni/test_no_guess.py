"""Repair, CHECK, diff and doctor on rules that can't be read, or that another program wrote."""

import json
import os
import re
import shutil

import pytest

from meshnet.cni.agent.repair import POLICIES
from meshnet.core.model.errors import UsageError
from meshnet.core.reconciler.session import Session
from meshnet.core.spec.dialects.istio_annotations import spec_from_pod
from meshnet.core.spec.dump import to_document
from tests.cni.api import injected_pod
from tests.cni.conftest import netns_path
from tests.cni.repairing import api as api
from tests.cni.repairing import pods as pods
from tests.cni.runner import PluginError, call
from tests.netns.rigging.commands import meshnet
from tests.netns.rigging.shell import run
from tests.netns.rigging.snapshot import snapshot

SPEC = spec_from_pod(injected_pod())
TPROXY = {"sidecar.istio.io/interceptionMode": "TPROXY"}
READERS = {"nftables": "nft", "iptables-nft": "iptables-nft-save", "iptables-legacy": "iptables-legacy-save"}
FAULTS = {"crash": "kill -SEGV $$", "half": '{} "$@" | head -n 9', "silent": "true"}
NAT = "iptables-nft -t nat"
DUAL_STACK = "ip link add eth0 type veth; ip addr add 10.77.0.2/24 dev eth0; ip addr add fd77::2/64 dev eth0 nodad"


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.long)


def apply(pod, spec, backend):
    with Session(pod.ref, backend, insert_first=True) as session:
        session.apply(spec)


def check_code(pod, settings):
    try:
        call("CHECK", "meshnet-cni", settings, "one", netns_path(pod))
    except PluginError as error:
        return error.code
    return 0


def start_istio_pod(api, pods, name, variant="nft", **annotations):
    """Start a pod with Istio's rules as istio-cni leaves them: IPv4 only, and without meshnet's tags."""
    manifest = injected_pod(name, **annotations)
    api.put(manifest)
    pod = pods.run(name)
    apply(pod, spec_from_pod(manifest, families=(4,)), f"iptables-{variant}")
    text = re.sub(r" -m comment --comment \S+", "", run(pod, f"iptables-{variant}-save"))
    run(pod, f"iptables-{variant}-restore", text=text)
    return pod


@pytest.mark.slow
@pytest.mark.parametrize(
    ("backend", "fault"),
    [
        pair if pair in (("nftables", "crash"), ("iptables-legacy", "half")) else slow(*pair)
        for pair in ((backend, fault) for backend in READERS for fault in FAULTS)
    ],
)
def test_unreadable_rules_are_unknown(api, pods, config, tmp_path, monkeypatch, backend, fault):
    api.put(injected_pod())
    pod = pods.run("web")
    apply(pod, SPEC, backend)
    before = snapshot(pod)
    tool = tmp_path / READERS[backend]
    real_tool = shutil.which(tool.name, path=f"{os.environ['PATH']}:/usr/sbin")
    tool.write_text(f"#!/bin/sh\nulimit -c 0\n{FAULTS[fault].format(real_tool)}\n")
    tool.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    for policy in POLICIES if fault == "crash" else ["delete"]:
        assert pods.repair(policy, 1) == {"web": "unknown"}
    assert check_code(pod, config(interception=to_document(SPEC))) == 100
    diff = meshnet("diff", "-", "--netns", pod.ref.text, text=json.dumps(to_document(SPEC)))
    assert (diff.code, diff.out) == (3, "")
    doctor = meshnet("doctor", "--netns", pod.ref.text, "-o", "json")
    tool.unlink()
    if backend == "iptables-nft":  # doctor can read these rules with nft instead
        assert doctor.data == meshnet("doctor", "--netns", pod.ref.text, "-o", "json").data
    else:
        assert (doctor.code, [finding["severity"] for finding in doctor.data["findings"]]) == (3, ["unknown"])
    assert (api.deleted, api.pods["shop/web"]["metadata"]["labels"], snapshot(pod)) == ([], {}, before)


@pytest.mark.slow
@pytest.mark.parametrize("backend", [slow("nftables"), slow("iptables-nft"), "iptables-legacy"])
def test_rules_whose_tool_is_missing_are_unknown(api, pods, backend):
    api.put(injected_pod())
    apply(pods.run("web"), SPEC, backend)
    script = f'PATH=$PATH:/usr/sbin; mount --bind /dev/null "$(command -v {READERS[backend]})" && exec "$@"'
    arguments = ("--node", "here", "--policy", "delete", "--networks", "/net.d", "--root", str(pods.directory))
    result = meshnet("cni", "repair", *arguments, prefix=("unshare", "--mount", "sh", "-c", script, "sh"))
    assert ('state="unknown"' in result.out, api.deleted) == (True, [])


CHANGES = {
    "untouched": ("captured", {}, "true"),
    "firewall": ("captured", {}, "iptables-legacy -w -A INPUT -p tcp --dport 23 -j DROP"),
    "own-mark": ("captured", {}, "iptables-nft -t mangle -A OUTPUT -p udp -j MARK --set-mark 0x4000"),
    "tproxy": ("captured", TPROXY, "true"),
    "flushed": ("deleted", {}, f"{NAT} -F; nft add table inet firewall"),
    "bypass": ("deleted", {}, f"{NAT} -I OUTPUT -p tcp -d 10.1.2.3 --dport 5432 -j ACCEPT"),
    "wrong-port": ("deleted", {}, f"{NAT} -R ISTIO_IN_REDIRECT 1 -p tcp -j REDIRECT --to-ports 15007"),
    "dual-stack": ("captured", {}, DUAL_STACK),
    "dual-stack-flushed": ("deleted", {}, f"{DUAL_STACK}; {NAT} -F"),
    "ipv6-rules-not-needed": ("captured", {}, f"{DUAL_STACK}; ip addr add ::6/128 dev lo"),
    "ipv6-only": ("deleted", {}, "ip link add eth0 type veth; ip addr add fd77::2/64 dev eth0 nodad"),
    "no-route": ("deleted", TPROXY, "ip route flush table 133"),
    "inverted": ("deleted", TPROXY, "ip rule del lookup 133; ip rule add not fwmark 1337 lookup 133"),
    "mark-not-saved": ("deleted", TPROXY, "iptables-nft -t mangle -D PREROUTING 2"),
    "mark-not-restored": ("deleted", TPROXY, "iptables-nft -t mangle -D OUTPUT 4"),
    "opaque": ("unknown", {}, f"{NAT} -I OUTPUT -m length --length 1 -j ACCEPT"),
    "hidden": ("unknown", {}, "nft add rule ip nat OUTPUT ct expiration 5 counter"),
    "two-variants": ("captured", {}, "iptables-legacy -w -t nat -A OUTPUT -j ACCEPT"),
    "unattached-chain": (
        "deleted",
        {},
        f"{NAT} -F; nft 'add table ip x; add chain ip x y; add rule ip x y ip protocol tcp redirect to 15001'",
    ),
}


@pytest.mark.parametrize("profile", [slow("istio"), slow("meshnet")])
def test_only_pods_that_treat_traffic_differently_are_evicted(api, pods, profile):
    path = pods.directory / "net.d/10-net.conflist"
    network = json.loads(path.read_text())
    network["plugins"][-1]["interception"] = {"profile": profile}
    path.write_text(json.dumps(network))
    for name, (_, annotations, script) in CHANGES.items():
        run(start_istio_pod(api, pods, name, **annotations), "sh", "-ec", script)
    assert pods.repair("delete", 1, "--delete-limit", "99") == {name: case[0] for name, case in CHANGES.items()}


@pytest.mark.slow
def test_ipv6_rules_are_required_if_the_proxy_asks_for_them(api, pods):
    for value in ("true", "false"):
        run(start_istio_pod(api, pods, value, "legacy", **TPROXY), "sh", "-ec", DUAL_STACK)
        for container in api.pods[f"shop/{value}"]["spec"]["containers"]:
            container["env"] = [{"name": "ISTIO_DUAL_STACK", "value": value}]
    assert pods.repair("delete", 1) == {"true": "deleted", "false": "captured"}


@pytest.mark.slow
def test_healthy_istio_pod_is_not_rewritten(api, pods, config):
    pod = start_istio_pod(api, pods, "web", "legacy")
    before = snapshot(pod)
    assert pods.repair("apply", 0) == {"web": "captured"}
    assert snapshot(pod) == before
    assert check_code(pod, config(interception=to_document(SPEC))) == 0


@pytest.mark.slow
def test_marker_chain_of_an_older_meshnet_is_harmless(pod, config):
    call("ADD", "meshnet-cni", config(backend="iptables-nft"), "one", netns_path(pod))
    run(pod, *NAT.split(), "-N", "MESHNET_NEW_TABLE")
    assert check_code(pod, config()) == 0


@pytest.mark.long
def test_rules_with_too_many_cases_are_unknown(api, pods):
    rules = "".join(f"-A PREROUTING -m length --length {size} -j MARK --set-mark {size}\n" for size in range(40))
    run(start_istio_pod(api, pods, "complex"), "iptables-nft-restore", text=f"*mangle\n{rules}COMMIT\n")
    start_istio_pod(api, pods, "web")
    assert pods.repair("delete", 1) == {"complex": "unknown", "web": "captured"}


@pytest.mark.parametrize("backend", ["nft", "iptables", "", None])
def test_unknown_backend_is_refused(pod, backend):
    before = snapshot(pod)
    with pytest.raises(UsageError, match="unknown backend"):
        apply(pod, SPEC, backend)
    assert snapshot(pod) == before


@pytest.mark.long
@pytest.mark.parametrize("backend", ["nftables", "iptables-nft"])
@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"profile": "istio"},
        {"inbound": {"mode": "redirect"}, "outbound": {"otherwise": "reject"}},
        {"dns": {"capture": "all"}, "outbound": {"excludePorts": list(range(1000, 1400, 2))}},
    ],
)
def test_unused_chain_is_harmless(pod, config, backend, fields):
    call(
        "ADD",
        "meshnet-cni",
        config(backend=backend, interception=fields | {"families": ["ipv4"]}),
        "one",
        netns_path(pod),
    )
    run(pod, *("nft add chain inet meshnet unused" if backend == "nftables" else f"{NAT} -N MESHNET_X").split())
    assert check_code(pod, config()) == 0


@pytest.mark.long
def test_rules_whose_tool_hangs_are_unknown(api, pods, tmp_path, monkeypatch):
    api.put(injected_pod())
    apply(pods.run("web"), SPEC, "nftables")
    (tmp_path / "nft").write_text("#!/bin/sh\nexec sleep 300\n")
    (tmp_path / "nft").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    assert pods.repair("delete", 1) == {"web": "unknown"}
