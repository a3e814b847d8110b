"""Which network gets the plugin, on nodes where other programs have networks too."""

from __future__ import annotations

import base64
import json
from pathlib import Path
from typing import Any

import pytest

from meshnet.cni.install.networks import (
    choose_target_network,
    count_dependent_containers,
    find_network,
    list_networks,
    read_network,
)
from meshnet.cni.install.paths import PROFILES, NodePaths
from meshnet.core.model.errors import NotReady

CONF_DIR = "/etc/cni/net.d"


def conflist(name: str, kind: str = "ptp", **extra: Any) -> str:
    return json.dumps({"cniVersion": "0.4.0", "name": name, "plugins": [{"type": kind}], **extra})


def bridge(name: str, device: str, **extra: Any) -> str:
    return conflist(name, plugins=[{"type": "bridge", "bridge": device}], **extra)


OWNER_CASES = {
    "podman's default": ("87-podman-bridge.conflist", bridge("podman", "cni-podman0"), "podman"),
    "podman's default, edited": ("87-podman.conflist", conflist("default"), "podman"),
    "podman network create": ("plain.conflist", bridge("plain", "cni-podman1"), "podman"),
    "podman, with a label": ("lab.conflist", conflist("lab", args={"podman_labels": {"a": "b"}}), "podman"),
    "podman, with an option": ("inner.conflist", conflist("inner", args={"podman_options": {"mtu": "1400"}}), "podman"),
    "nerdctl": ("nerdctl-bridge.conflist", bridge("bridge", "nerdctl0", nerdctlID="17f", nerdctlLabels={}), "nerdctl"),
    "a cluster's": ("10-flannel.conflist", conflist("cbr0", "flannel"), ""),
    "a cluster's bridge": ("10-bridge.conf", '{"name": "k8s", "type": "bridge", "bridge": "cni0", "args": []}', ""),
}


@pytest.fixture
def root(tmp_path: Path) -> Path:
    (tmp_path / CONF_DIR[1:]).mkdir(parents=True)
    return tmp_path


def put(root: Path, name: str, content: str, directory: str = CONF_DIR) -> None:
    (root / directory[1:]).mkdir(parents=True, exist_ok=True)
    (root / directory[1:] / name).write_text(content)


@pytest.mark.parametrize("case", OWNER_CASES)
def test_owner_is_detected(root: Path, case: str) -> None:
    file, content, owner = OWNER_CASES[case]
    put(root, file, content)
    (network,) = list_networks(f"{root}{CONF_DIR}")
    assert (network.file, network.name, network.owner) == (file, json.loads(content)["name"], owner)


@pytest.mark.parametrize(
    "content", ["", "{", "[]", "1", '{"plugins": 3}', '{"plugins": [1, {"type": 2}]}', "[" * 99999]
)
def test_unparsable_first_file_is_not_skipped(root: Path, content: str) -> None:
    put(root, "10-a.conflist", content)
    put(root, "20-b.conflist", conflist("b"))
    assert (find_network(f"{root}{CONF_DIR}").file, find_network(f"{root}{CONF_DIR}").name) == ("10-a.conflist", "")


def error_lines(root: Path, name: str = "", directory: str = CONF_DIR) -> list[str]:
    with pytest.raises(NotReady) as caught:
        choose_target_network(NodePaths(conf_dir=directory, root=str(root), network=name))
    return caught.value.lines()


def test_podman_network_is_not_chosen_by_default(root: Path) -> None:
    put(root, "87-podman-bridge.conflist", bridge("podman", "cni-podman0"))
    problem, podman_hint, cluster_hint = error_lines(root)
    assert problem == f"refusing to install the plugin in a podman network: {root}{CONF_DIR}/87-podman-bridge.conflist"
    assert "--network podman" in podman_hint
    assert "set up the cluster network first" in cluster_hint
    assert choose_target_network(NodePaths(root=str(root), network="podman")).owner == "podman"


def test_network_hidden_by_podman_gets_a_rename_hint(root: Path) -> None:
    """Pods use podman's network, so the plugin would never run. The suggested command fixes the order."""
    put(root, "87-podman-bridge.conflist", bridge("podman", "cni-podman0"))
    put(root, "kube.conflist", conflist("kube"))
    *_, hint = error_lines(root)
    assert "file name sorts first" in hint
    _, source, target = hint[hint.index("mv ") :].split()
    Path(source).rename(target)
    assert choose_target_network(NodePaths(root=str(root))).name == "kube"


def test_network_sorted_before_podman_is_chosen(root: Path) -> None:
    put(root, "10-flannel.conflist", conflist("cbr0", "flannel"))
    put(root, "87-podman-bridge.conflist", bridge("podman", "cni-podman0"))
    assert choose_target_network(NodePaths(root=str(root))).name == "cbr0"


def test_loopback_network_is_not_chosen(root: Path) -> None:
    put(root, "99-loopback.conf", '{"cniVersion": "0.3.1", "name": "lo", "type": "loopback"}')
    problem, hint = error_lines(root)
    assert "a loopback-only network" in problem and "--network " not in hint


def test_unknown_name_lists_the_available_networks(root: Path) -> None:
    put(root, "10-flannel.conflist", conflist("cbr0", "flannel"))
    put(root, "20-broken.conflist", "{")
    assert error_lines(root, "flannel") == [
        f"network flannel not found in {root}{CONF_DIR}",
        "  next: choose one of these networks: cbr0 (10-flannel.conflist), 20-broken.conflist",
    ]


def test_a_machine_without_networks(root: Path) -> None:
    assert "has no CNI network yet" in error_lines(root)[0]
    assert "doesn't exist" in error_lines(root, directory="/none")[0]
    assert any("Docker" in line for line in error_lines(root))


@pytest.mark.parametrize("podman", [False, True])
def test_matching_profile_is_suggested(root: Path, podman: bool) -> None:
    put(root, "10-flannel.conflist", conflist("cbr0", "flannel"), PROFILES["k3s"].conf_dir)
    if podman:
        put(root, "87-podman-bridge.conflist", bridge("podman", "cni-podman0"))
    assert error_lines(root)[-1] == f"  next: found networks in {PROFILES['k3s'].conf_dir}: add --profile k3s"


def test_containers_that_still_need_the_plugin(root: Path) -> None:
    """libcni's cache survives a reboot, so it also lists containers that no longer exist."""
    cache = root / "var/lib/cni/results"
    assert count_dependent_containers(str(root)) == 0
    cache.mkdir(parents=True)
    (root / "run/netns").mkdir(parents=True)
    (root / "run/netns/alive").touch()
    (root / "run/netns/cni-1").touch()

    def put_result(name: str, plugin: str, sandbox: str, *arguments: str) -> None:
        config = base64.b64encode(conflist("n", plugin).encode()).decode()
        interfaces = [{"name": "veth1"}, {"name": "eth0", "sandbox": sandbox}]
        (cache / name).write_text(
            json.dumps(
                {
                    "config": config,
                    "cniArgs": [[name, "shop"] for name in arguments] or None,
                    "result": {"interfaces": interfaces},
                }
            )
        )

    put_result("podman", "meshnet-cni", "/run/netns/cni-1", "K8S_POD_NAME")
    put_result("crio", "meshnet-cni", "/var/run/netns/alive", "K8S_POD_NAMESPACE")
    put_result("containerd", "meshnet-cni", "/var/run/netns/cni-1", "K8S_POD_NAMESPACE")
    put_result("containerd-2", "meshnet-cni", "/run/netns/cni-1", "K8S_POD_NAMESPACE")
    (cache / "damaged").write_text((cache / "crio").read_text().replace('"config": "', '"config": "é'))
    put_result("rebooted", "meshnet-cni", "/run/netns/gone")
    put_result("other", "bridge", "/run/netns/alive")
    for number, content in enumerate(("", "[]", "{}", '{"config": 1, "result": {}}', '{"config": "", "result": null}')):
        (cache / str(number)).write_text(content)
    assert count_dependent_containers(str(root)) == 2


@pytest.mark.parametrize("key", ["nerdctlID", "nerdctlLabels"])
def test_one_of_nerdctl_s_keys_is_enough(tmp_path, key):
    (tmp_path / "a.conflist").write_text(json.dumps({"name": "a", key: ""}))
    assert read_network(str(tmp_path), "a.conflist").owner == "nerdctl"
