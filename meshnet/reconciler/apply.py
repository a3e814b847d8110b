"""Make a namespace hold a plan: all of it, or nothing. Remove is the apply of an empty plan."""

from __future__ import annotations

from meshnet.kernel.tasks import run_task
from meshnet.model.errors import MeshnetError, ToolError
from meshnet.model.value import replace
from meshnet.reconciler.reconcile import reconcile

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.model.plan import ChangeSet, Observed, Plan
    from meshnet.reconciler.host import Host


def pending_changes(host: Host, plan: Plan) -> ChangeSet:
    """Return what ``apply`` would do, and change nothing."""
    return _planned(host, plan, host.observe(plan))


def apply(host: Host, plan: Plan, *, rewrite: bool = False) -> ChangeSet:
    """Make a namespace hold a plan, and return what has changed. If anything fails the namespace is as it was.

    ``rewrite``: write the plan's tables even if nothing differs.
    """
    before = host.observe(plan)
    work = _planned(host, plan, before, rewrite=rewrite)
    try:
        if any(step.tool == "nft" for step in work.steps):
            from meshnet.kernel import nft

            run_task(nft.begin_version)  # says what an nft that is too old lacks
        host.run_steps(work.steps)
        if work.steps:
            _forget_stale(host, before.own, plan)
    except BaseException as error:
        _roll_back(host, before, error)
        raise
    return work


def _planned(host: Host, plan: Plan, before: Observed, *, rewrite: bool = False) -> ChangeSet:
    """Return the changes, with notices about what they mean for other backends and open connections."""
    work = reconcile(plan, before, rewrite=rewrite)
    if not work.steps or not before.own.backends:
        return work
    from meshnet.reconciler.captures import lost

    others = [name for name in before.own.backends if plan.backends and name not in plan.backends]
    notices = [f"meshnet's rules in {name} are removed" for name in others]
    if plan.backends and (count := lost(before.own, plan, host.connections)):
        many = "s lose" if count > 1 else " loses"
        note = f"{count} open connection{many} the way back to the sidecar, which the new rules don't have"
        notices.append(f"{note}: meshnet remove --drain, before apply, waits for the end of such")
    return replace(work, notices=(*work.notices, *notices))


def _forget_stale(host: Host, before: Plan, after: Plan) -> None:
    """Have conntrack forget queries from before: repeated ones would go where they went then."""
    if not any(" udp " in rule for plan in (before, after) for rule in plan.rules()):
        return  # most specs are not about UDP, and then no more is loaded or looked at
    from meshnet.reconciler.captures import stale, udp_ports

    old, new = udp_ports(before), udp_ports(after)
    if old or new:
        host.forget(entry for entry in host.connections() if stale(entry, old, new))


def _roll_back(host: Host, before: Observed, cause: BaseException) -> None:
    """Lead the namespace back after an error or Ctrl-C, or raise ToolError with what stayed."""
    from meshnet.reconciler.restorable import restorable

    try:
        now = host.observe()
        plan, lost = restorable(before.own, now.own)
        host.run_steps(reconcile(plan, now).steps)
    except MeshnetError as second:
        first = cause.lines() if isinstance(cause, MeshnetError) else [str(cause) or type(cause).__name__]
        stuck = ToolError(
            "the work failed half-way",
            hint="meshnet diff shows what is there; apply or remove again finishes it",
            detail="\n".join([*first, "and taking it back failed too:", *second.lines()]),
        )
        stuck.outcome = " and could not be taken back"
        raise stuck from cause
    if isinstance(cause, MeshnetError):
        cause.outcome = "; the namespace is as it was" + (f", but for {' and '.join(lost)}" if lost else "")
