"""Compile a spec, and bring a namespace in line with it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial

from meshnet.api.compile_result import CompileResult, compile_for_backend
from meshnet.api.inputs import BACKENDS, as_callback, as_namespace_ref, require_own_network, with_container
from meshnet.api.known_specs import SpecFinder
from meshnet.checks.lockout import lost_ssh_ports
from meshnet.checks.warnings import apply_with_warnings, preview_with_warnings
from meshnet.core.compiler.summary import summarise_all
from meshnet.core.kernel import debug
from meshnet.core.kernel.host_signs import may_be_host
from meshnet.core.kernel.netns import CURRENT_NAMESPACE, open_namespace, require_capabilities
from meshnet.core.kernel.process.locks import NamespaceLock
from meshnet.core.model import arguments
from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import MeshnetError, NamespaceError, UsageError
from meshnet.core.model.host_spec import AnySpec, HostSpec
from meshnet.core.model.plan import Plan
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import replace
from meshnet.core.reconciler.session import BackendOption as Backend
from meshnet.core.reconciler.session import Session
from meshnet.host import applied_specs
from meshnet.host import confirm as unconfirmed
from meshnet.host.backlog import forget_abandoned
from meshnet.host.change_results import Changes, describe_changes
from meshnet.host.connection_notices import end_proxied, with_connections
from meshnet.host.drain import drain as drain_namespace
from meshnet.host.drain import require_only_spec
from meshnet.host.facts import local_facts, namespace_facts
from meshnet.host.open_connections import OpenConnections
from meshnet.host.user_files import File, SpecInput, as_spec
from meshnet.service.supervisor.followers import await_followers

MAX_CONFIRM_SECONDS = 86400


def compile(  # noqa: A001 (meshnet.compile)
    spec: SpecInput,
    *,
    netns: File | None = None,
    pid: int | None = None,
    container: str | None = None,
    backend: Backend = "auto",
    families: tuple[Family, ...] = (4, 6),
    verbose: bool = False,
) -> CompileResult:
    """Return the rules and routes that a spec would add to an empty namespace.

    Without ``netns`` or ``pid``, no namespace is inspected, and the pod is assumed to have both IPv4 and IPv6. With
    ``verbose``, a comment above each group of rules says why it is there.

        plan = meshnet.compile(spec)
        print(plan)
        for rule in plan.rules:
            print(rule.chain, rule.rule, rule.origin)
    """
    pid = with_container(netns, pid, container)
    arguments.check_choice("backend", backend, BACKENDS)
    arguments.check_flags(verbose=verbose)
    families = arguments.as_tuple("families", families)
    if not families or any(family not in (4, 6) for family in families):
        raise arguments.invalid("families", families, "use (4,), (6,) or (4, 6)")
    spec = as_spec(spec)
    facts = local_facts(spec) if netns is None and pid is None else namespace_facts(spec, as_namespace_ref(netns, pid))
    return compile_for_backend(spec, facts, backend, families, verbose=verbose)


def apply(
    spec: SpecInput,
    *,
    netns: File | None = None,
    pid: int | None = None,
    container: str | None = None,
    backend: Backend = "auto",
    dry_run: bool = False,
    confirm_within: float | None = None,
    reset_connections: bool = False,
) -> Changes:
    """Apply a spec to a namespace and return the changes made.

    A Host replaces the Host of the same name, and an Interception the previous Interception. Other specs stay.

    If a step fails, all changes are rolled back and a MeshnetError is raised. The result's ``summary`` says what is now
    captured, and its ``warnings`` why the spec will not work on this host, for example because it cuts off SSH.

    With ``confirm_within``, a separate process restores the previous state after that many seconds, unless ``confirm``
    is called first. Until then, another ``apply`` raises BusyError.

    Open connections stay as they are. ``reset_connections`` ends those that the specs would treat differently.

        changes = meshnet.apply(spec, netns="pod")
        print(len(changes), "changes on", changes.backend)
    """
    pid = with_container(netns, pid, container)
    require_own_network(pid)
    arguments.check_choice("backend", backend, BACKENDS)
    arguments.check_flags(dry_run=dry_run, reset_connections=reset_connections)
    arguments.check_optional_seconds("confirm_within", confirm_within)
    if confirm_within is not None and not 1 <= confirm_within <= MAX_CONFIRM_SECONDS:
        raise arguments.invalid("confirm_within", confirm_within, f"use 1 to {MAX_CONFIRM_SECONDS} seconds")
    spec = as_spec(spec)
    with Session(as_namespace_ref(netns, pid), backend) as session:
        update = applied_specs.add_specs(session, spec)
        if refusal := _emptied_list(update, spec):
            raise refusal
        summary = summarise_all(update.specs, update.facts, may_be_host=may_be_host(session.namespace))
        if dry_run:
            changes = describe_changes(session, preview_with_warnings(update), summary=summary)
            return with_connections(changes, update.open_connections, reset=False)
        unconfirmed.require_none(session.namespace)
        if confirm_within is None:
            changes = _apply(update, (), summary, reset=reset_connections)
        else:
            # This reports errors before a watchdog starts, and decides whether Istio's rules are adopted.
            session.compile(update.specs)
            with unconfirmed.rollback_unless_confirmed(session, confirm_within, update.affected_names) as limits:
                changes = _apply(update, tuple(limits), summary, reset=reset_connections)
    return _after_proxies(update, changes, reset=reset_connections)


def ssh_ports_at_risk(spec: Spec, backend: Backend) -> list[int]:
    """Return the ports on which SSH would stop working if this spec were applied to the current namespace."""
    with Session(CURRENT_NAMESPACE, backend) as session:
        update = applied_specs.add_specs(session, spec)
        ports = lost_ssh_ports(update.combined)
        return ports if ports and not update.preview().empty else []


def _after_proxies(update: applied_specs.Update, changes: Changes, *, reset: bool = False) -> Changes:
    """Return the result once the running proxies follow the change. The session must have ended."""
    if applied_specs.use_own_proxy(update.specs):
        with suppress(NamespaceError), open_namespace(update.session.namespace_ref) as namespace:
            changes = replace(changes, warnings=(*changes.warnings, *await_followers(namespace)))
            if reset:
                from meshnet.host.relayed_connections import with_relayed_reset

                return with_relayed_reset(changes, namespace)
    return changes


def _emptied_list(update: applied_specs.Update, spec: AnySpec) -> UsageError | None:
    """Return an error if a list that is in force would lose all of its entries by accident."""
    if not isinstance(spec, HostSpec):
        return None
    from meshnet.service.watch import emptied_lists, list_files

    emptied = emptied_lists.previous_lists(spec, update.before.specs)
    return next((list_files.emptied_error(location) for location, _ in emptied), None)


def _apply(update: applied_specs.Update, limits: tuple[str, ...], summary: tuple[str, ...], *, reset: bool) -> Changes:
    if applied_specs.use_own_proxy(update.specs):
        from meshnet.service.supervisor.early_listeners import listen_early

        listen_early(update)
    change_set = apply_with_warnings(update)
    update.session.warn(*_missing_supervisors(update), *limits)
    changes = describe_changes(update.session, change_set, summary=summary)
    return with_connections(changes, update.open_connections, reset=reset)


def _missing_supervisors(update: applied_specs.Update) -> Iterator[str]:
    for spec in update.new:
        if isinstance(spec, HostSpec) and spec.needs_supervisor:
            from meshnet.host.locks import has_supervisor

            with suppress(OSError):
                if not has_supervisor(update.session.namespace, spec.name):
                    yield (
                        f"the proxy of {spec.name} still has to be started, and its traffic stops until then. "
                        "Run `meshnet up SPEC`, or put the spec in /etc/meshnet and see `meshnet systemd`"
                    )


def confirm(
    *, netns: File | None = None, pid: int | None = None, container: str | None = None, reject: bool = False
) -> bool:
    """Keep the change of ``apply(confirm_within=...)``, or with ``reject`` roll it back now.

    Returns False if no change is waiting, for example because its time has run out.

        meshnet.apply(spec, confirm_within=60)
        if can_log_in():
            meshnet.confirm()
    """
    pid = with_container(netns, pid, container)
    arguments.check_flags(reject=reject)
    require_capabilities(("CAP_NET_ADMIN",), "confirming a change")
    with open_namespace(as_namespace_ref(netns, pid)) as namespace:
        record = unconfirmed.open_record(namespace)
        if record is None:
            return False
        with record:
            with NamespaceLock(namespace):
                unconfirmed.decide(namespace, record, "rejected" if reject else "confirmed")
            return unconfirmed.await_result(record) != reject


def diff(
    spec: SpecInput | None = None,
    *,
    pod: File | None = None,
    netns: File | None = None,
    pid: int | None = None,
    container: str | None = None,
    backend: Backend = "auto",
) -> Changes:
    """Return the changes that ``apply`` would make, without making them.

    The result is falsy if the namespace already matches the spec, and the other specs that are applied.
    A pod matches if it treats every packet as the spec says, even if ``apply`` would write its rules differently.
    It doesn't if another program's rule changes what is intercepted. The result's ``mismatch`` then names that rule.
    Without ``spec``, it comes from the ``pod``'s manifest, the applied specs, the pod's record, or else its rules.

        for difference in meshnet.diff(spec, netns="pod"):
            print("missing" if difference.missing else "unexpected", difference.entry)
    """
    from meshnet.api.differences import describe_differences

    pid = with_container(netns, pid, container)
    arguments.check_choice("backend", backend, BACKENDS)
    finder = SpecFinder(spec, pod)
    with Session(as_namespace_ref(netns, pid), backend) as session:
        known = finder.find(session)
        session.note(*known.notices)
        spec = known.specs[0]  # the update covers the other applied specs too
        update = applied_specs.add_specs(session, spec)
        if refusal := _emptied_list(update, spec):
            session.warn(f"apply would refuse: {refusal.message}")
        return describe_differences(update, known.origin)


def remove(
    *,
    netns: File | None = None,
    pid: int | None = None,
    container: str | None = None,
    backend: Backend = "auto",
    dry_run: bool = False,
    drain: float | None = None,
    progress: Callable[[int], None] = lambda _: None,
    name: str | None = None,
    reset_connections: bool = False,
) -> Changes:
    """Remove everything meshnet added to a namespace, whichever spec it came from, or only the spec ``name``.

    If ``drain`` is set, first stop intercepting new connections and wait up to that many seconds for the open ones to
    close. ``progress`` is called whenever the number of open connections changes. Draining works only for all specs.

    ``reset_connections`` ends the connections that a proxy still has, after the drain if there is one.

        meshnet.remove(netns="pod")
    """
    pid = with_container(netns, pid, container)
    require_own_network(pid)
    arguments.check_choice("backend", backend, BACKENDS)
    arguments.check_flags(dry_run=dry_run, reset_connections=reset_connections)
    arguments.check_optional_seconds("drain", drain)
    progress = as_callback("progress", progress)
    if name is not None:
        arguments.check_text("name", name)
    ref = as_namespace_ref(netns, pid)
    if drain is not None and not dry_run:
        drained = drain_namespace(ref, backend, drain, progress, name)
        if drained.superseded or not (drained.left_open and reset_connections):
            return drained
        name = None  # the drain has forgotten the only spec
    with Session(ref, backend) as session:
        if name is None:
            return _remove_all(session, dry_run=dry_run, reset=reset_connections)
        update = applied_specs.without(session, name)
        if drain is not None:
            require_only_spec(update, name)
        changes = _remove_one(update, dry_run=dry_run, reset=reset_connections)
    return changes if dry_run else _after_proxies(update, changes, reset=reset_connections)


def _remove_all(session: Session, *, dry_run: bool, reset: bool) -> Changes:
    installed = Plan()
    with debug.suppress(MeshnetError):  # the rules go even if the connections can't be listed
        installed = session.installed_plan() if session.kernel.connections() else installed
    read = partial(OpenConnections, session, None, lambda: installed)
    if dry_run:
        return with_connections(describe_changes(session, session.removal_changes()), read, reset=False)
    ended = end_proxied(read) if reset else 0
    change_set = applied_specs.remove_all(session)
    forget_abandoned(session.namespace)
    unconfirmed.cancel_rollback(session)
    return with_connections(describe_changes(session, change_set), read, reset=reset, ended=ended)


def _remove_one(update: applied_specs.Update, *, dry_run: bool, reset: bool) -> Changes:
    session = update.session
    summary = summarise_all(update.specs, update.facts, may_be_host=may_be_host(session.namespace))
    if dry_run:
        changes = describe_changes(session, update.preview(), summary=summary)
        return with_connections(changes, update.open_connections, reset=False)
    ended = 0
    if update.specs:  # a rollback would bring the spec back, and cancelling it would confirm another one
        unconfirmed.require_none(session.namespace)
    elif reset:
        update.preview()
        ended = end_proxied(update.open_connections)
    change_set = update.apply()
    unconfirmed.cancel_rollback(session)
    changes = describe_changes(session, change_set, summary=summary)
    return with_connections(changes, update.open_connections, reset=reset, ended=ended)
