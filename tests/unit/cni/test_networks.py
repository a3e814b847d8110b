"""Which network gets the plugin, on nodes where other programs have networks too."""

from __future__ import annotations

import base64
import json
from pathlib import Path
from typing import Any

import pytest

from meshnet.cni.networks import choose_target_network, count_dependent_containers, find_network, list_networks
from meshnet.cni.paths import PROFILES, NodePaths
from meshnet.model.errors import NotReady

FOLDER = "/etc/cni/net.d"


def text(name: str, kind: str = "ptp", **more: Any) -> str:
    return json.dumps({"cniVersion": "0.4.0", "name": name, "plugins": [{"type": kind}], **more})


def bridge(name: str, device: str, **more: Any) -> str:
    return text(name, plugins=[{"type": "bridge", "bridge": device}], **more)


OWNED = {
    "podman's default": ("87-podman-bridge.conflist", bridge("podman", "cni-podman0"), "podman"),
    "podman's default, edited": ("87-podman.conflist", text("default"), "podman"),
    "podman network create": ("plain.conflist", bridge("plain", "cni-podman1"), "podman"),
    "podman, with a label": ("lab.conflist", text("lab", args={"podman_labels": {"a": "b"}}), "podman"),
    "podman, with an option": ("inner.conflist", text("inner", args={"podman_options": {"mtu": "1400"}}), "podman"),
    "nerdctl": ("nerdctl-bridge.conflist", bridge("bridge", "nerdctl0", nerdctlID="17f", nerdctlLabels={}), "nerdctl"),
    "a cluster's": ("10-flannel.conflist", text("cbr0", "flannel"), ""),
    "a cluster's bridge": ("10-bridge.conf", '{"name": "k8s", "type": "bridge", "bridge": "cni0", "args": []}', ""),
}


@pytest.fixture
def root(tmp_path: Path) -> Path:
    (tmp_path / FOLDER[1:]).mkdir(parents=True)
    return tmp_path


def put(root: Path, name: str, content: str, folder: str = FOLDER) -> None:
    (root / folder[1:]).mkdir(parents=True, exist_ok=True)
    (root / folder[1:] / name).write_text(content)


@pytest.mark.parametrize("case", OWNED)
def test_whose_network_it_is(root: Path, case: str) -> None:
    file, content, owner = OWNED[case]
    put(root, file, content)
    (network,) = list_networks(f"{root}{FOLDER}")
    assert (network.file, network.name, network.owner) == (file, json.loads(content)["name"], owner)


@pytest.mark.parametrize(
    "content", ["", "{", "[]", "1", '{"plugins": 3}', '{"plugins": [1, {"type": 2}]}', "[" * 99999]
)
def test_a_file_that_can_t_be_read_is_still_the_first(root: Path, content: str) -> None:
    put(root, "10-a.conflist", content)
    put(root, "20-b.conflist", text("b"))
    assert (find_network(f"{root}{FOLDER}").file, find_network(f"{root}{FOLDER}").name) == ("10-a.conflist", "")


def refused(root: Path, name: str = "", folder: str = FOLDER) -> list[str]:
    with pytest.raises(NotReady) as caught:
        choose_target_network(NodePaths(conf_dir=folder, root=str(root), network=name))
    return caught.value.lines()


def test_podman_s_network_is_not_taken_for_that_of_pods(root: Path) -> None:
    put(root, "87-podman-bridge.conflist", bridge("podman", "cni-podman0"))
    problem, own, cluster = refused(root)
    assert problem == f"{root}{FOLDER}/87-podman-bridge.conflist is podman's own network and was not changed"
    assert "--network podman" in own
    assert "set up the cluster's network first" in cluster
    assert choose_target_network(NodePaths(root=str(root), network="podman")).owner == "podman"


def test_a_network_after_podman_s_is_not_taken_either(root: Path) -> None:
    """Pods don't get it, so the plugin would never be called. The command in the message changes that."""
    put(root, "87-podman-bridge.conflist", bridge("podman", "cni-podman0"))
    put(root, "kube.conflist", text("kube"))
    *_, hint = refused(root)
    assert "first network by file name" in hint
    _, source, target = hint[hint.index("mv ") :].split()
    Path(source).rename(target)
    assert choose_target_network(NodePaths(root=str(root))).name == "kube"


def test_a_network_before_podman_s_is_taken(root: Path) -> None:
    put(root, "10-flannel.conflist", text("cbr0", "flannel"))
    put(root, "87-podman-bridge.conflist", bridge("podman", "cni-podman0"))
    assert choose_target_network(NodePaths(root=str(root))).name == "cbr0"


def test_the_loopback_interface_is_no_network_for_pods(root: Path) -> None:
    put(root, "99-loopback.conf", '{"cniVersion": "0.3.1", "name": "lo", "type": "loopback"}')
    problem, hint = refused(root)
    assert "only for the loopback interface" in problem and "--network " not in hint


def test_an_unknown_name_lists_those_that_there_are(root: Path) -> None:
    put(root, "10-flannel.conflist", text("cbr0", "flannel"))
    put(root, "20-broken.conflist", "{")
    assert refused(root, "flannel") == [
        f"{root}{FOLDER} has no network flannel",
        "  next: choose cbr0 (10-flannel.conflist) or 20-broken.conflist",
    ]


def test_a_machine_without_networks(root: Path) -> None:
    assert "has no CNI network yet" in refused(root)[0]
    assert "doesn't exist" in refused(root, directory="/none")[0]
    assert any("Docker" in line for line in refused(root))


@pytest.mark.parametrize("podman", [False, True])
def test_a_distribution_with_folders_of_its_own_is_found(root: Path, podman: bool) -> None:
    put(root, "10-flannel.conflist", text("cbr0", "flannel"), PROFILES["k3s"].conf_dir)
    if podman:
        put(root, "87-podman-bridge.conflist", bridge("podman", "cni-podman0"))
    assert refused(root)[-1] == f"  next: {PROFILES['k3s'].conf_dir} has networks: add --profile k3s"


def test_containers_that_still_need_the_plugin(root: Path) -> None:
    """Their configuration is in libcni's cache; after a reboot it is still there, but the containers aren't."""
    cache = root / "var/lib/cni/results"
    assert count_dependent_containers(str(root)) == 0
    cache.mkdir(parents=True)
    (root / "run/netns").mkdir(parents=True)
    (root / "run/netns/alive").touch()
    (root / "run/netns/cni-1").touch()

    def put_result(name: str, plugin: str, sandbox: str, *arguments: str) -> None:
        config = base64.b64encode(text("n", plugin).encode()).decode()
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
    put_result("rebooted", "meshnet-cni", "/run/netns/gone")
    put_result("other", "bridge", "/run/netns/alive")
    for number, content in enumerate(("", "[]", "{}", '{"config": 1, "result": {}}', '{"config": "", "result": null}')):
        (cache / str(number)).write_text(content)
    assert count_dependent_containers(str(root)) == 2
