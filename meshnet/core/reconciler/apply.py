"""Apply a plan (the desired rules and routes) to a namespace, and roll back if a step fails.

To remove everything, apply an empty plan.
"""

from __future__ import annotations

from collections.abc import Callable
from socket import IPPROTO_UDP
from typing import TYPE_CHECKING

from meshnet.core.kernel import debug
from meshnet.core.kernel.process.tasks import run_task
from meshnet.core.model.errors import MeshnetError, ToolError
from meshnet.core.model.notice import Notice
from meshnet.core.model.plan import ChangeSet, Observed, Plan, Traits, without_record
from meshnet.core.model.value import replace
from meshnet.core.reconciler.kernel_access import KernelAccess
from meshnet.core.reconciler.reconcile import reconcile

if TYPE_CHECKING:
    from meshnet.core.kernel.netlink.conntrack import Entry


class Transaction:
    """Work that succeeds or fails together with a change of the rules. This one does nothing."""

    def check(self, installed: Plan, plan: Plan) -> None:
        """Raise to refuse the change. Also called for a preview."""

    def run(self, plan: Plan, change_rules: Callable[[], None]) -> None:
        """Make the change. If this raises after ``change_rules`` has started, the rules are rolled back."""
        del plan
        change_rules()


RULES_ONLY = Transaction()


def pending_changes(kernel: KernelAccess, plan: Plan, transaction: Transaction = RULES_ONLY) -> ChangeSet:
    """Return the changes that ``apply`` would make, without making them."""
    observed = kernel.observe(plan)
    transaction.check(observed.managed, plan)
    return _compute_changes(kernel, plan, observed)


def differences_from(kernel: KernelAccess, plan: Plan, transaction: Transaction = RULES_ONLY) -> ChangeSet:
    """Like ``pending_changes``, but without a pod's record, which no packet sees."""
    observed = kernel.observe(plan)
    transaction.check(observed.managed, plan)
    observed = replace(observed, managed=without_record(observed.managed))
    return _compute_changes(kernel, without_record(plan), observed)


def apply(
    kernel: KernelAccess, plan: Plan, *, rewrite: bool = False, transaction: Transaction = RULES_ONLY
) -> ChangeSet:
    """Apply a plan to a namespace and return the changes made. If a step fails, roll back and re-raise the error.

    With ``rewrite``, write the plan's tables even if they are already up to date.
    """
    before = kernel.observe(plan)
    transaction.check(before.managed, plan)
    changes = _compute_changes(kernel, plan, before, rewrite=rewrite)
    has_started = False

    def change_rules() -> None:
        nonlocal has_started
        has_started = True
        _make_changes(kernel, plan, before, changes)

    try:
        transaction.run(plan, change_rules)
    except BaseException as error:
        if has_started:
            debug.log(f"rolling back after {type(error).__name__}")
            _roll_back(kernel, before, error)
        raise
    _set_half_close_timeout(kernel, before.managed, plan)
    return changes


def _set_half_close_timeout(kernel: KernelAccess, old: Plan, new: Plan) -> None:
    """Raise or restore conntrack's timeout. A plan that was read from the kernel, as for a drain, leaves it alone."""
    if not new.backends:
        kernel.keep_half_closed(on=False)
    elif new.traits is not None and (new.traits.keeps_half_closed or old.backends):
        kernel.keep_half_closed(on=new.traits.keeps_half_closed)


def _make_changes(kernel: KernelAccess, plan: Plan, before: Observed, changes: ChangeSet) -> None:
    """Run the steps, and bring conntrack in line with the new rules."""
    if changes.empty:
        return
    if any(step.tool == "nft" for step in changes.steps):
        from meshnet.core.kernel.netfilter import nft

        run_task(nft.begin_version_check)  # raises a clear error if nft is too old
    are_steps_outdated = _keep_older_connections(kernel, before.managed, plan)
    if are_steps_outdated:
        _converge(kernel, plan)
    elif _changes_zones(before.managed, plan):
        _apply_and_move_connections(kernel, plan, before)
    else:
        kernel.run_steps(changes.steps)
    delete_stale_entries(kernel, before.managed, plan)


def _converge(kernel: KernelAccess, plan: Plan) -> None:
    """Read the namespace again, and run the steps from there to the plan."""
    observed = kernel.observe(plan)
    kernel.run_steps(reconcile(plan, observed).steps)


def _traits(plan: Plan) -> Traits:
    """Return what a plan's rules do. A new pod has a compiled plan and an empty one, and needn't load the parsers."""
    if plan.traits is not None:
        return plan.traits
    if not plan.backends:
        return Traits()
    from meshnet.core.reconciler.conntrack.affected import read_traits

    return read_traits(plan)


def _keep_older_connections(kernel: KernelAccess, old: Plan, new: Plan) -> bool:
    """Give open connections the conntrack entries that the new rules need. Return whether that changed the rules."""
    traits = _traits(new)
    is_first_seal = traits.has_seal and not _traits(old).has_seal
    # Once a seal is in force, a connection without an entry stays shut.
    is_unsealed_pod = traits.keeps_older and not traits.has_seal
    if not (is_first_seal or is_unsealed_pod) or not kernel.may_have_connections():
        return False
    from meshnet.core.reconciler.conntrack.older import keep_open_connections

    return keep_open_connections(kernel, new, may_pause=not old.backends)


def _changes_zones(old: Plan, new: Plan) -> bool:
    if not (old.backends and new.backends):
        return False
    from meshnet.core.reconciler.conntrack.zones import changes_zones

    return changes_zones(old, new)


def _apply_and_move_connections(kernel: KernelAccess, plan: Plan, observed: Observed) -> None:
    """Apply a plan that gives the proxy's connections other conntrack zones. See ``conntrack/zones.py``."""
    from meshnet.core.reconciler.conntrack.zones import holding_plan, move_connections

    kernel.run_steps(reconcile(holding_plan(plan), observed).steps)
    if lost := move_connections(plan):
        kernel.notices.append(
            Notice(f"conntrack could not keep {lost} of the proxy's open connections, which will break")
        )
    _converge(kernel, plan)


def _compute_changes(kernel: KernelAccess, plan: Plan, observed: Observed, *, rewrite: bool = False) -> ChangeSet:
    """Return the changes needed to reach ``plan``.

    The result includes a notice if the changes switch backends or break open connections.
    """
    changes = reconcile(plan, observed, rewrite=rewrite)
    if not (changes.steps and observed.managed.backends and plan.backends):
        return changes
    from meshnet.core.reconciler.conntrack.affected import count_broken_connections

    old_backends = [name for name in observed.managed.backends if name not in plan.backends]
    notices = [f"switching backends removes meshnet's rules from {name}" for name in old_backends]
    if count := count_broken_connections(observed.managed, plan, kernel.connections):
        noun = "connection" if count == 1 else "connections"
        notices.append(
            f"{count} open {noun} will break because the new rules don't route replies "
            "back to the proxy. To let connections finish first, run `meshnet remove --drain` before applying"
        )
    return replace(changes, notices=(*changes.notices, *map(Notice, notices)))


def delete_stale_entries(kernel: KernelAccess, before: Plan, after: Plan) -> None:
    """Delete the conntrack entries that would keep their flows from following the new rules."""
    _delete_stranded_tcp_entries(kernel, before, after)
    _delete_stale_udp_entries(kernel, before, after)


def _delete_stranded_tcp_entries(kernel: KernelAccess, before: Plan, after: Plan) -> None:
    if not (before.backends and after.backends):
        return  # a new pod needn't load the rule parsers
    from meshnet.core.reconciler.conntrack.affected import stranded_tcp_entries

    if entries := stranded_tcp_entries(before, after, kernel.connections):
        kernel.delete_connections(entries)


def _delete_stale_udp_entries(kernel: KernelAccess, before: Plan, after: Plan) -> None:
    """Delete UDP conntrack entries that would keep sending packets where the old rules sent them."""
    if not (_traits(after).steers_udp or _traits(before).steers_udp):
        return  # most specs have no UDP rules, so skip the conntrack dump
    entries = [entry for entry in kernel.connections() if entry.protocol == IPPROTO_UDP]
    if not entries:
        return  # a new pod has none, and needn't load the rule parsers
    from meshnet.core.reconciler.conntrack.affected import (
        abandoned_udp_marks,
        is_stale_udp_entry,
        stale_forwarded_flows,
        udp_redirect_ports,
    )
    from meshnet.core.reconciler.conntrack.zones import move_own_proxy_flows

    move_own_proxy_flows(before, after)
    if forwarded := stale_forwarded_flows(before, after, entries):
        kernel.delete_connections(forwarded)
    old_ports = udp_redirect_ports(before)
    new_ports = udp_redirect_ports(after)
    abandoned = abandoned_udp_marks(before, after)

    def is_stale(entry: Entry) -> bool:
        return is_stale_udp_entry(entry, old_ports, new_ports) or abandoned.matches_mark(entry)

    if stale := list(filter(is_stale, entries)):
        kernel.delete_connections(stale)


def restore(kernel: KernelAccess, previous_state: Observed) -> list[str]:
    """Bring back an earlier state of the namespace, and return descriptions of the foreign rules that were lost."""
    from meshnet.core.reconciler.restorable import rollback_plan

    current = kernel.observe()
    plan, losses = rollback_plan(previous_state.managed, current.managed)
    kernel.run_steps(reconcile(plan, current).steps)
    if _changes_zones(current.managed, plan):
        from meshnet.core.reconciler.conntrack.zones import move_connections

        move_connections(plan)
    return losses


def _roll_back(kernel: KernelAccess, previous_state: Observed, cause: BaseException) -> None:
    """Restore the namespace to ``previous_state``.

    ``cause`` is the exception that interrupted the change. Its message gets a suffix such as "all changes were rolled
    back". Raises ToolError if the rollback itself fails.
    """
    try:
        losses = restore(kernel, previous_state)
    except MeshnetError as rollback_error:
        cause_lines = cause.lines() if isinstance(cause, MeshnetError) else [str(cause) or type(cause).__name__]
        error = ToolError(
            "the change was only partly applied",
            hint="run `meshnet diff` to see the current state, then run apply or remove again",
            detail="\n".join([*cause_lines, "the rollback also failed:", *rollback_error.lines()]),
        )
        error.outcome = " and could not be rolled back"  # appended to the message
        raise error from cause
    if isinstance(cause, MeshnetError):
        cause.outcome = "; all changes were rolled back"
        if losses:
            cause.outcome += f", but {' and '.join(losses)} were lost"
