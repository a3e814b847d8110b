from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING

import pytest

from meshnet.kernel import detect
from meshnet.kernel.detect import FamilyState, VariantState
from meshnet.kernel.run import CommandResult
from meshnet.model.errors import EXIT_UNAVAILABLE, ToolError, UnsupportedError

if TYPE_CHECKING:
    from pathlib import Path

EMPTY = """*nat
:PREROUTING ACCEPT [0:0]
:OUTPUT ACCEPT [0:0]
COMMIT
"""


def seen(nft=None, legacy=None, system="nft", family=4):
    """Counts are (ours, foreign); a text says why tables can't be read; None is not installed."""

    def found(variant, what):
        if isinstance(what, tuple):
            return VariantState(variant, True, *what)
        return VariantState(
            variant,
            False,
            problem=what or f"{variant} is missing",
            has_unreadable_tables=(what or "").startswith("tables exist"),
        )

    known_by = f"xtables-{system}-multi" if system else ""
    return FamilyState(family, (found("nft", nft), found("legacy", legacy)), system, known_by)


@pytest.mark.parametrize(
    ("evidence", "backend", "why"),
    [
        (seen((0, 0), (3, 0)), "iptables-legacy", "holds 3 rules of ours"),
        (seen((1, 0), (0, 50), "legacy"), "iptables-nft", "holds 1 rules of ours"),
        (seen((5, 0), (2, 0)), "iptables-nft", "iptables-legacy holds 2 too"),
        (seen((0, 2), (0, 7)), "iptables-legacy", "holds 7 foreign rules (iptables-nft holds 2 too"),
        (seen((0, 2), (0, 0), "legacy"), "iptables-nft", "2 foreign rules"),
        (seen((0, 0), (0, 0)), "iptables-nft", "iptables is xtables-nft-multi"),
        (seen((0, 0), (0, 0), "legacy"), "iptables-legacy", "xtables-legacy-multi"),
        (seen((0, 0), (0, 0), ""), "iptables-nft", "iptables-nft is there"),
        (seen(None, (0, 0), ""), "iptables-legacy", "iptables-legacy is there"),
        (seen(None, (0, 0), "nft"), "iptables-legacy", "iptables-legacy is there"),
        (seen((0, 0), "tables exist, but iptables-legacy-save is missing"), "iptables-nft", "tables exist"),
    ],
)
def test_the_choice_follows_the_evidence_and_names_it(evidence, backend, why):
    choice = detect.choose_backend([evidence])
    assert choice.backend == backend
    assert why in choice.reason


@pytest.mark.parametrize("tables", [(), ("meshnet",)])
def test_a_tool_that_fails_is_no_reason_for_the_other_variant(tables):
    """A pod could otherwise hide rules from every look at it, by one that its tool can't print."""
    broken = VariantState("nft", True, problem="iptables-nft-save was ended by signal 11")
    evidence = FamilyState(4, (broken, VariantState("legacy", True)), "nft", "xtables-nft-multi")
    with pytest.raises(ToolError, match="iptables-nft can't read the rules") as caught:
        detect.choose_backend([evidence], tables)
    assert "signal 11" in caught.value.detail


def test_both_families_count_together():
    choice = detect.choose_backend([seen((0, 1), (0, 2)), seen((0, 5), (0, 0), family=6)])
    assert choice.backend == "iptables-nft"
    assert "holds 6 foreign" in choice.reason


def test_a_variant_must_be_there_for_every_family():
    assert detect.choose_backend([seen((0, 0), (0, 0)), seen(None, (0, 0), family=6)]).backend == "iptables-legacy"


def test_without_ipv6_tools_the_family_is_named():
    four, six = seen((0, 0), (0, 0)), seen(None, None, "", family=6)
    assert (four.usable, six.usable) == (True, False)
    assert detect.choose_backend([four]).backend == "iptables-nft"
    with pytest.raises(UnsupportedError) as caught:
        detect.choose_backend([four, six])
    assert caught.value.exit_code == EXIT_UNAVAILABLE
    assert [reason.partition(" ")[0] for reason in caught.value.problems] == ["IPv6", "IPv6", "nft"]


def test_our_rules_where_a_tool_is_missing_are_no_case_for_the_other_variant():
    with pytest.raises(UnsupportedError, match="iptables-legacy holds rules of ours"):
        detect.choose_backend([seen((0, 0), (3, 0)), seen((0, 0), None, family=6)])


@pytest.mark.parametrize(
    ("line", "mine"),
    [
        ("-A MESHNET_IN -j RETURN", True),
        ("-A OUTPUT -j MESHNET_OUT", True),
        ('-A OUTPUT -m comment --comment "meshnet:out.jump" -j ACCEPT', True),
        ('-A OUTPUT -m comment --comment "not meshnet:x" -j ACCEPT', False),
        ('-A OUTPUT -m comment --comment "-j MESHNET_OUT" -j ACCEPT', False),
        ("-A OUTPUT -j MY_MESHNET_OUT", False),
    ],
)
def test_whose_rule_it_is(line, mine):
    assert detect.is_managed_rule(line.removeprefix("-A ")) is mine


def test_tables_without_a_rule_are_no_evidence():
    """Listing legacy tables makes them: going by that, a second run would change over to the other backend."""
    empty = detect._variant_state(4, "legacy", EMPTY)
    assert (empty.usable, empty.managed_rules, empty.foreign_rules) == (True, 0, 0)
    nothing = detect._variant_state(4, "nft", "")
    assert (
        detect.choose_backend([FamilyState(4, (nothing, empty), "nft", "xtables-nft-multi")]).backend == "iptables-nft"
    )


def test_what_couldn_t_be_read_is_a_problem():
    found = detect._variant_state(4, "nft", ToolError("refused", detail="why"))
    assert (found.installed, found.usable, found.problem) == (True, False, "refused; output: why")


@pytest.fixture
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Makes programs as links, the last of them as a file, and finds the first as ``iptables``."""

    def make(*names: str) -> None:
        for name, target in pairwise(names):
            (tmp_path / name).symlink_to(target)
        (tmp_path / names[-1]).touch(0o755)
        monkeypatch.setattr(
            detect, "find_program", lambda name: str(tmp_path / names[0]) if name == "iptables" else None
        )

    return make


@pytest.mark.parametrize(
    ("names", "said"),
    [
        (("iptables", "alternative", "iptables-nft", "xtables-nft-multi"), ("nft", "xtables-nft-multi")),
        (("iptables", "iptables-legacy", "xtables-legacy-multi"), ("legacy", "xtables-legacy-multi")),
        (("iptables", "iptables-nft"), ("nft", "iptables-nft")),
    ],
)
def test_the_plain_name_is_followed_without_a_process(installed, monkeypatch, names, said):
    monkeypatch.setattr(detect, "run", lambda *_, **__: pytest.fail("a process"))
    installed(*names)
    assert detect._default_variant(4) == said
    assert detect._default_variant(6) == ("", "")


@pytest.mark.parametrize(
    ("out", "code", "said"),
    [
        ("iptables v1.8.9 (nf_tables)\n", 0, ("nft", "iptables v1.8.9 (nf_tables)")),
        ("iptables v1.6.1\n", 0, ("legacy", "iptables v1.6.1")),
        ("", 127, ("", "")),
    ],
)
def test_a_link_that_doesn_t_tell_is_asked(installed, monkeypatch, out, code, said):
    monkeypatch.setattr(detect, "run", lambda argv, **_: CommandResult(tuple(argv), code, out, ""))
    installed("iptables", "xtables-multi")
    assert detect._default_variant(4) == said


def test_a_table_of_ours_decides():
    """Whatever iptables holds: it may be what a move to nftables left when it was killed."""
    alone = detect.choose_backend([seen((0, 9), (0, 0))], ("meshnet",))
    assert (alone.backend, alone.reason) == ("nftables", "table inet meshnet is ours")
    both = detect.choose_backend([seen((3, 0), (0, 0))], ("meshnet",))
    assert both.backend == "nftables"
    assert both.reason == "table inet meshnet is ours (rules of ours are in iptables-nft too: all are in force)"
    assert detect.choose_backend([seen(None, None)], ("meshnet",)).backend == "nftables"


def test_nftables_if_no_variant_can_be_used():
    choice = detect.choose_backend([seen(None, "this kernel has no ip_tables", "")], nft=True)
    assert choice.backend == "nftables"
    assert choice.reason == "no rules yet, and iptables can't be used: nft is missing, this kernel has no ip_tables"
    assert detect.choose_backend([seen((0, 0), None)], nft=True).backend == "iptables-nft"


def test_without_any_tool_nft_is_the_one_to_install(monkeypatch):
    monkeypatch.setattr(detect, "install_hint", lambda program: f"install {program}")
    with pytest.raises(UnsupportedError) as caught:
        detect.choose_backend([seen(None, None, "")])
    assert caught.value.problems[-1] == "nft is missing"
    assert caught.value.hint == "install nft"


def test_tables_that_no_tool_can_read_may_intercept_already(monkeypatch):
    monkeypatch.setattr(detect, "install_hint", lambda program: f"install {program}")
    with pytest.raises(UnsupportedError, match="tables exist") as caught:
        detect.choose_backend([seen("tables exist, but iptables-nft-save is missing", None, "")], nft=True)
    assert caught.value.hint.startswith("install iptables, or choose the backend nftables")


@pytest.fixture
def kernel(monkeypatch):
    """A namespace without tables, and what each variant lacks on its kernel; with a list of what was asked."""

    def make(lacking, installed=("nft", "legacy")):
        asked = []

        def missing(variant):
            asked.append(variant)
            return lacking.get(variant, "")

        monkeypatch.setattr(detect, "_missing_tool", lambda family, variant: "" if variant in installed else "a tool")
        monkeypatch.setattr(detect, "try_all", lambda begin, pairs, meanwhile: [""] * len(pairs))
        monkeypatch.setattr(
            detect, "_absent", lambda family, variant: VariantState(variant, False, problem=f"{variant} is missing")
        )
        monkeypatch.setattr(detect, "_default_variant", lambda family: ("nft", "xtables-nft-multi"))
        monkeypatch.setattr(detect, "missing_extension", lambda: missing("nft"))
        monkeypatch.setattr(detect, "missing_tables", lambda: missing("legacy"))
        return detect.choose_backend(detect.inspect_iptables(), nft=True).backend, asked

    return make


@pytest.mark.parametrize(
    ("lacking", "installed", "backend", "asked"),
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
def test_tools_whose_modules_the_kernel_lacks_are_not_chosen(kernel, lacking, installed, backend, asked):
    """RHEL 10 can have iptables-nft installed without any module for it."""
    assert kernel(lacking, installed) == (backend, asked)
