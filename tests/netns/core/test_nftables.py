"""Behaviour specific to the nftables backend: table ownership, nft versions and switching backends."""

from __future__ import annotations

import json
import os
from typing import TYPE_CHECKING

import pytest

from meshnet.core.kernel.netns import namespace_ref
from meshnet.core.kernel.process.run import install_hint
from meshnet.core.model.errors import MeshnetError
from meshnet.core.reconciler.session import Session
from tests.netns.rigging import foreign
from tests.netns.rigging.commands import as_user, meshnet, meshnet_init
from tests.netns.rigging.interrupted import interrupted_session, killed_at, raise_tool_error
from tests.netns.rigging.shell import run
from tests.netns.rigging.snapshot import snapshot
from tests.netns.rigging.specs import pod_spec

if TYPE_CHECKING:
    from pathlib import Path

    from meshnet.core.kernel.netns import Namespace
    from meshnet.core.model.plan import Plan, Receipt
    from meshnet.core.model.spec import Spec

SPEC_HEADER = "apiVersion: meshnet/v1\nkind: Interception\n"
FOREIGN_TABLE = "table inet meshnet {\n\tchain keep {\n\t\ttcp dport 7 counter drop\n\t}\n}\n"
TPROXY = pod_spec("tproxy")
IPTABLES_BACKENDS = ("iptables-nft", "iptables-legacy", "libiptc")


def apply(namespace: Namespace, spec: Spec, backend: str = "nftables") -> Receipt:
    with Session(namespace_ref(namespace.ref.text), backend) as session:  # type: ignore[arg-type]
        return session.apply(spec)


def remove(namespace: Namespace, backend: str = "auto") -> Receipt:
    with Session(namespace_ref(namespace.ref.text), backend) as session:  # type: ignore[arg-type]
        return session.remove()


def test_apply_adds_only_one_table(namespace: Namespace) -> None:
    foreign.populate(namespace, "nftables")
    before = snapshot(namespace)
    apply(namespace, TPROXY)
    now = snapshot(namespace)
    added = set(now["nft tables"].splitlines()) - set(before["nft tables"].splitlines())
    assert added == {"table inet meshnet"}
    for section in ("iptables-nft", "ip6tables-nft", "iptables-legacy", "ip6tables-legacy", "table inet stranger"):
        assert now[section] == before[section]


@pytest.mark.slow
@pytest.mark.parametrize("command", ["apply", "diff", "verify"])
def test_foreign_table_with_the_same_name_is_an_error(namespace: Namespace, command: str) -> None:
    run(namespace, "nft", "-f", "-", text=FOREIGN_TABLE)
    before = snapshot(namespace)
    args = ("--netns", namespace.ref.text, "--backend", "nftables")
    result = meshnet(command, "-", *args, text=SPEC_HEADER)
    assert (result.code, "table inet meshnet already exists" in result.err) == (3, True), result.err
    assert "nftables.table" in result.err
    assert snapshot(namespace) == before


def test_remove_keeps_a_foreign_table_with_the_same_name(namespace: Namespace) -> None:
    run(namespace, "nft", "-f", "-", text=FOREIGN_TABLE)
    before = snapshot(namespace)
    assert remove(namespace, "nftables").changes.empty
    assert remove(namespace).changes.empty
    assert snapshot(namespace) == before


def fake_nft_env(directory: Path, script: str) -> dict[str, str]:
    """Return an environment in which this shell script replaces ``nft``."""
    path = directory / "nft"
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)
    return {"PATH": f"{directory}:{os.environ['PATH']}"}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("version", "message"),
    [
        ("nftables v0.9.0 (Fearless Fosdick)", "nft 0.9.0 does not support tproxy (needs 0.9.1 or later)"),
        ("nftables v0.9.6 (Capital Idea #2)", "nft 0.9.6 does not support comments on tables (needs 0.9.7 or later)"),
        ("what?", "nft 0.0.0"),
    ],
)
def test_an_nft_that_is_too_old_writes_nothing(
    namespace: Namespace, tmp_path: Path, version: str, message: str
) -> None:
    before = snapshot(namespace)
    env = fake_nft_env(tmp_path, f'[ "$1" = --version ] && echo "{version}" || exit 9')
    options = ("--netns", namespace.ref.text, "--backend", "nftables")
    result = meshnet("apply", "-", *options, text=SPEC_HEADER, env=env)
    assert (result.code, message in result.err) == (4, True), result.err
    assert snapshot(namespace) == before


WITHOUT_NFT = (
    'for directory in /usr/sbin /sbin /usr/bin /bin /usr/local/sbin; do tool="$directory/nft"; '
    '[ -f "$tool" ] && mount --bind /dev/null "$(readlink -f "$tool")"; done; exec "$@"'
)
ADD_FOREIGN_CONTENT = "add counter inet meshnet mine; add rule inet meshnet nat_out meta length 33 counter name mine"


@pytest.mark.slow
def test_unprintable_table_is_replaced(namespace: Namespace, tmp_path: Path) -> None:
    """nft before 1.1 crashes on sets that later versions wrote."""
    env = fake_nft_env(
        tmp_path,
        'case "$*" in *list*) /usr/sbin/nft "$@" | grep -q "counter mine" && kill -SEGV $$;; esac\n'
        'exec /usr/sbin/nft "$@"',
    )
    options = ("--netns", namespace.ref.text, "--backend", "nftables")
    before = snapshot(namespace)
    apply(namespace, TPROXY)
    run(namespace, "nft", ADD_FOREIGN_CONTENT)
    for command, code in (("diff", 3), ("apply", 0), ("diff", 0)):
        result = meshnet(command, "-", *options, text=SPEC_HEADER, env=env)
        assert result.code == code, result.err
    run(namespace, "nft", ADD_FOREIGN_CONTENT)
    assert meshnet("remove", *options, env=env).code == 0
    assert snapshot(namespace) == before


def test_a_table_is_removed_without_nft(namespace: Namespace) -> None:
    """The image may lack nft, or the package may have been uninstalled."""
    before = snapshot(namespace)
    apply(namespace, TPROXY)
    options = ("--netns", namespace.ref.text)
    result = meshnet("remove", *options, prefix=("unshare", "-m", "sh", "-c", WITHOUT_NFT, "sh"))
    assert result.code == 0, result.err
    assert snapshot(namespace) == before


@pytest.mark.slow
@pytest.mark.parametrize("keyword", ["counter", "set"])
def test_table_name_cannot_be_an_nft_keyword(namespace: Namespace, keyword: str) -> None:
    before = snapshot(namespace)
    options = ("--netns", namespace.ref.text, "--backend", "nftables")
    result = meshnet("apply", "-", *options, text=f"{SPEC_HEADER}nftables: {{table: {keyword}}}\n")
    assert (result.code, "a name that is not an nft keyword" in result.err) == (3, True), result.err
    assert snapshot(namespace) == before


def test_a_missing_nft_writes_nothing(namespace: Namespace) -> None:
    before = snapshot(namespace)
    wrapper = ("unshare", "-m", "sh", "-c", WITHOUT_NFT, "sh")
    options = ("--netns", namespace.ref.text, "--backend", "nftables")
    result = meshnet("apply", "-", *options, text=SPEC_HEADER, prefix=wrapper)
    assert (result.code, "nft is not installed" in result.err) == (4, True), result.err
    assert install_hint("nft") in result.err
    assert snapshot(namespace) == before


@pytest.mark.slow
def test_works_without_iptables(namespace: Namespace) -> None:
    hide_tools_script = (
        "for directory in /usr/sbin /sbin /usr/bin /bin /usr/local/sbin /usr/local/bin; do "
        'for tool in "$directory"/ip*tables* "$directory"/xtables*; do '
        'real=$(readlink -f "$tool"); [ -f "$real" ] && mount --bind /dev/null "$real"; '
        'done; done 2>/dev/null; exec "$@"'
    )
    wrapper = ("unshare", "-m", "sh", "-c", hide_tools_script, "sh")
    before = snapshot(namespace)
    options = ("--netns", namespace.ref.text)
    applied = meshnet("apply", "-", *options, "--backend", "nftables", text=SPEC_HEADER, prefix=wrapper)
    assert applied.code == 0, applied.err
    assert meshnet("diff", "-", *options, text=SPEC_HEADER, prefix=wrapper).code == 0
    assert meshnet("remove", *options, prefix=wrapper).code == 0
    assert snapshot(namespace) == before


def test_auto_picks_nftables_if_meshnet_has_a_table(namespace: Namespace) -> None:
    foreign.populate(namespace, "iptables-legacy")
    apply(namespace, TPROXY)
    with Session(namespace_ref(namespace.ref.text)) as session:
        assert (session.backend, session.reason) == ("nftables", "meshnet already manages table inet meshnet")
        assert session.changes(TPROXY).empty


def test_auto_ignores_foreign_tables(namespace: Namespace) -> None:
    run(namespace, "nft", "-f", "-", text=foreign.TABLE)
    with Session(namespace_ref(namespace.ref.text)) as session:
        assert session.backend != "nftables"


@pytest.mark.slow
@pytest.mark.parametrize("iptables_backend", IPTABLES_BACKENDS)
@pytest.mark.parametrize("mode", ["redirect", "tproxy"])
def test_switching_backends_in_both_directions(namespace: Namespace, iptables_backend: str, mode: str) -> None:
    """One apply switches the backend, removes the old rules, keeps the routing and prints a notice."""
    before = snapshot(namespace)
    spec = pod_spec(mode)
    apply(namespace, spec, iptables_backend)
    iptables_state = snapshot(namespace)
    moved = apply(namespace, spec)
    name = "iptables-nft" if iptables_backend == "iptables-nft" else "iptables-legacy"
    assert any(f"switching backends removes meshnet's rules from {name}" in notice for notice in moved.notices)
    now = snapshot(namespace)
    assert "MESHNET" not in "".join(text for key, text in now.items() if "tables-" in key)
    assert "table inet meshnet" in now
    back = apply(namespace, spec, iptables_backend)
    assert any("switching backends removes meshnet's rules from nftables" in notice for notice in back.notices)
    assert snapshot(namespace) == iptables_state
    remove(namespace)
    assert snapshot(namespace) == before


@pytest.mark.slow
@pytest.mark.parametrize("iptables_backend", IPTABLES_BACKENDS)
@pytest.mark.parametrize("to_nftables", [True, False], ids=["to nftables", "from nftables"])
def test_killed_switch_leaves_complete_rules(namespace: Namespace, iptables_backend: str, to_nftables: bool) -> None:
    """After a kill at any step, the old or the new rules are complete, and the next apply cleans up."""
    old, new = (iptables_backend, "nftables") if to_nftables else ("nftables", iptables_backend)
    apply(namespace, TPROXY, new)
    after = own_plan(namespace, new)
    apply(namespace, TPROXY, old)
    before = own_plan(namespace, new)
    found_both = False
    for step_index in range(100):
        if not killed_at(namespace, new, step_index, lambda session: session.apply(TPROXY)):
            break
        now = own_plan(namespace, new)
        complete = [
            plan for plan in (before, after) if set(plan.tables) <= set(now.tables) and plan.nft in ((), now.nft)
        ]
        assert complete and set(now.routing) >= set(before.routing), f"killed before step {step_index}"
        if len(now.backends) > 1:
            found_both = True
            result = meshnet("diff", "-", "--netns", namespace.ref.text, "-o", "json", text=SPEC_HEADER)
            assert (result.code, result.data["backend"]) == (0, "nftables")  # packets still follow the spec
            assert "also has active rules in" in result.data["reason"]
            assert any("tables-" in line for line in result.data["differences"])
        apply(namespace, TPROXY, old)
        assert own_plan(namespace, new) == before
    assert found_both and own_plan(namespace, new) == after


def own_plan(namespace: Namespace, backend: str) -> Plan:
    with Session(namespace_ref(namespace.ref.text), backend) as session:  # type: ignore[arg-type]
        return session.installed_plan()


@pytest.mark.slow
@pytest.mark.parametrize("foreign_rule", ["limit rate 5/second accept", "ip saddr 10.0.0.1 meta priority set 3"])
def test_rollback_reports_lost_foreign_rules(namespace: Namespace, foreign_rule: str) -> None:
    """meshnet's table contains a foreign rule, and the apply that deletes it fails at a later step."""
    apply(namespace, pod_spec("tproxy", extra_yaml="routing: {table: 200}"))
    applied = snapshot(namespace)
    run(namespace, "nft", "insert", "rule", "inet", "meshnet", "mangle_pre", *foreign_rule.split())
    before = snapshot(namespace)
    failed = 0
    for step_index in range(20):
        with interrupted_session(namespace, "nftables", step_index, raise_tool_error, after=True) as session:
            try:
                session.apply(pod_spec("redirect"))
            except MeshnetError as error:
                assert "all changes were rolled back" in error.message
                if "but other programs' rules in table inet meshnet" in error.message:
                    before = applied
                failed += 1
            else:
                break
        assert snapshot(namespace) == before, f"step {step_index}"
    assert failed > 1 and before == applied


def test_custom_table_name(namespace: Namespace) -> None:
    """meshnet recognises its table under any name, and one apply renames it."""
    run(namespace, "nft", "-f", "-", text=FOREIGN_TABLE)
    before = snapshot(namespace)
    named = pod_spec("tproxy", extra_yaml="nftables: {table: pod-1}\n")
    apply(namespace, named)
    with Session(namespace_ref(namespace.ref.text)) as session:
        assert session.backend == "nftables" and session.changes(named).empty
    moved = apply(namespace, pod_spec("redirect", extra_yaml="nftables: {table: pod-2}\n"))
    assert sum(step.tool == "nft" for step in moved.changes.steps) == 1
    assert "pod-1" not in run(namespace, "nft", "list", "tables")
    remove(namespace)
    assert snapshot(namespace) == before


@pytest.mark.slow
def test_compiled_rules_refer_to_their_spec_line(namespace: Namespace, tmp_path: Path) -> None:
    path = tmp_path / "spec.yaml"
    path.write_text(f"{SPEC_HEADER}outbound:\n  excludePorts: [1, 3]\n  groups: [5]\ndns: {{capture: all}}\n")
    compiled = meshnet("compile", str(path), "--backend", "nftables", "-o", "json").data
    rules = compiled["rules"]
    assert {rule["line"] for rule in rules if rule["origin"] == "outbound.excludePorts"} == {4}
    assert all(rule["family"] == "inet" and rule["table"] == "meshnet" for rule in rules)
    text = meshnet("compile", str(path), "--backend", "nftables").out
    assert all(rule["rule"] in text for rule in rules)
    nft = "\n".join(step["text"] for step in compiled["steps"] if step["tool"] == "nft")
    run(namespace, "nft", "-f", "-", text=nft)


@pytest.mark.slow
@pytest.mark.parametrize("family", ["4", "6"])
def test_one_family_is_compiled_alone(family: str) -> None:
    text = meshnet("compile", "-", "--backend", "nftables", "--family", family, text=SPEC_HEADER).out
    included, excluded = ("ip ", "ip6 ") if family == "4" else ("ip6 ", "ip ")
    assert f"\t\t{included}saddr" in text and f"\t\t{excluded}saddr" not in text
    assert f"meta nfproto ipv{family} counter jump nat_out" in text
    assert f"# ip -{family} -batch" in text and text.count("# ip ") == 1


@pytest.mark.slow
@pytest.mark.parametrize("profile", ["istio", "meshnet"])
@pytest.mark.parametrize("mode", ["REDIRECT", "TPROXY"])
def test_meshnet_init(namespace: Namespace, profile: str, mode: str) -> None:
    before = snapshot(namespace)
    flags = ("-m", mode, "-i", "*", "-b", "*", "--dual-stack", "--profile", profile, "--native-nftables")
    options = ("--network-namespace", namespace.ref.text, "--output", "json")
    assert meshnet_init(*options, *flags).data["changed"]
    assert "table inet meshnet" in snapshot(namespace)
    again = meshnet_init(*options, *flags)
    assert (again.data["changed"], again.data["backend"]) == (False, "nftables")
    traced = meshnet_init(*options, *flags, "--iptables-trace-logging")
    assert traced.data["changed"]
    assert 'log prefix "nat.out' in run(namespace, "nft", "list", "table", "inet", "meshnet")
    assert not meshnet_init(*options, *flags, "--iptables-trace-logging").data["changed"]
    assert meshnet_init(*options, env={"NATIVE_NFTABLES": "true"}).data["backend"] == "nftables"
    assert meshnet_init(*options, "--cleanup-only").data["changed"]
    assert snapshot(namespace) == before


def test_meshnet_init_removes_the_old_iptables_rules(namespace: Namespace) -> None:
    options = ("--network-namespace", namespace.ref.text)
    meshnet_init(*options, "-b", "*")
    moved = meshnet_init(*options, "-b", "*", "--native-nftables", "--output", "json")
    assert json.loads(moved.out)["changed"]
    assert "ISTIO" not in run(namespace, "iptables-nft-save")


def test_meshnet_init_dry_run_needs_no_privileges(namespace: Namespace) -> None:
    wrapper = ("ip", "netns", "exec", namespace.ref.text, *as_user(1337))
    dry = meshnet_init("-b", "*", "-n", "--native-nftables", prefix=wrapper)
    assert (dry.code, "chain nat_istio_output" in dry.out) == (0, True), dry.err


def test_foreign_chains_are_removed_when_switching_to_tproxy(namespace: Namespace) -> None:
    """During the switch, the old nat rules and the chains they jump to coexist with the new mangle rules."""
    before = snapshot(namespace)
    apply(namespace, pod_spec("redirect"))
    lines = "add chain inet meshnet theirs; add chain inet meshnet more; add rule inet meshnet theirs goto more; "
    run(namespace, "nft", f"{lines} insert rule inet meshnet nat_out jump theirs")
    apply(namespace, TPROXY)
    with Session(namespace_ref(namespace.ref.text)) as session:
        assert session.changes(TPROXY).empty
    remove(namespace)
    assert snapshot(namespace) == before


@pytest.mark.slow
@pytest.mark.parametrize("iptables_backend", ["iptables-nft", "iptables-legacy"])
@pytest.mark.parametrize("command", ["apply", "remove"])
def test_managed_table_is_deleted_without_nft(namespace: Namespace, command: str, iptables_backend: str) -> None:
    apply(namespace, TPROXY)
    args = ("-",) if command == "apply" else ()
    wrapper = ("unshare", "-m", "sh", "-c", WITHOUT_NFT, "sh")
    options = ("--netns", namespace.ref.text, "--backend", iptables_backend)
    result = meshnet(command, *args, *options, text=SPEC_HEADER, prefix=wrapper)
    assert result.code == 0, result.err
    assert "table inet meshnet" not in run(namespace, "nft", "list", "tables")
    assert ("MESHNET_OUT" in run(namespace, f"{iptables_backend}-save")) is (command == "apply")


@pytest.mark.slow
@pytest.mark.parametrize("iptables_backend", ["iptables-nft", "iptables-legacy"])
def test_dry_run_of_a_backend_switch_names_each_tool(namespace: Namespace, iptables_backend: str) -> None:
    apply(namespace, TPROXY, iptables_backend)
    for backend in {"nftables", "iptables-nft", "iptables-legacy"} - {iptables_backend}:
        options = ("--netns", namespace.ref.text, "--backend", backend)
        result = meshnet("apply", "-", *options, "-n", "-v", text=SPEC_HEADER)
        assert f"# {iptables_backend}-restore --noflush" in result.out.splitlines(), result.out
        result = meshnet("diff", "-", *options, "-o", "json", text=SPEC_HEADER)
        removed = [line for line in result.data["differences"] if line.startswith("- ")]
        assert removed and all(line.startswith(("- iptables-", "- ip6tables-")) for line in removed)
        assert {step["backend"] for step in result.data["steps"]} == {backend, iptables_backend}


@pytest.mark.slow
def test_unreadable_tables_are_reported(namespace: Namespace) -> None:
    """The image has only nft, but the pod has iptables rules from an earlier image. Both may be active."""
    apply(namespace, TPROXY, "iptables-nft")
    hide_tools_script = 'mount --bind /dev/null "$(readlink -f /usr/sbin/iptables-nft-save)"; exec "$@"'
    options = ("--netns", namespace.ref.text, "--backend", "nftables")
    for command, code in ((("apply", "-"), 0), (("diff", "-"), 3), (("remove",), 0)):
        result = meshnet(
            *command, *options, text=SPEC_HEADER, prefix=("unshare", "-m", "sh", "-c", hide_tools_script, "sh")
        )
        assert result.code == code and "old meshnet rules may still be active there" in result.err, result.err
