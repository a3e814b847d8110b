"""``meshnet status``, and doctor after a firewall reload."""

import contextlib
import json
import sys
from random import Random

import pytest

import meshnet
from meshnet.core.kernel.netns import namespace_ref
from meshnet.core.model.spec import Spec
from meshnet.core.reconciler.session import Session
from meshnet.host.store import read_store, store_path
from tests.netns.rigging.pods import Scratch
from tests.netns.rigging.random_router import Router
from tests.netns.rigging.shell import run, sh
from tests.netns.rigging.specs import host
from tests.random_hosts import random_flow
from tests.running import run_command

LAN = """name: lan
rules:
- {to: {files: [direct.txt]}, action: direct}
- {from: {interfaces: [lan0]}, to: {ports: [53]}, transport: all, action: redirect, port: 1053}
- {from: {interfaces: [lan0]}, action: tproxy, port: 12345}
"""
JAIL = """name: jail
rules:
- {from: {users: [1000]}, to: {ports: [7]}, action: redirect, port: 9}
- {from: {users: [1000]}, action: reject}
"""


@pytest.fixture
def router(tmp_path):
    (tmp_path / "direct.txt").write_text("203.0.113.9\n2001:db8:2::/48\n")
    for name, text in (("lan", LAN), ("jail", JAIL)):
        (tmp_path / f"{name}.yaml").write_text(f"apiVersion: meshnet/v1\nkind: Host\n{text}")
    with Scratch() as network, contextlib.ExitStack() as stack:
        router = Router(network, stack)
        router.name, router.specs = router.host.ref.text, [tmp_path / "jail.yaml", tmp_path / "lan.yaml"]
        stack.callback(meshnet.remove, netns=router.name)
        yield router


def apply(router, backend="nftables"):
    for spec in router.specs:
        meshnet.apply(spec, netns=router.name, backend=backend)


def status(router, *arguments):
    argv = [sys.executable, "-m", "meshnet", "status", "--netns", router.name, *arguments]
    return run_command(argv, cwd="/")


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["nftables", pytest.param("iptables-nft", marks=pytest.mark.slow)])
def test_each_connection_is_counted_once(router, backend):
    apply(router, backend)
    random = Random(1)
    flows = [flow for flow in (random_flow(random) for _ in range(150)) if flow.interface != "lo"]
    outcomes = [router.send(flow) for flow in flows]
    jail, lan = meshnet.status(netns=router.name).specs
    listed = sum(
        flow.destination >> 80 == 0x20010DB80002 or flow.destination == 0xCB007109 for flow in flows if flow.mac
    )
    assert [rule.connections for rule in lan.rules] == [listed, outcomes.count(1053), outcomes.count(12345)]
    assert [rule.connections for rule in jail.rules] == [0, outcomes.count("rejected")]
    assert min(listed, *map(outcomes.count, (1053, 12345, "rejected"))) > 0
    assert {(proxy.port, proxy.listens) for spec in (jail, lan) for proxy in spec.proxies} == {
        (9, False),
        (1053, True),
        (12345, True),
    }


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["nftables", pytest.param("iptables-legacy", marks=pytest.mark.long)])
def test_probes_are_not_counted(router, backend):
    def counts():
        return [rule.connections for spec in meshnet.status(netns=router.name).specs for rule in spec.rules]

    def send():
        random = Random(1)
        for flow in (random_flow(random) for _ in range(40)):
            if flow.interface != "lo":
                router.send(flow)

    apply(router, backend)
    send()
    real = counts()
    assert any(real)
    assert meshnet.verify(router.specs[1], netns=router.name).probes
    assert counts() == real
    apply(router, backend)  # changes nothing
    assert counts() == real
    sh(router.host, "ip rule del lookup 133")
    apply(router, backend)  # changes no table
    assert counts() == real
    flush_mangle = "iptables-legacy -t mangle -F; ip6tables-legacy -t mangle -F"
    sh(router.host, "nft flush ruleset" if backend == "nftables" else flush_mangle)
    apply(router, backend)
    after_repair = counts()
    assert all(count in (0, before) for count, before in zip(after_repair, real, strict=True))
    send()
    assert counts() != after_repair
    if backend == "nftables":
        assert not read_store(router.host).probe_packets


@pytest.mark.slow
@pytest.mark.parametrize(
    ("backend", "damage", "in_sync"),
    [
        ("nftables", "nft flush ruleset", [False, False]),
        ("iptables-nft", "iptables-nft -F OUTPUT", [False, False]),
        ("iptables-nft", "ip6tables-nft -F OUTPUT", [False, False]),
        ("iptables-legacy", "iptables-legacy -t mangle -D MESHNET_OUT1_JAIL 6", [False, True]),
    ],
)
def test_lost_rules(router, backend, damage, in_sync, tmp_path):
    router.specs[0].write_text(router.specs[0].read_text().replace("redirect, port: 9", "redirect, port: 12346"))
    apply(router, backend)
    assert status(router).returncode == 0
    assert not meshnet.doctor(netns=router.name).with_severity("error")
    run(router.host, *damage.split())
    result = status(router, "-o", "json")
    assert (result.returncode, [spec["in_sync"] for spec in json.loads(result.stdout)["specs"]]) == (1, in_sync)
    assert 'meshnet_spec_in_sync{spec="jail"} 0\n' in status(router, "-o", "prometheus").stdout
    diagnosis = meshnet.doctor(netns=router.name, save=tmp_path / "saved.json")
    assert [finding.kind for finding in diagnosis.with_severity("error")] == ["lost-rules"], str(diagnosis)
    assert meshnet.doctor(tmp_path / "saved.json") == diagnosis
    meshnet.apply(router.specs[1], netns=router.name)
    assert meshnet.status(netns=router.name).ok


@pytest.mark.slow
def test_a_lost_jump_to_an_idle_chain_is_no_error(router):
    router.specs[1].write_text("apiVersion: meshnet/v1\nkind: Host\nrules: [{from: {users: [1000]}, action: reject}]\n")
    meshnet.apply(router.specs[1], netns=router.name, backend="iptables-nft")
    sh(router.host, "iptables-nft -t nat -D OUTPUT 1")
    assert not meshnet.status(netns=router.name).ok
    assert not meshnet.doctor(netns=router.name).with_severity("error")


@pytest.mark.slow
def test_a_printed_spec_can_be_applied_from_anywhere(router, tmp_path):
    apply(router)
    copy = tmp_path / "elsewhere" / "lan.yaml"
    copy.parent.mkdir()
    copy.write_text(status(router, "--spec", "lan").stdout)
    assert not meshnet.diff(copy, netns=router.name)
    assert "use one of jail, lan" in status(router, "--spec", "wan").stderr


@pytest.mark.slow
def test_rules_without_a_stored_spec(router):
    assert str(meshnet.status(netns=router.name)).startswith("nothing is applied")
    with Session(namespace_ref(router.name)) as session:
        session.apply(Spec())
    result = meshnet.status(netns=router.name)
    assert result.ok and not result.specs
    assert [(proxy.port, proxy.listens) for proxy in result.unstored.proxies] == [(15001, False), (15006, False)]
    meshnet.apply(Spec(), netns=router.name)
    (spec,) = meshnet.status(netns=router.name).specs
    assert [(rule.origin, rule.connections) for rule in spec.rules] == [("outbound.cidrs", 0), ("inbound.ports", 0)]


@pytest.mark.slow
def test_a_damaged_store_is_unknown(router):
    apply(router)
    store_path(router.host).write_text("{")
    result = status(router, "-o", "prometheus")
    store_path(router.host).unlink()
    samples = [line for line in result.stdout.splitlines() if not line.startswith("#")]
    assert (result.returncode, samples) == (3, ["meshnet_up 0"])


@pytest.mark.needs("cgroup v2")
def test_a_missing_cgroup_is_named(pod):
    meshnet.apply(host("name: app\nrules: [{from: {cgroups: [mistyped.service]}, action: reject}]"), netns=pod.name)
    status = meshnet.status(netns=pod.name)
    assert "the cgroup mistyped.service does not exist" in str(status)
    assert 'meshnet_spec_problems{spec="app"} 1' in status.metrics()
