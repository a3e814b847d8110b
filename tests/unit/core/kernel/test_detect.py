from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING

import pytest

from meshnet.core.kernel.netfilter import detect
from meshnet.core.kernel.netfilter.detect import FamilyState, VariantState
from meshnet.core.kernel.process.run import CommandResult
from meshnet.core.model.errors import EXIT_UNAVAILABLE, ToolError, UnsupportedError

if TYPE_CHECKING:
    from pathlib import Path

EMPTY = """*nat
:PREROUTING ACCEPT [0:0]
:OUTPUT ACCEPT [0:0]
COMMIT
"""


@pytest.fixture(autouse=True)
def _as_root(monkeypatch):
    """Who runs the tests must not decide whether the imitated legacy tables can be listed."""
    monkeypatch.setattr(detect, "legacy_needs_root", lambda _: False)


def family_state(nft=None, legacy=None, default="nft", family=4):
    """Build a FamilyState. Each variant is (managed, foreign) rule counts, a problem, or None if not installed."""

    def variant_state(variant, description):
        if isinstance(description, tuple):
            return VariantState(variant, True, *description)
        return VariantState(
            variant,
            False,
            problem=description or f"{variant} is not installed",
            has_unreadable_tables=(description or "").startswith("tables exist"),
        )

    program = f"xtables-{default}-multi" if default else ""
    return FamilyState(family, (variant_state("nft", nft), variant_state("legacy", legacy)), default, program)


@pytest.mark.parametrize(
    ("state", "backend", "reason"),
    [
        (family_state((0, 0), (3, 0)), "iptables-legacy", "has 3 meshnet rules"),
        (family_state((1, 0), (0, 50), "legacy"), "iptables-nft", "has 1 meshnet rules"),
        (family_state((5, 0), (2, 0)), "iptables-nft", "iptables-legacy has 2; both are active"),
        (family_state((0, 2), (0, 7)), "iptables-legacy", "has 7 foreign rules (iptables-nft has 2; both are active"),
        (family_state((0, 2), (0, 0), "legacy"), "iptables-nft", "2 foreign rules"),
        (family_state((0, 0), (0, 0)), "iptables-nft", "the iptables command runs xtables-nft-multi"),
        (family_state((0, 0), (0, 0), "legacy"), "iptables-legacy", "xtables-legacy-multi"),
        (family_state((0, 0), (0, 0), ""), "iptables-nft", "iptables-nft is installed"),
        (family_state(None, (0, 0), ""), "iptables-legacy", "iptables-legacy is installed"),
        (family_state(None, (0, 0), "nft"), "iptables-legacy", "iptables-legacy is installed"),
        (
            family_state((0, 0), "tables exist, but iptables-legacy-save is not installed"),
            "iptables-nft",
            "tables exist",
        ),
    ],
)
def test_backend_choice_and_reason(state, backend, reason):
    choice = detect.choose_backend([state])
    assert choice.backend == backend
    assert reason in choice.reason


@pytest.mark.parametrize("tables", [(), ("meshnet",)])
def test_failing_tool_does_not_fall_back_to_the_other_variant(tables):
    """Otherwise a pod could hide all its rules by adding a single rule that the tool cannot print."""
    broken = VariantState("nft", True, problem="iptables-nft-save was ended by signal 11")
    state = FamilyState(4, (broken, VariantState("legacy", True)), "nft", "xtables-nft-multi")
    with pytest.raises(ToolError, match="iptables-nft cannot read the active rules") as caught:
        detect.choose_backend([state], tables)
    assert "signal 11" in caught.value.detail


def test_both_families_count_together():
    choice = detect.choose_backend([family_state((0, 1), (0, 2)), family_state((0, 5), (0, 0), family=6)])
    assert choice.backend == "iptables-nft"
    assert "has 6 foreign" in choice.reason


def test_variant_must_be_usable_for_every_family():
    assert (
        detect.choose_backend([family_state((0, 0), (0, 0)), family_state(None, (0, 0), family=6)]).backend
        == "iptables-legacy"
    )


def test_without_ipv6_tools_the_family_is_named():
    ipv4, ipv6 = family_state((0, 0), (0, 0)), family_state(None, None, "", family=6)
    assert (ipv4.usable, ipv6.usable) == (True, False)
    assert detect.choose_backend([ipv4]).backend == "iptables-nft"
    with pytest.raises(UnsupportedError) as caught:
        detect.choose_backend([ipv4, ipv6])
    assert caught.value.exit_code == EXIT_UNAVAILABLE
    assert [reason.partition(" ")[0] for reason in caught.value.problems] == ["IPv6", "IPv6", "nft"]


def test_managed_rules_without_their_tool_are_an_error():
    with pytest.raises(UnsupportedError, match="iptables-legacy has meshnet rules"):
        detect.choose_backend([family_state((0, 0), (3, 0)), family_state((0, 0), None, family=6)])


@pytest.mark.parametrize(
    ("line", "is_managed"),
    [
        ("-A MESHNET_IN -j RETURN", True),
        ("-A OUTPUT -j MESHNET_OUT", True),
        ('-A OUTPUT -m comment --comment "meshnet:out.jump" -j ACCEPT', True),
        ('-A OUTPUT -m comment --comment "not meshnet:x" -j ACCEPT', False),
        ('-A OUTPUT -m comment --comment "-j MESHNET_OUT" -j ACCEPT', False),
        ("-A OUTPUT -j MY_MESHNET_OUT", False),
    ],
)
def test_is_managed_rule(line, is_managed):
    assert detect.is_managed_rule(line.removeprefix("-A ")) is is_managed


def test_empty_tables_do_not_affect_the_choice():
    """Listing legacy tables creates them. If empty tables counted, the next run would switch backends."""
    empty = detect._variant_state(4, "legacy", EMPTY)
    assert (empty.usable, empty.managed_rules, empty.foreign_rules) == (True, 0, 0)
    no_tables = detect._variant_state(4, "nft", "")
    assert (
        detect.choose_backend([FamilyState(4, (no_tables, empty), "nft", "xtables-nft-multi")]).backend
        == "iptables-nft"
    )


def test_read_error_makes_a_variant_unusable():
    state = detect._variant_state(4, "nft", ToolError("refused", detail="why"))
    assert (state.installed, state.usable, state.problem) == (True, False, "refused; output: why")


@pytest.fixture
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Create a chain of symlinks that ends in a file, and make the first one the ``iptables`` command."""

    def set_up(*names: str) -> None:
        for name, target in pairwise(names):
            (tmp_path / name).symlink_to(target)
        (tmp_path / names[-1]).touch(0o755)
        monkeypatch.setattr(
            detect, "find_program", lambda name: str(tmp_path / names[0]) if name == "iptables" else None
        )

    return set_up


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        (("iptables", "alternative", "iptables-nft", "xtables-nft-multi"), ("nft", "xtables-nft-multi")),
        (("iptables", "iptables-legacy", "xtables-legacy-multi"), ("legacy", "xtables-legacy-multi")),
        (("iptables", "iptables-nft"), ("nft", "iptables-nft")),
    ],
)
def test_default_variant_is_detected_from_symlinks(installed, monkeypatch, names, expected):
    monkeypatch.setattr(detect, "run", lambda *_, **__: pytest.fail("no process should be started"))
    installed(*names)
    assert detect._default_variant([4]) == expected
    assert detect._default_variant([6]) == ("", "")


@pytest.mark.parametrize(
    ("out", "code", "expected"),
    [
        ("iptables v1.8.9 (nf_tables)\n", 0, ("nft", "iptables v1.8.9 (nf_tables)")),
        ("iptables v1.6.1\n", 0, ("legacy", "iptables v1.6.1")),
        ("", 127, ("", "")),
    ],
)
def test_default_variant_falls_back_to_version_output(installed, monkeypatch, out, code, expected):
    monkeypatch.setattr(detect, "run", lambda argv, **_: CommandResult(tuple(argv), code, out, ""))
    installed("iptables", "xtables-multi")
    assert detect._default_variant([4]) == expected


def test_managed_table_selects_nftables():
    """Any iptables rules may be left over from an interrupted migration to nftables."""
    alone = detect.choose_backend([family_state((0, 9), (0, 0))], ("meshnet",))
    assert (alone.backend, alone.reason) == ("nftables", "meshnet already manages table inet meshnet")
    both = detect.choose_backend([family_state((3, 0), (0, 0))], ("meshnet",))
    assert both.backend == "nftables"
    assert both.reason == "meshnet already manages table inet meshnet (it also has active rules in iptables-nft)"
    assert detect.choose_backend([family_state(None, None)], ("meshnet",)).backend == "nftables"


def test_nftables_if_no_variant_can_be_used():
    choice = detect.choose_backend([family_state(None, "no ip_tables", "")], nft_installed=True)
    assert choice.backend == "nftables"
    assert choice.reason == "no rules yet, and iptables cannot be used: nft is not installed, no ip_tables"
    assert detect.choose_backend([family_state((0, 0), None)], nft_installed=True).backend == "iptables-nft"


def test_hint_suggests_nft_if_no_tool_is_installed(monkeypatch):
    monkeypatch.setattr(detect, "install_hint", lambda program: f"install {program}")
    with pytest.raises(UnsupportedError) as caught:
        detect.choose_backend([family_state(None, None, "")])
    assert caught.value.problems[-1] == "nft is not installed"
    assert caught.value.hint == "install nft"


def test_unreadable_tables_prevent_fallback_to_nftables(monkeypatch):
    monkeypatch.setattr(detect, "install_hint", lambda program: f"install {program}")
    with pytest.raises(UnsupportedError, match="tables exist") as caught:
        detect.choose_backend(
            [family_state("tables exist, but iptables-nft-save is not installed", None, "")], nft_installed=True
        )
    assert (
        caught.value.hint == "install iptables\n"
        "or use the nftables backend (any iptables rules stay active and may also intercept traffic)"
    )


@pytest.fixture
def kernel(monkeypatch):
    """Simulate an empty namespace with missing modules, and return (chosen backend, variants checked)."""

    def set_up(problems, installed=("nft", "legacy")):
        checked = []

        def missing(variant):
            checked.append(variant)
            return problems.get(variant, "")

        monkeypatch.setattr(detect, "_missing_tool", lambda family, variant: "" if variant in installed else "a tool")
        monkeypatch.setattr(detect, "try_all", lambda begin, pairs, while_waiting: [""] * len(pairs))
        monkeypatch.setattr(
            detect,
            "_state_without_tools",
            lambda family, variant: VariantState(variant, False, problem=f"{variant} is not installed"),
        )
        monkeypatch.setattr(detect, "_default_variant", lambda family: ("nft", "xtables-nft-multi"))
        monkeypatch.setattr(detect, "nft_module_problem", lambda: missing("nft"))
        monkeypatch.setattr(detect, "legacy_module_problem", lambda: missing("legacy"))
        return detect.choose_backend(detect.inspect_iptables(), nft_installed=True).backend, checked

    return set_up


@pytest.mark.parametrize(
    ("problems", "installed", "backend", "checked"),
    [
        ({}, ("nft", "legacy"), "iptables-nft", ["nft"]),
        ({"nft": "no xt_owner"}, ("nft", "legacy"), "iptables-legacy", ["nft", "legacy"]),
        ({"nft": "no xt_owner", "legacy": "no ip_tables"}, ("nft", "legacy"), "nftables", ["nft", "legacy"]),
        ({"nft": "no xt_owner"}, ("nft",), "nftables", ["nft"]),
        ({}, ("legacy",), "iptables-legacy", ["legacy"]),
        ({"legacy": "no ip_tables"}, ("legacy",), "nftables", ["legacy"]),
        ({}, (), "nftables", []),
    ],
)
def test_tools_whose_modules_the_kernel_lacks_are_not_chosen(kernel, problems, installed, backend, checked):
    """RHEL 10 can have iptables-nft installed without any module for it."""
    assert kernel(problems, installed) == (backend, checked)
