"""Change one named spec of a namespace and keep the others. The rules and the store change together or not at all.

The stored specs are compiled with the new one. The new store is written before the rules change and renamed afterwards,
so that a failure of either rolls the rules back. The stored rule ids tell which installed rules the store accounts for.
A ``Session`` alone stores nothing, so the per-pod programs load none of this.

Rules without a stored spec restrict the next change. If they are a ``Host``'s, only that spec can be applied, or
removed by name. If they are from 0.2.0 or a per-pod program, an ``Interception`` replaces them, and a ``Host`` is
refused. A store that exists but can't be replaced is an error.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from meshnet.core.compiler.overlap import check_overlaps
from meshnet.core.compiler.pipeline import compile_specs
from meshnet.core.kernel import debug
from meshnet.core.kernel.netfilter import detect, ipsets, nft, nft_outline, nft_table, packet_log
from meshnet.core.kernel.netlink import sender_routes
from meshnet.core.kernel.netns import CURRENT_NAMESPACE
from meshnet.core.kernel.process.tasks import run_task
from meshnet.core.model.errors import MeshnetError, SpecError, StoreError, UsageError, describe_error
from meshnet.core.model.facts import Facts
from meshnet.core.model.host_spec import AnySpec, HostSpec
from meshnet.core.model.plan import ChangeSet, Observed, Plan
from meshnet.core.model.refusal_log import group_for
from meshnet.core.model.rule_id import RuleId, find_rule_ids
from meshnet.core.model.spec import Spec
from meshnet.core.model.text import printable
from meshnet.core.model.value import replace
from meshnet.core.reconciler import requirements
from meshnet.core.reconciler.apply import Transaction, delete_stale_entries
from meshnet.core.reconciler.reconcile import reconcile
from meshnet.core.reconciler.session import Session
from meshnet.core.render.iptables import has_long_lists
from meshnet.host import store
from meshnet.host.combined_specs import CombinedSpecs
from meshnet.host.probe_counts import surviving_probes
from meshnet.host.store_format import Stored, StoredSpec
from meshnet.host.unfinished import has_draft, intended_store
from meshnet.host.usable_part import usable_part
from meshnet.host.user_files import STDIN_NAME, STREAMS, with_absolute_lists
from meshnet.host.written_facts import with_written_facts

if TYPE_CHECKING:
    from meshnet.host.open_connections import OpenConnections

SHARED_PASSES = (
    "capture",
    "select",
    "gateway",
    "reject",
    "return-path",
    "backend",
    "clash",
    "forward",
    "reply-link",
    "seal",
    "late",
)
SHARED_STEPS = (("guard", "mid-stream"), ("translation", "keep"))
CONNTRACK_ONLY = frozenset(("nat.out.entry", "nat.out.translation.keep"))
"""These rules only turn conntrack on. A first change that was killed may have left them."""

SAVED_IPSET = (
    "a long list is in an ipset, so a file from `iptables-save` won't load at boot. "
    "Use --backend nftables, or save with `iptables-save | grep -v MESHNET_`"
)
SAVED_ADMITTED = SAVED_IPSET.replace("a long list is", "the admitted addresses are")


class Update(Transaction):
    """What a namespace will have: the ``kept`` specs of its store, and the ``new`` ones. Needs an open session.

    ``specs`` is what to compile, and ``facts`` what to compile it with. Raises StoreError if the store is unknown.
    ``changed`` are the specs to warn about, and ``after`` is the store once they are applied.
    Use ``add_specs``, ``without`` or ``active`` to get one.
    """

    def __init__(
        self, session: Session, before: Stored, kept: Iterable[StoredSpec], new: Iterable[AnySpec] = (), gone: str = ""
    ) -> None:
        self.session = session
        self.before = before
        self.kept = tuple(kept)
        self.new = tuple(new)
        self.changed = self.new
        self.after = before
        self._gone = gone
        self._is_diff = False
        self._installed = Plan()
        self._probe_packets = before.probe_packets
        usable = (usable_part(session, entry.spec) for entry in self.kept)
        self.specs: tuple[AnySpec, ...] = tuple(sorted((*usable, *self.new), key=lambda spec: spec.name))
        self._choose_backend()
        containers = tuple(container for entry in before.specs for container in entry.facts.containers)
        session.remembered = replace(_remembered(self.kept, self.new), containers=containers)
        # A reader that comes or goes is no drift, so only ``apply`` asks the kernel for the readers.
        self._use_log_groups(_log_groups(before.rule_ids))
        self.facts = session.facts_of(self.specs)
        session.warn(*(problem for container in self.facts.containers for problem in container.problems))
        self._avoid_closed_chains()
        if self.new:
            self._avoid_ipsets()

    @cached_property
    def combined(self) -> CombinedSpecs:
        return CombinedSpecs(self.session, self.specs, self.changed)

    @property
    def affected_names(self) -> frozenset[str]:
        """The names of the specs that this update adds, replaces or removes."""
        names = {*(entry.name for entry in self.before.specs), *(spec.name for spec in self.new)}
        return frozenset(names - {entry.name for entry in self.kept})

    def apply(self) -> ChangeSet:
        self._use_log_groups(self._read_log_groups())
        changes = self.session.apply(self.specs, transaction=self).changes
        self.revise_admitted()
        store.forget_dead_namespaces(self.session.namespace)
        if use_own_proxy(entry.spec for entry in self.before.specs) and not use_own_proxy(self.specs):
            sender_routes.clear()
        if (changes.steps or self.changed) and requirements.has_hosts(self.specs):
            self._judge_unanswered_flows_again()
        return changes

    def misses_log_reader(self) -> bool:
        """Return whether a process waits for refusals that the stored specs' rules don't report to it yet."""
        groups = self._read_log_groups()
        stored = self.facts.log_groups
        rejects = any(rule_id.has_pass("reject", "otherwise") for rule_id in self.before.rule_ids)
        if set(groups) <= set(stored) or not rejects:
            return False
        program = compile_specs(self.specs, replace(self.facts, log_groups=groups))
        return _log_groups(rule.id for rule in program.rules()) != stored

    def _read_log_groups(self) -> tuple[int, ...]:
        if (groups := packet_log.read_groups()) is None:
            return self.facts.log_groups
        return tuple(sorted({group for spec in self.specs if (group := group_for(spec.name, groups))}))

    def _use_log_groups(self, groups: tuple[int, ...]) -> None:
        self.session.facts = replace(self.session.facts, log_groups=groups)

    def revise_admitted(self) -> None:
        """Make the sets of admitted addresses follow ``specs``, whose rules must be loaded."""
        if any(isinstance(spec, HostSpec) and spec.names.has_real_addresses for spec in self.specs):
            from meshnet.host.admitted import revise_admitted

            revise_admitted(self.session, self.specs, self.facts)

    def open_connections(self) -> OpenConnections:
        """Read the connections, to compare them with ``specs``. Call ``apply`` or ``preview`` first."""
        from meshnet.host.open_connections import OpenConnections

        return OpenConnections(self.session, self.combined.intent if self.specs else None, lambda: self._installed)

    def _judge_unanswered_flows_again(self) -> None:
        try:
            if stuck := self.open_connections().unanswered_captures():
                self.session.kernel.delete_connections(stuck)
        except (MeshnetError, OSError) as error:
            problem = f"older flows without a reply may miss their proxy: {describe_error(error)}"
            self.session.warn(problem)

    def preview(self) -> ChangeSet:
        self._use_log_groups(self._read_log_groups())
        return self.session.preview(self.specs, self)

    def changes(self) -> ChangeSet:
        """Like ``preview``, but a refusal is only a warning, and unreadable rules raise UnknownStateError."""
        self._is_diff = True
        try:
            return self.session.changes(self.specs, self)
        finally:
            self._is_diff = False

    def lacks_only_clash_rules(self) -> bool:
        """Return whether these very specs are applied, without the rules against the port clash, which didn't load."""
        is_stored = all(any(spec == entry.spec for entry in self.before.specs) for spec in self.new)
        if not is_stored or any(rule_id.is_clash for rule_id in self.before.rule_ids):
            return False
        if not any(rule_id.is_clash for rule_id in rule_ids(self.session.compile(self.specs))):
            return False
        self.session.facts = replace(self.session.facts, has_clash_modules=False)
        return self.changes().empty

    def check(self, installed: Plan, plan: Plan) -> None:
        self._installed = installed
        self._probe_packets = surviving_probes(self._probe_packets, installed, plan)
        problem = self._unaccounted(installed, plan)
        if problem and self._is_diff:
            self.session.warn(f"apply would refuse: {problem.message}")
        elif problem:
            raise problem

    def run(self, plan: Plan, change_rules: Callable[[], None]) -> None:
        entries = (
            *(_refreshed(entry, self.facts) for entry in self.kept),
            *(as_entry(spec, self.facts) for spec in self.new),
        )
        specs = tuple(sorted(entries, key=lambda entry: entry.name))
        stored = Stored(specs, self.session.backend, rule_ids(plan), self._probe_packets) if specs else Stored()
        namespace = self.session.namespace
        was_interrupted = has_draft(namespace)
        with store.Replacement(namespace, store.encode(namespace, stored)) as replacement:
            change_rules()
            if was_interrupted:
                self._delete_entries_of_stored_rules(plan)
            replacement.commit()
        self.after = stored
        if replacement.problem and requirements.has_hosts(self.specs):
            self.session.warn(
                f"the spec is not stored, so no other spec can be applied beside it: {replacement.problem}"
            )

    def _delete_entries_of_stored_rules(self, plan: Plan) -> None:
        """Clean up after the rules that a killed change has replaced. Only the store still describes them."""
        try:
            with Session(CURRENT_NAMESPACE, self.session.backend, lock=False) as session:
                replaced = session.compile(active(session).specs)
            delete_stale_entries(self.session.kernel, replaced, plan)
        except (MeshnetError, OSError) as error:
            problem = f"flows from before the interrupted change may miss their proxy: {describe_error(error)}"
            self.session.warn(problem)

    def _unaccounted(self, installed: Plan, plan: Plan) -> StoreError | None:
        """Return an error if the change would delete rules that neither the store nor the request accounts for."""
        if rule_ids(installed) <= CONNTRACK_ONLY:
            return None
        strangers = rule_ids(installed) - self.before.rule_ids
        names = host_names(strangers)
        requested = {self._gone, *(spec.name for spec in self.new if isinstance(spec, HostSpec))}
        if lost := sorted(names - requested):
            return StoreError(
                f"this would delete the rules of {_list_names(lost)}, which are in {self.session.namespace_ref} "
                "but not in the store",
                hint=f"apply that spec again first\nor {store.REMEDY}",
            )
        others = {rule_id for rule_id in strangers if not rule_id.is_host_rule}
        # A Host that is being replaced or removed explains these, and so does a killed change of the stored ones.
        if names or host_names(rule_ids(installed)):
            others = {rule_id for rule_id in others if not _is_shared_by_hosts(rule_id)}
        if others and not requirements.interceptions(self.new) and _deletes_something(installed, plan):
            return StoreError(
                f"this would delete meshnet rules of {self.session.namespace_ref} that belong to no stored spec, such "
                f"as {printable(min(others))}. They may be from an older meshnet, meshnet-init or the CNI plugin",
                hint="to keep them, first apply their spec with `meshnet apply`\nor delete them with `meshnet remove`",
            )
        return None

    def _choose_backend(self) -> None:
        """An Interception alone follows the rules of the namespace, like meshnet-init and the CNI plugin."""
        session = self.session
        has_hosts = requirements.has_hosts(self.specs)
        if self.before.backend and self.before.specs and (has_hosts or self.kept):
            session.prefer_backend(self.before.backend, "the stored specs use it")
        elif has_hosts and session.backend != "nftables" and not session.has_iptables_rules and _can_use_nftables():
            session.prefer_backend("nftables", "kind: Host prefers it")

    def _avoid_closed_chains(self) -> None:
        """Use nftables if iptables-nft can't write to a chain, such as mangle OUTPUT of Tailscale's nftables mode."""
        if self.session.backend != "iptables-nft" or not self.specs:
            return
        closed = nft_outline.chains_closed_to_iptables()
        if not closed:
            return
        entries = compile_specs(self.specs, self.facts).entries
        chains = [f"{entry.table} {entry.hook}" for entry in entries if (entry.table, entry.hook) in closed]
        if chains and _can_use_nftables():
            reason = f"another program has created the chain {chains[0]} with a type that iptables can't use"
            self.session.replace_backend("nftables", reason)

    def _avoid_ipsets(self) -> None:
        """A firewall that is saved with a rule for meshnet's ipset doesn't load at boot, when that set is missing."""
        session = self.session
        if session.backend == "nftables":
            return
        program = compile_specs(self.specs, self.facts)
        if not (has_long_lists(program) or program.admitted_sets()):
            return
        is_istio = any(spec.profile == "istio" for spec in requirements.interceptions(self.specs))
        backend = session.backend
        if not (is_istio or session.has_iptables_rules) and _can_use_nftables():
            session.prefer_backend("nftables", "iptables would need an ipset for a long list")
        if session.backend == backend and ipsets.is_installed():
            session.warn(SAVED_IPSET if has_long_lists(program) else SAVED_ADMITTED)


def active(session: Session) -> Update:
    """Return the stored specs as they are. ``changes()`` is then the drift, and ``apply()`` repairs it."""
    before = store.read_store(session.namespace)
    session.facts = with_written_facts(session.facts, before)
    return Update(session, before, before.specs)


def add_specs(session: Session, *specs: AnySpec, gone: Collection[str] = ()) -> Update:
    """Add specs. A Host replaces the Host of the same name, and an Interception any other Interception.

    The specs named in ``gone`` are removed. Raises SpecError if two specs would send one packet to a proxy.
    """
    before = intended_store(session)
    names = [spec.name for spec in specs]
    interceptions = requirements.interceptions(specs)
    if len(set(names)) < len(names) or len(interceptions) > 1:
        raise SpecError("the specs cannot be active together: use different names, and at most one Interception")
    kept = []
    for entry in (entry for entry in before.specs if entry.name not in gone):
        successor = next((spec for spec in specs if spec.name == entry.name), None)
        if interceptions and not entry.is_host:
            if entry.name != interceptions[0].name:
                notice = f"this replaces the Interception {entry.name}. Only specs of kind: Host can be active together"
                session.warn(notice)
        elif successor is None:
            kept.append(entry)
        elif isinstance(successor, HostSpec) != entry.is_host:
            raise UsageError(
                f"the name {entry.name} is taken by an applied {'Host' if entry.is_host else 'Interception'} spec",
                hint=f"give this spec another `name`\nor first run `meshnet remove --name {entry.name}`",
            )
    update = Update(session, before, kept, specs)
    if specs and len(update.specs) > 1:
        sources = {spec.name: spec.source for spec in update.specs}
        check_overlaps(update.combined.lists, sources, update.combined.own)
    return update


def without(session: Session, name: str) -> Update:
    """Remove one spec. Raises UsageError if the namespace has none of that name."""
    before = intended_store(session)
    names = [entry.name for entry in before.specs]
    # A killed removal has taken the name out of the draft only.
    if name not in names and all(entry.name != name for entry in store.read_store(session.namespace).specs):
        installed = rule_ids(session.installed_plan())
        if name not in host_names(installed):
            hint = f"use one of {', '.join(names)}" if names else "no spec is stored. Without a name, all rules go"
            raise UsageError(f"{session.namespace_ref} has no spec named {printable(name)}", hint=hint)
    return Update(session, before, (entry for entry in before.specs if entry.name != name), gone=name)


class Replace(Transaction):
    """A transaction that gives the store this content, whatever it has now, even if that is unreadable.

    None empties it.
    """

    def __init__(self, session: Session, data: bytes | None) -> None:
        self._namespace = session.namespace
        self._data = data

    def run(self, plan: Plan, change_rules: Callable[[], None]) -> None:
        del plan
        with store.Replacement(self._namespace, self._data) as replacement:
            change_rules()
            replacement.commit()


def remove_all(session: Session, remainder: Plan = Plan()) -> ChangeSet:  # noqa: B008 (immutable)
    """Forget every spec, and remove all rules but the ``remainder``, which the next apply may delete."""
    stored = Stored((), session.backend, rule_ids(remainder)) if remainder.backends else Stored()
    changes = session.apply_plan(remainder, Replace(session, store.encode(session.namespace, stored))).changes
    store.forget_dead_namespaces(session.namespace)
    if not remainder.backends:
        sender_routes.clear()
    return changes


def use_own_proxy(specs: Iterable[AnySpec]) -> bool:
    return any(isinstance(spec, HostSpec) and spec.uses_own_proxy for spec in specs)


def rule_ids(plan: Plan) -> frozenset[RuleId]:
    return frozenset(rule_id.base for rule in plan.rules() for rule_id in find_rule_ids(rule)[:1])


def _log_groups(ids: Iterable[RuleId]) -> tuple[int, ...]:
    return tuple(sorted({rule_id.log_group for rule_id in ids if rule_id.log_group}))


def host_names(ids: Iterable[RuleId]) -> set[str]:
    """Return the names of the Host specs that have one of these rules."""
    return {rule_id.spec_name for rule_id in ids if rule_id.is_host_rule}


def _is_shared_by_hosts(rule_id: RuleId) -> bool:
    """Return whether Host specs share this rule. An Interception has some of these rules too."""
    is_in_shared_pass = rule_id.has_pass(*SHARED_PASSES) or rule_id.is_step(*SHARED_STEPS)
    return is_in_shared_pass or rule_id.is_entry or rule_id.direction == "forward"


def _deletes_something(installed: Plan, plan: Plan) -> bool:
    return any(line.startswith("-") for line in reconcile(plan, Observed(installed)).differences)


def _list_names(names: list[str]) -> str:
    return f"the Host spec{'s' if len(names) > 1 else ''} {printable(', '.join(names), 200)}"


def _can_use_nftables() -> bool:
    try:
        return detect.has_nft() and not nft_table.is_missing() and bool(run_task(nft.begin_version_check))
    except MeshnetError as error:  # too old
        debug.log_discarded(error)
        return False


def as_entry(spec: AnySpec, facts: Facts) -> StoredSpec:
    """Return a spec as the store keeps it."""
    file = spec.source.file
    is_file = os.path.isfile(file) and not file.startswith(STREAMS)  # noqa: PTH113 (never raises)
    if file == STDIN_NAME or file.startswith(STREAMS):  # only this process knows what the paths are relative to
        spec = with_absolute_lists(spec)
    return _refreshed(StoredSpec(spec, str(Path(file).absolute()) if is_file else "", Facts()), facts)


def _refreshed(entry: StoredSpec, facts: Facts) -> StoredSpec:
    """Return the entry with the part of ``facts`` that its spec names."""
    spec = entry.spec
    users, groups = _account_names((spec,))
    own = Facts(
        uids=tuple(pair for pair in facts.uids if pair[0] in users),
        gids=tuple(pair for pair in facts.gids if pair[0] in groups),
        containers=tuple(container for container in facts.containers if container.name in spec.container_names),
    )
    if isinstance(spec, Spec):
        resolvers = facts.resolvers if spec.dns.capture == "resolvers" and not spec.dns.resolvers else ()
        own = replace(own, resolvers=resolvers, node=facts.node if spec.inbound.excludes_node else ())
    return StoredSpec(spec, entry.path, own)


def _account_names(specs: tuple[AnySpec, ...]) -> tuple[set[str], set[str]]:
    return {name for spec in specs for name in spec.user_names}, {name for spec in specs for name in spec.group_names}


def _remembered(kept: tuple[StoredSpec, ...], new: tuple[AnySpec, ...]) -> Facts:
    """Return what the kept specs' names stood for. A name that a new spec uses is looked up again for all."""
    users, groups = _account_names(new)
    return Facts(
        uids=tuple(pair for entry in kept for pair in entry.facts.uids if pair[0] not in users),
        gids=tuple(pair for entry in kept for pair in entry.facts.gids if pair[0] not in groups),
        resolvers=tuple(cidr for entry in kept for cidr in entry.facts.resolvers),
        node=tuple(cidr for entry in kept for cidr in entry.facts.node),
    )


beside = add_specs  # deprecated
