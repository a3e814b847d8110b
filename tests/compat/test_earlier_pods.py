"""Pods that earlier releases set up have other rules. Repair must leave them alone, and they have lost nothing."""

import pytest

import meshnet
from meshnet.cni.plugin.traffic import treats_traffic_differently
from meshnet.core.kernel.netns import namespace_ref
from meshnet.core.reconciler.session import Session
from meshnet.host.store_format import Stored
from meshnet.judge.losses import find_losses
from tests.compat.recordings import STORED
from tests.compat.stored import SPECS, restore
from tests.running import run_command

COMPARISON = "meshnet.judge.packets.compare_interception"
RULES = STORED["0.2.0"]["rules"]


@pytest.mark.quick_cases(5)
@pytest.mark.parametrize(("backend", "name"), [key.split() for key in RULES])
def test_rules_of_0_2_0_still_count_as_the_spec(root_bench, monkeypatch, backend, name):
    netns = root_bench.new_namespace()
    restore(root_bench, netns, RULES[f"{backend} {name}"])
    spec = meshnet.load(root_bench.folder / f"{name}.yaml")
    if not spec.has_return_path:  # a pod's rules need no simulation
        monkeypatch.delattr(COMPARISON)
    with Session(namespace_ref(netns), backend) as session:
        assert not treats_traffic_differently(session, spec)


@pytest.mark.slow
def test_harmless_change_to_the_rules_of_0_2_0(root_bench):
    netns = root_bench.new_namespace()
    restore(root_bench, netns, RULES[f"iptables-nft {SPECS[0]}"])
    spec = meshnet.load(root_bench.folder / f"{SPECS[0]}.yaml")
    run_command(["ip", "netns", "exec", netns, "iptables-nft", "-t", "nat", "-N", "MESHNET_UNUSED"], check=True)
    with Session(namespace_ref(netns), "iptables-nft") as session:
        assert not treats_traffic_differently(session, spec)


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("key", STORED["0.7.0"]["rules"])
def test_rules_of_0_7_0_are_recognised_without_a_simulation(root_bench, monkeypatch, key):
    backend, name = key.split()
    netns = root_bench.new_namespace()
    restore(root_bench, netns, STORED["0.7.0"]["rules"][key])
    spec = meshnet.load(root_bench.folder / f"{name}.yaml")
    monkeypatch.delattr(COMPARISON)
    with Session(namespace_ref(netns), backend) as session:
        assert not treats_traffic_differently(session, spec)
        assert not find_losses(session, [spec], Stored())
