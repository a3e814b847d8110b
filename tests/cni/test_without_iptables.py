"""The plugin on a node with nftables only, such as RHEL 10, and with a backend that the configuration names."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from tests.cni.conftest import netns_path
from tests.cni.runner import call, parse_reply, start
from tests.netns.commands import WITHOUT_IPTABLES
from tests.netns.snapshot import run

if TYPE_CHECKING:
    from collections.abc import Callable

    from meshnet.kernel.netns import Namespace

    ConfigFactory = Callable[..., dict[str, Any]]


def test_each_verb_on_a_node_with_nftables_only(config: ConfigFactory, pod: Namespace) -> None:
    text = json.dumps(config(removeRulesOnDelete=True)).encode()
    for verb, has_rules in (("STATUS", False), ("ADD", True), ("CHECK", True), ("DEL", False)):
        done = start(verb, "meshnet-cni", text, "one", netns_path(pod), before=WITHOUT_IPTABLES)
        parse_reply("meshnet-cni", done)
        assert run(pod, "nft", "list", "tables") == ("table inet meshnet\n" if has_rules else ""), verb


def test_the_configuration_names_the_backend(config: ConfigFactory, pod: Namespace) -> None:
    call("STATUS", "meshnet-cni", config(backend="nftables"))
    call("ADD", "meshnet-cni", config(backend="nftables"), "one", netns_path(pod))
    assert run(pod, "nft", "list", "tables") == "table inet meshnet\n"
    call("CHECK", "meshnet-cni", config(backend="iptables-nft"), "one", netns_path(pod))
