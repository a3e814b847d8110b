from __future__ import annotations

import pytest

from meshnet.core.kernel.netfilter import nft
from meshnet.core.kernel.netlink.conntrack import TCP, UDP, Entry
from meshnet.core.model.errors import ToolError
from meshnet.core.model.nft import NftTable
from meshnet.core.model.notice import Notice
from meshnet.core.model.plan import Plan
from meshnet.core.model.value import replace
from meshnet.core.reconciler.apply import Transaction, apply, pending_changes
from meshnet.core.render.plan import render
from tests.unit.core.compiler.compiling import program
from tests.unit.core.reconciler.memory import MemoryHost
from tests.unit.core.reconciler.plans import BACKENDS, PLANS, REDIRECT, SPECS, TPROXY

LEGACY = PLANS["iptables-legacy", "tproxy"]
FOREIGN = "*filter\n:FOREIGN - [0:0]\n-A INPUT -j FOREIGN\nCOMMIT\n"


@pytest.mark.parametrize("name", SPECS)
@pytest.mark.parametrize("backend", BACKENDS)
def test_a_second_apply_finds_nothing_to_do(backend, name):
    host = MemoryHost(backend)
    assert not apply(host, PLANS[backend, name]).empty
    second_apply = apply(host, PLANS[backend, name])
    assert (second_apply.empty, second_apply.differences) == (True, ())


def test_pending_changes_match_what_apply_does():
    host = MemoryHost()
    before = host.state()
    expected = pending_changes(host, TPROXY)
    assert host.state() == before and not expected.empty
    assert apply(host, TPROXY) == expected
    assert tuple(host.started_steps) == expected.steps


@pytest.mark.parametrize(("first", "second"), [("redirect", "tproxy"), ("tproxy", "redirect")])
@pytest.mark.parametrize("backend", BACKENDS)
def test_replaced_plan_leaves_nothing_behind(backend, first, second):
    host, fresh = MemoryHost(backend), MemoryHost(backend)
    apply(fresh, PLANS[backend, second])
    apply(host, PLANS[backend, first])
    apply(host, PLANS[backend, second])
    assert pending_changes(host, PLANS[backend, second]).empty
    assert host.state()[1] == fresh.state()[1]


def test_remove_deletes_only_managed_state():
    host = MemoryHost()
    host.fakes["iptables-nft"].restore(4, FOREIGN)
    before = host.state()
    apply(host, TPROXY)
    apply(host, Plan())
    assert host.state() == before


@pytest.mark.parametrize("before", [Plan(), REDIRECT, LEGACY], ids=["nothing", "redirect", "another backend"])
@pytest.mark.parametrize("after", [Plan(), TPROXY], ids=["remove", "apply"])
def test_kill_between_steps_is_recoverable(before, after):
    """Either the old or the new rules are complete, with their routing, and the next run finishes the change."""
    completed = MemoryHost(*BACKENDS)
    apply(completed, before)
    steps = pending_changes(completed, after).steps
    apply(completed, after)
    for count in range(len(steps)):
        host = MemoryHost(*BACKENDS)
        apply(host, before)
        host.run_steps(steps[:count])
        for family in (4, 6):
            installed, old, new = (rules_and_routing(plan, family) for plan in (host.observe().managed, before, after))
            assert old <= installed or new <= installed, f"IPv{family} after {count} steps"
        apply(host, after)
        assert host.state()[1] == completed.state()[1]
        apply(host, Plan())
        assert host.observe().managed == Plan() and not host.fakes["iptables-nft"].tables


def rules_and_routing(plan, family):
    """The rules and routing of one family."""
    tables = [table for table in plan.tables if table.family == family]
    rules = {(table.backend, table.table, rule) for table in tables for rule in Plan((table,)).rules()}
    return rules | {entry for entry in plan.routing if entry.family == family}


@pytest.mark.parametrize("before", [Plan(), REDIRECT, LEGACY], ids=["nothing", "redirect", "another backend"])
@pytest.mark.parametrize("error", [ToolError("no"), KeyboardInterrupt()], ids=["refused", "Ctrl-C"])
def test_failure_at_any_step_is_rolled_back(before, error):
    trial = MemoryHost(*BACKENDS)
    apply(trial, before)
    steps = len(pending_changes(trial, TPROXY).steps)
    assert steps > 3
    for step in range(1, steps + 1):
        host = MemoryHost(*BACKENDS)
        apply(host, before)
        initial_state = host.state()
        host.fail_at, host.error = {len(host.started_steps) + step}, error
        with pytest.raises(type(error)):
            apply(host, TPROXY)
        assert host.state() == initial_state, f"step {step}"


def test_error_mentions_the_rollback():
    host = MemoryHost()
    host.fail_at = {2}
    with pytest.raises(ToolError, match="all changes were rolled back"):
        apply(host, TPROXY)


def test_failed_rollback_reports_both_errors():
    host = MemoryHost()
    host.fail_at, host.error = {3, 5}, ToolError("original failure", detail="tool output")
    with pytest.raises(ToolError, match="could not be rolled back") as caught:
        apply(host, TPROXY)
    assert "original failure" in caught.value.detail
    assert "meshnet diff" in caught.value.hint


@pytest.mark.parametrize("failing", [4, 6])
@pytest.mark.parametrize("before", [Plan(), REDIRECT], ids=["nothing", "redirect"])
def test_failure_in_one_family_rolls_back_the_other(before, failing):
    """Both families run in parallel, so either one may have succeeded already."""
    host = MemoryHost()
    apply(host, before)
    fake = host.fakes["iptables-nft"]
    initial_state, real_restore, attempted, completed = host.state(), fake.restore, [], []

    def restore(family, text, *, test=False):
        attempted.append(family)
        if attempted == [4, 6][: len(attempted)] and family == failing:
            raise ToolError(f"IPv{family} refused")
        real_restore(family, text, test=test)
        completed.append(family)

    fake.restore = restore
    with pytest.raises(ToolError, match=f"IPv{failing} refused; all changes were rolled back"):
        apply(host, TPROXY)
    assert attempted[:2] == [4, 6] and completed[0] == (6 if failing == 4 else 4)
    assert host.state() == initial_state


def entry(protocol, port, mark=0):
    return Entry(4, protocol, port, port, 0, mark, 0, 3, b"", b"")


def test_notice_about_connections_that_will_break():
    host = MemoryHost()
    host.conntrack_entries = (entry(TCP, 80, mark=0x539),)
    assert apply(host, REDIRECT).notices == ()
    without_source = render(program("inbound: {mode: redirect, originalSource: false}\n"), "iptables-nft")
    (notice,) = pending_changes(host, without_source).notices
    assert notice.text.startswith("1 open connection will break because the new rules don't route replies")
    assert pending_changes(host, REDIRECT).notices == pending_changes(host, Plan()).notices == ()


def test_notice_about_switching_backends():
    host = MemoryHost(*BACKENDS)
    apply(host, LEGACY)
    assert apply(host, TPROXY).notices == (Notice("switching backends removes meshnet's rules from iptables-legacy"),)
    assert host.observe().managed.backends == ("iptables-nft",)


def test_a_switch_to_redirect_forgets_only_plain_unanswered_connections():
    host = MemoryHost()
    waiting = replace(entry(TCP, 80), tcp_state=1)
    answered, masqueraded = replace(waiting, tcp_state=2), replace(waiting, status=0x10)
    host.conntrack_entries = (waiting, answered, masqueraded, replace(waiting, mark=0x539), entry(TCP, 80))
    for plan in (REDIRECT, TPROXY, Plan(), TPROXY):
        apply(host, plan)
    assert host.deleted_connections == []
    apply(host, REDIRECT)
    assert host.deleted_connections == [waiting]


def test_stale_dns_conntrack_entries_are_deleted():
    host = MemoryHost()
    host.conntrack_entries = (entry(UDP, 53), entry(UDP, 123), entry(TCP, 53))
    apply(host, TPROXY)
    assert host.deleted_connections == []
    apply(host, REDIRECT)
    assert host.deleted_connections == [entry(UDP, 53)]


def test_a_failure_before_the_first_step_needs_no_rollback():
    class ReadOnlyStore(Transaction):
        def run(self, plan, change_rules):
            raise ToolError("cannot store the spec")

    with pytest.raises(ToolError, match=r"cannot store the spec$"):
        apply(MemoryHost(), TPROXY, transaction=ReadOnlyStore())


def test_both_directions_stay_intercepted_while_they_swap_modes():
    host = MemoryHost()
    apply(host, render(program("inbound: {mode: redirect}\noutbound: {mode: tproxy}"), "iptables-nft"))
    for step in pending_changes(host, TPROXY).steps:
        # The kernel commits one table at a time.
        parts = [f"{text}COMMIT\n" for text in step.text.split("COMMIT\n")[:-1]]
        for part in parts:
            host.run_steps([replace(step, text=part)])
            rules = host.fakes["iptables-nft"].save(step.family).splitlines()
            text = "\n".join(rule for rule in rules if "clash" not in rule and "own-pod" not in rule)
            for port in (15001, 15006):
                assert f"--to-ports {port}" in text or f"--on-port {port}" in text
    assert not pending_changes(host, replace(TPROXY, routing=host.observe().managed.routing)).differences


@pytest.mark.parametrize("command", [apply, pending_changes])
def test_a_transaction_can_refuse_a_change_and_its_preview(command):
    class Refusing(Transaction):
        def check(self, installed, plan):
            raise ToolError("this would lock you out")

    host = MemoryHost()
    with pytest.raises(ToolError, match="lock you out"):
        command(host, TPROXY, transaction=Refusing())
    assert host.started_steps == []


def test_an_old_nft_is_refused_before_the_first_step(monkeypatch):
    def refuse():
        raise ToolError("nft is too old")

    monkeypatch.setattr(nft, "begin_version_check", refuse)
    host = MemoryHost()
    host.fail_at = {1}
    with pytest.raises(ToolError, match="too old"):
        apply(host, Plan(nft=(NftTable("meshnet", (), ()),)))


def test_a_failed_rollback_names_an_interruption():
    host = MemoryHost()

    class Interrupted(Transaction):
        def run(self, plan, change_rules):
            change_rules()
            host.fail_at = {len(host.started_steps) + 1}
            raise KeyboardInterrupt

    with pytest.raises(ToolError, match="could not be rolled back") as caught:
        apply(host, TPROXY, transaction=Interrupted())
    assert caught.value.detail.startswith("KeyboardInterrupt\n")
