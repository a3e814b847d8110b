"""A node or an image that has nft and no iptables tools: every command works, and nobody has to name the backend."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from meshnet.kernel.xtables import nft_module_problem
from tests.netns.commands import WITHOUT_IPTABLES, meshnet, meshnet_init
from tests.netns.snapshot import run, snapshot

if TYPE_CHECKING:
    from meshnet.kernel.netns import Namespace

SPEC = "docs/examples/minimal.yaml"
FLAGS = ("-p", "15001", "-z", "15006", "-u", "1337", "-m", "REDIRECT", "-i", "*", "-b", "*")


def test_every_command_uses_nftables(namespace: Namespace) -> None:
    here = ("--netns", namespace.ref.text)
    before = snapshot(namespace)
    answer = meshnet("apply", SPEC, *here, "-o", "json", before=WITHOUT_IPTABLES)
    assert (answer.code, answer.data["backend"]) == (0, "nftables"), answer.err
    assert "iptables-nft-save is not installed" in answer.data["reason"]
    assert "table inet meshnet" in run(namespace, "nft", "list", "tables")
    for command in ("diff", "verify"):
        answer = meshnet(command, SPEC, *here, before=WITHOUT_IPTABLES)
        assert answer.code == 0, answer.out + answer.err
    assert meshnet("doctor", *here, before=WITHOUT_IPTABLES).code == 0
    assert meshnet("remove", *here, before=WITHOUT_IPTABLES).code == 0
    assert snapshot(namespace) == before


@pytest.mark.parametrize("profile", ["istio", "meshnet"])
def test_an_init_container_uses_nftables(namespace: Namespace, profile: str) -> None:
    words = (*FLAGS, "--network-namespace", namespace.ref.text, "--profile", profile)
    answer = meshnet_init(*words, before=WITHOUT_IPTABLES)
    assert (answer.code, "backend nftables" in answer.err) == (0, True), answer.err
    assert "table inet meshnet" in run(namespace, "nft", "list", "tables")


def test_rules_that_only_iptables_can_read_are_not_captured_a_second_time(namespace: Namespace) -> None:
    here = ("--netns", namespace.ref.text)
    assert meshnet("apply", SPEC, *here, "--backend", "iptables-nft").code == 0
    before = snapshot(namespace)
    answer = meshnet("apply", SPEC, *here, before=WITHOUT_IPTABLES)
    assert (answer.code, "use the nftables backend" in answer.err) == (4, True), answer.err
    assert snapshot(namespace) == before


def test_the_kernel_tells_which_extensions_it_has() -> None:
    assert nft_module_problem() == ""
    assert (
        nft_module_problem({"owner": (1, 0), "nonsense": (0, 0)})
        == "kernel module xt_nonsense or nft_compat is missing"
    )
