"""Differences reported by CHECK, and the errors of ADD, CHECK and STATUS."""

from __future__ import annotations

import json
import os
from typing import TYPE_CHECKING, Any

import pytest

from meshnet.core.kernel.process.locks import NamespaceLock
from meshnet.core.model.names import ROUTE_LOCALNET
from tests.cni.conftest import netns_path
from tests.cni.runner import PluginError, call, run_plugin
from tests.netns.rigging.shell import run
from tests.netns.rigging.snapshot import snapshot

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from meshnet.core.kernel.netns import Namespace
    from tests.netns.rigging.pods import Scratch

    ConfigFactory = Callable[..., dict[str, Any]]


@pytest.mark.slow
def test_check_lists_each_difference(config: ConfigFactory, pod: Namespace) -> None:
    netns = netns_path(pod)
    call("ADD", "meshnet-cni", config(), "one", netns)
    call("CHECK", "meshnet-cni", config(), "one", netns)
    drifts = {
        "- iptables -t nat -A MESHNET_OUT -p tcp -m tcp --dport 22 ": "iptables-nft -t nat -A MESHNET_OUT -p tcp"
        " --dport 22 -j RETURN",
        "+ ip6tables -t mangle -A PREROUTING ": "ip6tables-nft -t mangle -D PREROUTING 1",
        "+ ip -4 rule add fwmark 0x539/0xfff lookup 133": "ip rule del fwmark 0x539/0xfff lookup 133",
        "+ ip -6 route add local default dev lo table 133": "ip -6 route flush table 133",
        "+ ip -6 addr add ::6/128 dev lo": "ip -6 addr del ::6/128 dev lo",
    }
    for command in drifts.values():
        run(pod, *command.split())
    with pytest.raises(PluginError) as caught:
        call("CHECK", "meshnet-cni", config(), "one", netns)
    assert caught.value.code == 101
    details = caught.value.reply["details"]
    for expected_prefix in drifts:
        assert any(line.startswith(expected_prefix) for line in details.splitlines()), (expected_prefix, details)
    call("ADD", "meshnet-cni", config(), "one", netns)
    call("CHECK", "meshnet-cni", config(), "one", netns)


@pytest.mark.slow
@pytest.mark.parametrize("profile", ["meshnet", "istio"])
def test_check_detects_a_rule_inserted_first(config: ConfigFactory, pod: Namespace, profile: str) -> None:
    """Includes the istio profile, which appends its rules when it is used outside the plugin."""
    settings = config(interception={"profile": profile, "inbound": {"mode": "redirect", "originalSource": False}})
    call("ADD", "meshnet-cni", settings, "one", netns_path(pod))
    for tool in ("iptables-nft", "ip6tables-nft"):
        run(pod, tool, "-t", "nat", "-I", "OUTPUT", "-m", "owner", "--uid-owner", "1000", "-j", "ACCEPT")
    with pytest.raises(PluginError) as caught:
        call("CHECK", "meshnet-cni", settings, "one", netns_path(pod))
    lines = caught.value.reply["details"].splitlines()
    assert [line.partition(" # ")[2] for line in lines] == ["now after: -m owner --uid-owner 1000 -j ACCEPT"] * 2
    call("ADD", "meshnet-cni", settings, "one", netns_path(pod))
    call("CHECK", "meshnet-cni", settings, "one", netns_path(pod))


@pytest.mark.slow
def test_replies_from_localhost_need_their_rule_or_the_sysctl(config: ConfigFactory, pod: Namespace) -> None:
    settings = config(interception={"inbound": {"ports": [80], "connectTo": "loopback"}})
    call("ADD", "meshnet-cni", settings, "one", netns_path(pod))
    run(pod, "iptables", "-t", "nat", "-N", "MESHNET_UNUSED")  # a harmless difference, so that CHECK simulates
    call("CHECK", "meshnet-cni", settings, "one", netns_path(pod))
    run(pod, "ip", "rule", "del", "from", "127.0.0.0/8")
    with pytest.raises(PluginError) as caught:
        call("CHECK", "meshnet-cni", settings, "one", netns_path(pod))
    assert (caught.value.code, "from 127.0.0.0/8" in caught.value.reply["details"]) == (101, True)
    run(pod, "sysctl", "-w", f"{ROUTE_LOCALNET}=1")  # as version 0.1.0 did
    call("CHECK", "meshnet-cni", settings, "one", netns_path(pod))


def test_check_uses_the_recorded_spec(config: ConfigFactory, pod: Namespace) -> None:
    call("ADD", "meshnet-cni", config(), "one", netns_path(pod))
    call("CHECK", "meshnet-cni", config(interception={"dns": {"capture": "all"}}), "one", netns_path(pod))


@pytest.mark.slow
def test_check_without_add_reports_everything_missing(config: ConfigFactory, pod: Namespace) -> None:
    with pytest.raises(PluginError) as caught:
        call("CHECK", "meshnet-cni", config(), "one", netns_path(pod))
    assert caught.value.code == 101
    assert "MESHNET_OUT" in caught.value.reply["details"]


@pytest.mark.parametrize("verb", ["ADD", "CHECK"])
def test_prev_result_is_required(config: ConfigFactory, pod: Namespace, verb: str) -> None:
    settings = config()
    del settings["prevResult"]
    with pytest.raises(PluginError) as caught:
        call(verb, "meshnet-cni", settings, "one", netns_path(pod))
    assert caught.value.code == 7


@pytest.mark.slow
@pytest.mark.parametrize("verb", ["ADD", "CHECK"])
def test_invalid_namespace_paths(config: ConfigFactory, tmp_path: Path, verb: str) -> None:
    plain, fifo = tmp_path / "plain", tmp_path / "fifo"
    plain.touch()
    os.mkfifo(fifo)
    for netns, code in (
        (str(plain), 8),
        (str(fifo), 8),
        (str(tmp_path), 8),
        ("/proc/self/ns/mnt", 8),
        ("/dev/null", 8),
        (str(tmp_path / "none"), 3),
        ("/proc/999999999/ns/net", 3),
        ("relative", 4),
        ("", 4),
    ):
        with pytest.raises(PluginError) as caught:
            call(verb, "meshnet-cni", config(), "one", netns)
        assert caught.value.code == code, (netns, caught.value.reply)


@pytest.mark.slow
@pytest.mark.parametrize("verb", ["ADD", "CHECK", "DEL"])
def test_namespace_of_another_pod_is_not_changed(config: ConfigFactory, pod: Namespace, verb: str) -> None:
    netns = netns_path(pod)
    call("ADD", "meshnet-cni", config(), "one", netns)
    before = snapshot(pod)
    if verb == "DEL":
        call(verb, "meshnet-cni", config(removeRulesOnDelete=True), "two", netns)
    else:
        with pytest.raises(PluginError) as caught:
            call(verb, "meshnet-cni", config(), "two", netns)
        assert (caught.value.code, "container one" in caught.value.reply["msg"]) == (8, True)
    assert snapshot(pod) == before
    call("CHECK", "meshnet-cni", config(), "one", netns)


@pytest.mark.slow
def test_last_del_removes_the_rules(config: ConfigFactory, pod: Namespace) -> None:
    netns = netns_path(pod)
    for network in ("first", "second"):
        call("ADD", "meshnet-cni", config(name=network), "one", netns)
    call("DEL", "meshnet-cni", config(name="first", removeRulesOnDelete=True), "one", netns)
    assert "MESHNET" in snapshot(pod)["iptables-nft"]
    call("DEL", "meshnet-cni", config(name="second", removeRulesOnDelete=True), "one", netns)
    assert "MESHNET" not in "".join(snapshot(pod).values())


@pytest.mark.slow
def test_add_fails_closed_and_leaves_the_namespace_as_it_was(
    config: ConfigFactory, pod: Namespace, tmp_path: Path
) -> None:
    """If one restore fails, all other changes are rolled back and the pod does not start."""
    tool = tmp_path / "iptables-nft-restore"
    tool.write_text("#!/bin/sh\necho 'iptables-nft-restore: line 3 failed' >&2; exit 1\n")
    tool.chmod(0o755)
    before = snapshot(pod)
    extra = {"PATH": f"{tmp_path}:{os.environ['PATH']}:/usr/sbin"}
    process = run_plugin("ADD", "meshnet-cni", json.dumps(config()).encode(), "one", netns_path(pod), extra=extra)
    assert (process.returncode, json.loads(process.stdout)["code"]) == (1, 100)
    assert "all changes were rolled back" in json.loads(process.stdout)["msg"]
    assert snapshot(pod) == before


@pytest.mark.slow
def test_status_reports_a_missing_kubeconfig_or_failing_tool(
    config: ConfigFactory, tmp_path: Path, scratch: Scratch
) -> None:
    call("STATUS", "meshnet-cni", config())
    settings = config(kubernetes={"kubeconfig": str(tmp_path / "none")})
    with pytest.raises(PluginError) as caught:
        call("STATUS", "meshnet-cni", settings)
    assert (caught.value.code, "kubeconfig" in caught.value.reply["details"]) == (50, True)
    tool = tmp_path / "ip6tables-nft-restore"
    tool.write_text('#!/bin/sh\necho "Extension TPROXY revision 0 not supported, missing kernel module?" >&2; exit 2\n')
    tool.chmod(0o755)
    extra = {"PATH": f"{tmp_path}:{os.environ['PATH']}:/usr/sbin"}
    process = run_plugin("STATUS", "meshnet-cni", json.dumps(config()).encode(), extra=extra)
    reply = json.loads(process.stdout)
    assert reply["code"] == 50
    assert "ip6tables-nft-restore" in reply["details"]
    assert "missing kernel module" not in str(reply)
    assert "missing kernel module" in (tmp_path / "log").read_text()


@pytest.mark.slow
def test_locked_namespace_returns_try_later(config: ConfigFactory, pod: Namespace) -> None:
    with NamespaceLock(pod), pytest.raises(PluginError) as caught:
        call("ADD", "meshnet-cni", config(), "one", netns_path(pod))
    assert (caught.value.code, netns_path(pod) in caught.value.reply["msg"]) == (11, True), caught.value.reply


@pytest.mark.slow
def test_check_accepts_an_ipv6_passthrough_address_as_0_2_0_loaded_it(config, pod):
    interception = {
        "profile": "meshnet",
        "inbound": {"mode": "tproxy", "originalSource": False, "excludeSources": ["fd00:9::/64"]},
        "passthrough": {"ipv6": "fd00:6::6"},
        "families": ["ipv6"],
    }
    settings = config(interception=interception, backend="iptables-nft")
    call("ADD", "meshnet-cni", settings, "one", netns_path(pod))
    run(pod, "sh", "-c", "ip6tables-nft-save | grep -v 'guard.*-passthrough\\|RECORD' | ip6tables-nft-restore")
    call("CHECK", "meshnet-cni", settings, "one", netns_path(pod))
