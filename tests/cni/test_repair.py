"""``meshnet cni repair`` with real namespaces."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from meshnet.cni.agent.repair import UNCAPTURED_LABEL
from meshnet.core.kernel.netns import namespace_ref, open_namespace
from tests.cni.api import TOKEN, FakeApi, injected_pod
from tests.cni.conftest import netns_path
from tests.cni.cri import Containerd
from tests.cni.machine import Machine
from tests.cni.repairing import Node, states
from tests.cni.repairing import api as api
from tests.cni.repairing import pods as pods
from tests.cni.runner import call
from tests.netns.rigging.commands import MESHNET, ROOT
from tests.netns.rigging.processes import resident_in
from tests.netns.rigging.shell import run
from tests.netns.rigging.snapshot import snapshot
from tests.prerequisites import needs
from tests.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.netns.rigging.pods import Scratch


@pytest.mark.slow
def test_effect_of_each_policy(api: FakeApi, pods: Node, config: Callable[..., Any]) -> None:
    for name in ("missed", "fine", "foreign", "gone"):
        api.put(injected_pod(name))
    api.pods["shop/foreign"]["metadata"]["annotations"] = {}
    completed_pod = injected_pod("done")
    completed_pod["status"]["phase"] = "Succeeded"
    api.put(completed_pod)
    missed, fine = pods.run("missed"), pods.run("fine")
    api_settings = {"kubeconfig": f"{pods.directory}/kubeconfig"}
    settings = config(kubernetes=api_settings, stateDir=f"{pods.directory}/state")
    del settings["interception"]
    arguments = "K8S_POD_NAMESPACE=shop;K8S_POD_NAME=fine;K8S_POD_UID=uid-fine"
    call("ADD", "meshnet-cni", settings, "fine", netns_path(fine), arguments=arguments)
    before = snapshot(missed), snapshot(fine)
    assert pods.repair("report", 1) == {"fine": "captured", "gone": "unknown", "missed": "drifted"}
    assert (snapshot(missed), snapshot(fine)) == before
    assert pods.repair("label", 1)["missed"] == "labelled"
    assert api.pods["shop/missed"]["metadata"]["labels"] == {UNCAPTURED_LABEL: "true"}
    del api.pods["shop/gone"]
    assert pods.repair("apply", 0) == {"fine": "captured", "missed": "repaired"}
    assert snapshot(missed) == snapshot(fine) == before[1]
    assert pods.repair("label", 0) == {"fine": "captured", "missed": "captured"}
    assert api.pods["shop/missed"]["metadata"]["labels"] == {}


@pytest.mark.slow
def test_only_pods_with_a_controller_are_evicted(api: FakeApi, pods: Node) -> None:
    for name in ("bare", "budget", "first", "second", "static"):
        api.put(injected_pod(name))
        pods.run(name)
    api.pods["shop/bare"]["metadata"]["ownerReferences"] = []
    api.pods["shop/static"]["metadata"]["ownerReferences"] = [{"kind": "Node", "uid": "n", "controller": True}]
    api.protected_pods = {"budget"}
    never_evicted = {"bare": "drifted", "budget": "drifted", "static": "drifted"}
    assert pods.repair("delete", 1) == never_evicted | {"first": "deleted", "second": "drifted"}
    assert pods.repair("delete", 1, "--delete-limit", "9") == never_evicted | {"second": "deleted"}
    assert pods.repair("delete", 1) == never_evicted
    assert api.deleted == ["first", "second"]


@pytest.mark.slow
def test_agent_retries_until_api_and_network_are_available(api: FakeApi, pods: Node) -> None:
    api.put(injected_pod("missed"))
    pods.run("missed")
    network, hidden_path = pods.directory / "net.d" / "10-net.conflist", pods.directory / "later"
    network.rename(hidden_path)
    api.token = "not-yet"
    target = pods.directory / "meshnet.prom"
    args = ("--node", "here", "--networks", "/net.d", "--root", str(pods.directory), "--policy", "apply")
    agent = subprocess.Popen(
        (*MESHNET, "cni", "repair", *args, "--every", "0.2", "--metrics-file", str(target)),
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        wait_for(target, 'meshnet_cni_repair_up{node="here"} 0')
        hidden_path.rename(network)
        wait_until(lambda: bool(api.requests))
        api.token = TOKEN
        wait_for(target, 'pod="missed",state="captured"')
    finally:
        agent.terminate()
        _, stderr = agent.communicate(timeout=60)
    assert agent.returncode == 0
    assert "Traceback" not in stderr
    lines = stderr.splitlines()
    assert len(lines) == len(set(lines)), "each problem is logged once"
    subjects = dict.fromkeys(line.partition(": ")[2].partition(":")[0] for line in lines)
    assert list(subjects) == ["cannot check the node's pods", "recovered", "shop/missed"]


def wait_for(path: Path, text: str) -> None:
    """Wait until a file contains ``text``."""
    wait_until(lambda: path.exists() and text in path.read_text())


def test_metrics_file_is_written(pods: Node) -> None:
    target = pods.directory / "meshnet.prom"
    assert pods.repair("report", 0, "--metrics-file", str(target)) == {}
    assert 'meshnet_cni_repair_up{node="here"} 1' in target.read_text()


@pytest.mark.slow
def test_decoy_namespace_is_ignored(api: FakeApi, pods: Node, scratch: Scratch) -> None:
    """A pod with SYS_ADMIN can create more network namespaces and move its first process into one."""
    api.put(injected_pod("missed"))
    pod, decoy = pods.run("missed"), scratch()
    empty = snapshot(decoy)
    root = next(path for path in (Path("/sys/fs/cgroup/pids"), Path("/sys/fs/cgroup")) if path.is_dir())
    group = root / f"{decoy.ref.text}-poduid-missed"
    group.mkdir()
    try:
        with resident_in(decoy) as child:
            (group / "cgroup.procs").write_text(str(child.pid))
            assert pods.repair("apply", 0) == {"missed": "repaired"}
    finally:
        group.rmdir()
    assert snapshot(decoy) == empty
    assert "ISTIO_OUTPUT" in run(pod, "iptables-nft-save")


@pytest.mark.slow
def test_a_pod_that_containerd_started_without_the_plugin(tmp_path: Path, state_settings: dict[str, str]) -> None:
    needs("containerd", "curl")
    machine = Machine(tmp_path / "node")
    ipam = {"type": "host-local", "ranges": [[{"subnet": "10.99.0.0/24"}]], "dataDir": "/run/ipam"}
    machine.network("net", {"cniVersion": "1.0.0", "name": "net", "plugins": [{"type": "ptp", "ipam": ipam}]})
    repair_command = (sys.executable, "-m", "meshnet", "cni", "repair", "--node", "here", "--networks", "/run/net.d")
    machine.environment["PYTHONPATH"] = str(ROOT)
    with machine:
        containerd = Containerd(machine)
        pod = containerd.run_pod("shop", "web", "uid-web")
        with open_namespace(namespace_ref(f"{machine.proc}/ns/net")) as node, node.entered():
            api = FakeApi()
        try:
            api.put(injected_pod())
            entry = {"type": "meshnet-cni", "kubernetes": {"kubeconfig": api.kubeconfig(tmp_path)}, **state_settings}
            network = {"cniVersion": "1.0.0", "name": "net", "plugins": [{"type": "ptp"}, entry]}
            (tmp_path / "network").write_text(json.dumps(network))
            machine.run("mkdir", "/run/net.d")
            machine.run("cp", str(tmp_path / "network"), "/run/net.d/10-net.conflist")
            assert states(machine.run(*repair_command, fails=True)) == {"web": "drifted"}
            assert states(machine.run(*repair_command, "--policy", "apply")) == {"web": "repaired"}
            assert states(machine.run(*repair_command)) == {"web": "captured"}
            containerd.remove_pod(pod)
            assert states(machine.run(*repair_command, fails=True)) == {"web": "unknown"}
        finally:
            api.close()
