"""The packed plugin on a node that has libc, the iptables tools and ``ip``, and nothing else: no shell, no Python."""

from __future__ import annotations

import base64
import fcntl
import json
import os
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from meshnet.core.kernel.netns import namespace_ref, open_namespace
from tests.cni.api import TOKEN, FakeApi, injected_pod, self_signed_certificate
from tests.cni.binary import bare_node as bare_node
from tests.cni.binary import copy_tool
from tests.cni.binary import packed as packed
from tests.cni.conftest import netns_path
from tests.cni.runner import ROOT, PluginError, parse_reply
from tests.cni.user_namespaces import start_userns_pod
from tests.netns.rigging.shell import run
from tests.netns.rigging.snapshot import snapshot
from tests.running import run_command
from tests.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Callable

    from meshnet.core.kernel.netns import Namespace

    ConfigFactory = Callable[..., dict[str, Any]]

ENTER_ROOT = """
for directory in /proc /run/netns; do /bin/mount --rbind "$directory" "$0$directory"; done
exec /usr/sbin/chroot "$0" "$@"
"""


def call(root: Path, verb: str, config: object, netns: str = "", arguments: str = "") -> dict[str, Any]:
    environment = {"CNI_COMMAND": verb, "CNI_CONTAINERID": "one", "CNI_IFNAME": "eth0", "CNI_NETNS": netns}
    environment |= {"CNI_ARGS": arguments, "PATH": "/usr/sbin:/usr/bin"}
    process = run_in_chroot(root, ("/opt/cni/meshnet-cni/meshnet-cni",), environment, json.dumps(config).encode())
    return parse_reply("meshnet-cni", process)


def run_in_chroot(
    root: Path, argv: tuple[str, ...], environment: dict[str, str], text: bytes = b""
) -> subprocess.CompletedProcess[bytes]:
    """Run a program in a root with /proc and /run/netns, which are mounted for this program only."""
    command = ("/usr/bin/unshare", "--mount", "/bin/sh", "-ec", ENTER_ROOT, str(root), *argv)
    return run_command(command, input=text, env=environment, text=False)


def node_config(config: ConfigFactory, **extra: Any) -> dict[str, Any]:
    return config(stateDir="/run/meshnet-cni", logFile="/run/log", removeRulesOnDelete=True, **extra)


@pytest.mark.slow
def test_running_plugin_keeps_its_directory_locked(packed: Path) -> None:
    """Otherwise an update could remove modules that it hasn't loaded yet."""
    directory = os.open(packed, os.O_RDONLY)

    def is_locked() -> bool:
        try:
            fcntl.flock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        fcntl.flock(directory, fcntl.LOCK_UN)
        return False

    environment = {"CNI_COMMAND": "STATUS", "CNI_PATH": "/none"}
    with subprocess.Popen((packed / "meshnet-cni",), stdin=subprocess.PIPE, env=environment) as plugin:
        assert plugin.stdin is not None
        wait_until(is_locked, process=plugin)
        plugin.stdin.close()
    assert not is_locked()
    os.close(directory)


@pytest.mark.slow
def test_every_verb_on_a_bare_node(bare_node: Path, config: ConfigFactory, pod: Namespace) -> None:
    before = snapshot(pod)
    settings, netns = node_config(config), netns_path(pod)
    assert call(bare_node, "VERSION", {})["supportedVersions"]
    assert call(bare_node, "STATUS", settings) == {}
    assert call(bare_node, "ADD", settings, netns)["ips"]
    assert "MESHNET_INBOUND" in run(pod, "iptables-nft-save")
    assert call(bare_node, "CHECK", settings, netns) == {}
    assert call(bare_node, "GC", settings | {"cni.dev/valid-attachments": []}) == {}
    assert snapshot(pod) == before
    call(bare_node, "ADD", settings, netns)
    assert call(bare_node, "DEL", settings, netns) == {}
    assert snapshot(pod) == before


@pytest.mark.slow
def test_every_verb_on_a_node_with_nftables_only(bare_node: Path, config: ConfigFactory, pod: Namespace) -> None:
    for tool in (bare_node / "usr/sbin").iterdir():
        tool.unlink()
    settings, before = node_config(config), snapshot(pod)
    with pytest.raises(PluginError) as caught:
        call(bare_node, "STATUS", settings)
    assert (caught.value.code, "next: install nft" in caught.value.reply["details"]) == (50, True)
    copy_tool(bare_node, "/usr/sbin/nft")
    assert call(bare_node, "STATUS", settings) == {}
    assert call(bare_node, "ADD", settings, netns_path(pod))["ips"]
    assert run(pod, "nft", "list", "tables") == "table inet meshnet\n"
    assert call(bare_node, "CHECK", settings, netns_path(pod)) == {}
    assert call(bare_node, "DEL", settings, netns_path(pod)) == {}
    assert snapshot(pod) == before


@pytest.mark.slow
def test_api_access_with_a_yaml_kubeconfig(bare_node: Path, config: ConfigFactory, pod: Namespace) -> None:
    api = FakeApi()
    try:
        api.put(injected_pod())
        api.kubeconfig(bare_node / "etc")
        text = json.loads((bare_node / "etc/kubeconfig").read_text())
        text["users"][0]["user"]["tokenFile"] = "/etc/token"
        (bare_node / "etc/kubeconfig").write_text("# YAML\n" + json.dumps(text))
        settings = node_config(config, kubernetes={"kubeconfig": "/etc/kubeconfig"})
        call(bare_node, "ADD", settings, netns_path(pod), "K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web")
    finally:
        api.close()
    assert "ISTIO_OUTPUT" in run(pod, "iptables-nft-save")


@pytest.mark.slow
def test_api_access_over_tls(bare_node: Path, config: ConfigFactory, pod: Namespace, tmp_path: Path) -> None:
    api = FakeApi()
    try:
        api.put(injected_pod())
        key, certificate = self_signed_certificate(tmp_path)
        api.kubeconfig(bare_node / "etc")
        data = json.loads((bare_node / "etc/kubeconfig").read_text())
        authority = base64.b64encode(certificate.read_bytes()).decode()
        data["clusters"][0]["cluster"] = {
            "server": api.enable_tls(key, certificate),
            "certificate-authority-data": authority,
        }
        data["users"][0]["user"] = {"token": TOKEN}
        (bare_node / "etc/kubeconfig").write_text(json.dumps(data))
        settings = node_config(config, kubernetes={"kubeconfig": "/etc/kubeconfig"})
        call(bare_node, "ADD", settings, netns_path(pod), "K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web")
    finally:
        api.close()
    assert "ISTIO_OUTPUT" in run(pod, "iptables-nft-save")


@pytest.mark.slow
def test_pod_with_a_user_namespace(bare_node: Path, config: ConfigFactory) -> None:
    for path in start_userns_pod("0 200000 65536"):
        with open_namespace(namespace_ref(path)) as namespace:
            before = snapshot(namespace)
            call(bare_node, "ADD", node_config(config), path)
            assert snapshot(namespace) != before
            call(bare_node, "CHECK", node_config(config), path)
            call(bare_node, "DEL", node_config(config), path)
            assert snapshot(namespace) == before


@pytest.mark.slow
def test_meshnet_init_is_included(bare_node: Path, pod: Namespace) -> None:
    program = "/opt/cni/meshnet-cni/meshnet-init"
    args = ("--network-namespace", pod.ref.text, "-p", "15001", "-z", "15006", "-m", "REDIRECT", "-b", "*")
    process = run_in_chroot(bare_node, (program, *args), {"PATH": "/usr/sbin:/usr/bin"})
    assert (process.returncode, b"applied" in process.stdout) == (0, True), process.stderr
    assert "ISTIO_INBOUND" in run(pod, "iptables-nft-save")
    spec = run_in_chroot(bare_node, (program, *args, "--print-spec"), {})
    assert b"kind: Interception" in spec.stdout, spec.stderr


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["--force-iptables-binary=legacy", "--native-nftables"])
def test_packed_init_has_the_modules_for_every_action(
    packed: Path, pod: Namespace, tmp_path: Path, backend: str
) -> None:
    """The image runs it through a symbolic link."""
    program = tmp_path / "meshnet-init"
    program.symlink_to(packed / "meshnet-init")
    command = (str(program), "istio-iptables", "-u", "root", "-b", "*", "--original-source", backend, "--output=json")
    assert json.loads(run(pod, *command, "--dry-run"))["steps"]
    assert json.loads(run(pod, *command))["changed"]
    assert not json.loads(run(pod, *command))["changed"]
    assert json.loads(run(pod, *command, "--run-validation", "--skip-rule-apply"))["validation"]["redirected"]
    assert json.loads(run(pod, *command, "--cleanup-only"))["changed"]


@pytest.mark.slow
def test_errors_are_cni_error_objects(bare_node: Path) -> None:
    process = run_in_chroot(bare_node, ("/opt/cni/meshnet-cni/meshnet-cni",), {"CNI_COMMAND": "ADD"}, b"{")
    assert json.loads(process.stdout)["code"] == 4
    environment = {"CNI_COMMAND": "STATUS"}
    process = run_in_chroot(bare_node, ("/opt/cni/meshnet-cni/meshnet-cni",), environment, b"{")
    reply = json.loads(process.stdout)
    assert (reply["code"], "line 1" in reply["msg"]) == (6, True), reply


@pytest.mark.slow
def test_build_path_is_not_embedded(packed: Path) -> None:
    for path in [*packed.rglob("*.pyc"), *packed.rglob("*.modules")]:
        assert str(ROOT).encode() not in path.read_bytes(), path
