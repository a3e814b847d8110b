"""Enter a network namespace, choose a backend, and apply, diff or remove meshnet's rules there."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from meshnet.core.kernel import debug, netns
from meshnet.core.kernel.facts import gather_facts, needs_next_hops, read_mark_sysctls, runs_systemd
from meshnet.core.kernel.netfilter import detect, ipsets
from meshnet.core.kernel.netfilter.detect import Backend
from meshnet.core.kernel.netfilter.xtables import has_hidden_table
from meshnet.core.kernel.netlink.client import ROUTE, Netlink
from meshnet.core.kernel.netns import Namespace, NamespaceRef
from meshnet.core.kernel.process.locks import NamespaceLock
from meshnet.core.kernel.process.run import install_hint
from meshnet.core.kernel.release import EARLY_DEMUX_FIX, is_gvisor, linux_version
from meshnet.core.model import names
from meshnet.core.model.cidr import Cidr, Family
from meshnet.core.model.errors import (
    BusyError,
    InvalidValue,
    MeshnetError,
    MissingToolError,
    StoreError,
    ToolError,
    UnsupportedError,
)
from meshnet.core.model.facts import Facts
from meshnet.core.model.notice import Notice
from meshnet.core.model.plan import BackendOption as BackendOption
from meshnet.core.model.plan import ChangeSet, Plan, Receipt, ReusablePlan
from meshnet.core.model.routing import is_early_demux_marker, protect_from_networkd
from meshnet.core.model.text import MAX_DISPLAY_LENGTH, printable
from meshnet.core.model.value import replace
from meshnet.core.reconciler import requirements
from meshnet.core.reconciler.apply import RULES_ONLY, Transaction, apply, differences_from, pending_changes
from meshnet.core.reconciler.kernel_access import KernelAccess, create_kernel_access
from meshnet.core.reconciler.kernel_access import xtables_adapter as xtables_adapter

if TYPE_CHECKING:
    from meshnet.core.compiler.pipeline import Compiler
    from meshnet.core.model.host_spec import AnySpec
    from meshnet.core.model.spec import Spec
    from meshnet.core.reconciler.counters import Counters

    Specs = AnySpec | Sequence[AnySpec]


BACKEND_OPTIONS = ("auto", "iptables-nft", "iptables-legacy", "libiptc", "nftables")

LOCK_TIMEOUT_SECONDS = 10.0
"""How long to wait for another meshnet process to finish in the same namespace."""

CLASH_WARNING = (
    "skipped the rules against the port clash, so some connections from clients behind a NAT will hang. "
    "They need conntrack zones, the raw table, and the CT, addrtype and NAT modules (nftables: nft_fib_inet), "
    "and failed to load"
)
NO_IPV6_ROUTES = "IPv6 is disabled, so it gets rules but no routes. Apply again after enabling it"


class Session:
    """A context manager that locks a network namespace and moves the calling thread into it.

    ``facts`` holds the properties of the namespace that affect the rules, such as its IP families and DNS resolvers.
    ``notices`` collects the notes and warnings about everything that is done in the session.
    ``remembered`` holds what names stood for when other specs were applied, and overrules new lookups.
    ``recorded`` holds the facts that a pod's rules were written for, if a reader sets them. They overrule ``facts``.
    ``on_reusable_plan``, if set, learns of each ``apply`` that another pod with the same spec can ``repeat``.
    ``pending_sysctls`` are mark sysctls that count as enabled, because the runtime is about to enable them.

    The methods take one spec, or all specs of the namespace: they replace every rule of meshnet, and store nothing.
    ``host/applied_specs.py`` changes one spec beside the others.

    Options:
    ``lock``: keep other meshnet processes out for the duration of the session.
    ``adopting``: treat rules left by istio-iptables as meshnet's own.
    ``insert_first``: always insert rules at the top of built-in chains. By default, the istio profile appends them.
    ``traced``: add a logging rule before each rule.
    ``on_facts``: a callback that receives the facts as soon as they have been gathered.
    ``node_netlink``: a socket for reading the node's routes. By default it is opened in the caller's namespace.

    Raises PermissionMissing, NamespaceError or BusyError if the namespace can't be entered or locked,
    UnsupportedError if no backend is usable, and InvalidValue for an unknown backend name.
    """

    facts: Facts

    def __init__(
        self,
        namespace_ref: NamespaceRef,
        backend: BackendOption = "auto",
        *,
        lock: bool = True,
        adopting: bool = False,
        insert_first: bool = False,
        traced: bool = False,
        on_facts: Callable[[Facts], object] | None = None,
        node_netlink: Netlink | None = None,
    ) -> None:
        if backend not in BACKEND_OPTIONS:
            raise InvalidValue(f"unknown backend {backend!r}", f"use one of {', '.join(BACKEND_OPTIONS)}")
        # CAP_SYS_ADMIN is only needed to enter another namespace. An init container doesn't have it.
        capabilities = ("CAP_NET_ADMIN",) if namespace_ref.kind == "current" else ("CAP_NET_ADMIN", "CAP_SYS_ADMIN")
        netns.require_capabilities(capabilities, "changing the rules of a network namespace")
        self.namespace_ref = namespace_ref
        self.notices: list[Notice] = []
        self.remembered = Facts()
        self.recorded: Facts | None = None
        self.on_reusable_plan: Callable[[ReusablePlan], None] | None = None
        self.pending_sysctls: tuple[str, ...] = ()
        self._last_plan: tuple[object, Plan] | None = None
        self._requested_backend: BackendOption = backend
        self._adopting = adopting
        self._insert_first = insert_first
        self._traced = traced
        self._on_facts = on_facts
        self._node_netlink = node_netlink
        self._namespace = netns.open_namespace(namespace_ref)
        self._lock = NamespaceLock(self._namespace, LOCK_TIMEOUT_SECONDS) if lock else None
        self._namespace_context = self._namespace.entered()

    def __enter__(self) -> Session:
        try:
            if self._lock is not None:
                self._lock.__enter__()
            if self._node_netlink is None and not self._namespace.is_current:
                self._node_netlink = Netlink(ROUTE, "the node's routes")
            self._namespace_context.__enter__()
            self._choose_backend()
        except BaseException:
            self.__exit__(None, None, None)
            raise
        return self

    def __exit__(self, *exc_info: Any) -> None:
        self._namespace_context.__exit__(*exc_info)
        if self._node_netlink is not None:
            self._node_netlink.__exit__()
        if self._lock is not None:
            self._lock.__exit__(*exc_info)
        self._namespace.close()

    def note(self, *texts: str) -> None:
        """Add notes to ``notices``, unless they are there already."""
        self._collect([Notice(text) for text in texts])

    def warn(self, *texts: str) -> None:
        """Add warnings to ``notices``, unless they are there already."""
        self._collect([Notice(text, is_warning=True) for text in texts])

    def warn_about_sysctls(self, spec: Spec) -> None:
        """Name the sysctls that break a pod's traffic in spite of its rules."""
        self._add_mark_sysctls()
        if self.facts.avoids_marks:
            from meshnet.core.spec.warnings import mark_sysctl_warnings

            self.warn(*mark_sysctl_warnings(spec, dict.fromkeys((*read_mark_sysctls(), *self.pending_sysctls))))

    def changes(self, specs: Specs, transaction: Transaction = RULES_ONLY) -> ChangeSet:
        """Return how the namespace differs from the specs. Raises UnknownStateError if its rules can't be read."""
        return self.changes_to(self.compile(specs), transaction)

    def changes_to(self, plan: Plan, transaction: Transaction = RULES_ONLY) -> ChangeSet:
        """Do the same for a plan. A pod's record is left out, because no packet sees it."""
        from meshnet.core.reconciler.unreadable import iptables_problems, require_readable

        changes = differences_from(self.kernel, plan, transaction)
        # Rules that seem to be missing may be in a backend that auto-detection couldn't read.
        any_backend = self._requested_backend == "auto" and bool(changes.differences)
        problems = iptables_problems(self._family_states, plan, any_backend=any_backend, only_own=True)
        require_readable([*self.kernel.unlisted_tables, *problems])
        return self._collect_notices(changes)

    def preview(self, specs: Specs, transaction: Transaction = RULES_ONLY) -> ChangeSet:
        """Return the changes that ``apply`` would make, which include replacing a table that nft can't list."""
        return self._collect_notices(pending_changes(self.kernel, self.compile(specs), transaction))

    def apply(self, specs: Specs, *, rewrite: bool = False, transaction: Transaction = RULES_ONLY) -> Receipt:
        """Apply specs with the chosen backend, and remove meshnet's rules from all other backends.

        With ``rewrite``, write the tables even if they are already up to date.

        On failure, the changes are rolled back and MeshnetError is raised. If no spec asks for IPv6 by name and the
        namespace has no global IPv6 address, meshnet first retries with IPv4 only.
        """

        def load(plan: Plan) -> ChangeSet:
            return apply(self.kernel, plan, rewrite=rewrite, transaction=transaction)

        specs = requirements.as_tuple(specs)
        facts = self._facts_for(specs)
        plan = self._build_plan(specs, facts)  # a spec that doesn't compile gets no second try
        try:
            changes = self._apply_what_loads(specs, facts, load)
        except (BusyError, StoreError):
            raise
        except MeshnetError as error:
            if requirements.ipv6_need(specs, facts) != "optional":
                raise
            changes = self._apply_what_loads(specs, requirements.ipv4_only(facts), load)
            tool_output = printable(error.detail.strip().partition("\n")[0], MAX_DISPLAY_LENGTH)
            reason = "; ".join(filter(None, (*error.problems, tool_output)))
            self._skipped_ipv6(specs, f"no interface has a global IPv6 address, and the rules failed to load: {reason}")
        receipt = self._receipt(changes)
        # Each workaround leaves a notice. The next pod may not need it, and should hear of it if it does.
        needed_no_workaround = set(receipt.notices) <= {self.facts.node_addresses_notice}
        if self.on_reusable_plan and needed_no_workaround and requirements.only_sidecars(specs):
            self.on_reusable_plan(
                ReusablePlan(plan, self._circumstances(plan), self.kernel.adopting, bool(self.facts.node))
            )
        return receipt

    def repeat(self, reusable: ReusablePlan) -> Receipt | None:
        """Apply the plan of an earlier pod. Return None, with nothing changed, if it doesn't fit or doesn't load."""
        self._add_mark_sysctls()
        if reusable.names_node:
            self._add_node_addresses()
        if reusable.circumstances != self._circumstances(reusable.plan):
            return None
        self.kernel.adopting = reusable.adopting
        try:
            return self.apply_plan(reusable.plan)
        except BusyError:
            raise
        except ToolError as error:
            debug.log_discarded(error)
            return None  # ``apply`` has workarounds, and explains the failure

    def _circumstances(self, plan: Plan) -> str:
        """Describe everything besides its spec that a sidecar's plan depends on."""
        options = (self.backend, self.families, self._insert_first, self._traced, self._adopting)
        user_namespace = os.readlink("/proc/self/ns/user")  # noqa: PTH115 (meshnet-init doesn't load pathlib)
        is_protected = bool(plan.routing) and runs_systemd()
        return ascii((self.facts, options, user_namespace, self._in_ambient_mode, is_protected))

    def _apply_what_loads(
        self, specs: tuple[AnySpec, ...], facts: Facts, load: Callable[[Plan], ChangeSet]
    ) -> ChangeSet:
        """Apply the specs. If the kernel refuses, try another backend, or leave out the optional rules."""
        try:
            return load(self._build_plan(specs, facts))
        except (BusyError, MissingToolError):
            raise
        except ToolError as error:
            if not specs or is_gvisor():  # which has no other backend
                raise
            from meshnet.core.compiler.pipeline import compile_specs
            from meshnet.core.reconciler.kernel_support.fallback import Failure

            failure = Failure(error, self.kernel, compile_specs(specs, facts), self.backend, self._family_states)
        if failure.refuses_log_rules():
            changes = self._apply_what_loads(specs, replace(facts, log_groups=()), load)
            self.warn(f"what the kernel refuses will be missing from the events: {failure.reason}")
            return changes
        if self._requested_backend == "auto" and failure.alternative:
            self._use_backend(failure.alternative, failure.reason)
            self.note(f"using {self.backend}, because {failure.reason}")
            return load(self._build_plan(specs, facts))
        plan = self._build_plan(specs, replace(facts, has_clash_modules=False))
        changes = failure.load_without_clash_rules(lambda: load(plan))
        self.warn(f"{CLASH_WARNING}: {failure.reason}")
        return changes

    def removal_changes(self) -> ChangeSet:
        """Return the changes that ``remove`` would make, without making them."""
        empty_plan = Plan()
        return self._collect_notices(pending_changes(self.kernel, empty_plan))

    def remove(self) -> Receipt:
        """Remove everything meshnet added to the namespace, on all backends."""
        return self.apply_plan(Plan())

    def installed_plan(self) -> Plan:
        """Return meshnet's currently installed rules and routes, on all backends, as a plan."""
        return self.kernel.observe().managed

    def apply_plan(self, plan: Plan, transaction: Transaction = RULES_ONLY) -> Receipt:
        """Apply a compiled plan and return the changes made. The plan determines which backends are used."""
        return self._receipt(apply(self.kernel, plan, transaction=transaction))

    def compile(self, specs: Specs) -> Plan:
        """Compile specs for this namespace. Raises UnsupportedError if IPv6 is needed but unavailable."""
        specs = requirements.as_tuple(specs)
        return self._build_plan(specs, self._facts_for(specs))

    def compile_with(self, compiler: Compiler, specs: Specs) -> Plan:
        """Like ``compile``, but with another function for the rules, such as an earlier release's, and no record."""
        specs = requirements.as_tuple(specs)
        return self._plan_with_routing(specs, self._facts_for(specs), compiler)

    def resolve(self, spec: Spec) -> tuple[Spec, tuple[Family, ...]]:
        """Return the spec with its namespace-dependent defaults filled in, and the IP families that need rules."""
        from meshnet.core.compiler.pipeline import resolve

        return resolve(spec, self.facts_of(spec))

    def facts_of(self, specs: Specs) -> Facts:
        """Return the facts to compile the specs with: the current ones, unless they are recorded or remembered."""
        facts = self.current_facts(specs)
        if self.recorded is not None:
            facts = requirements.with_recorded(facts, self.recorded)
        return requirements.with_remembered(facts, self.remembered)

    def current_facts(self, specs: Specs) -> Facts:
        """Return ``facts``, after adding those that only some specs need, such as the node's IP addresses."""
        specs = requirements.as_tuple(specs)
        interceptions = requirements.interceptions(specs)
        if requirements.has_hosts(specs) or any(spec.needs_host_facts for spec in interceptions):
            from meshnet.core.kernel.host_facts import with_host_facts

            self.facts = with_host_facts(self.facts, *specs)
        if interceptions:
            self._add_mark_sysctls()
        facts = requirements.with_remembered(self.facts, self.remembered)
        if any(spec.inbound.excludes_node for spec in interceptions) and not facts.node:
            self._add_node_addresses()
        return self.facts

    def _add_mark_sysctls(self) -> None:
        if self.facts.avoids_marks is None:
            self.facts = replace(self.facts, avoids_marks=bool(self.pending_sysctls or read_mark_sysctls()))

    def _add_node_addresses(self) -> None:
        from meshnet.core.kernel.node import with_node_addresses

        self.facts = with_node_addresses(self.facts, self._node_netlink, self._recorded_node_addresses)
        if self.facts.node and self.recorded is None:
            self.note(self.facts.node_addresses_notice)

    def _recorded_node_addresses(self) -> tuple[Cidr, ...]:
        installed = self.installed_plan()
        if not (installed.tables or installed.nft):
            return ()
        from meshnet.core.reconciler.read_record import RecordError, read_record

        try:
            record = read_record(installed)
        except RecordError:
            return ()
        return record.facts.node if record else ()

    def prefer_backend(self, backend: Backend, reason: str) -> None:
        """Replace the automatic choice of a backend. One that the caller named stays."""
        if self._requested_backend == "auto" and backend != self.backend:
            self._use_backend(backend, reason)

    def replace_backend(self, backend: Backend, reason: str) -> None:
        """Replace a backend that can't work here, with a warning if the caller has named it."""
        if self._requested_backend != "auto":
            self.warn(f"using {backend} instead of {self.backend}, because {reason}")
        self._use_backend(backend, reason)

    @property
    def has_iptables_rules(self) -> bool:
        """Whether meshnet had rules in an iptables backend when the session began."""
        return any(dump.managed_rules for state in self._family_states for dump in state.variants)

    @property
    def may_have_other_iptables_rules(self) -> bool:
        """Whether iptables had another program's rules when the session began, or tables that it couldn't list."""
        dumps = (dump for state in self._family_states for dump in state.variants)
        return any(dump.foreign_rules or dump.has_unreadable_tables or has_hidden_table(dump.text) for dump in dumps)

    @property
    def namespace(self) -> Namespace:
        return self._namespace

    @property
    def lock_warning(self) -> str:
        """The reason why the namespace could not be locked, or "" if it is locked or no lock was requested."""
        return self._lock.warning if self._lock is not None else ""

    def counters(self) -> Counters:
        """Return the packet count of each meshnet rule, keyed by (family, table, chain, rule text)."""
        from meshnet.core.reconciler.counters import read_counters

        return read_counters(self.kernel)

    def untouched_rules(self, baseline: Counters) -> tuple[dict[str, Any], ...]:
        """Return the meshnet rules that have matched no packet since the ``baseline`` counters were read."""
        from meshnet.core.reconciler.counters import untouched_rules

        return untouched_rules(baseline, self.counters())

    def _choose_backend(self) -> None:
        """Inspect the namespace's existing rules, and set ``backend``, ``reason``, ``families`` and ``kernel``."""
        family_states = detect.inspect_iptables(
            while_waiting=self._gather_facts, find_default=self._requested_backend == "auto"
        )
        self._family_states = family_states
        self._in_ambient_mode = any(
            f":{names.AMBIENT_POD_CHAIN} " in dump.text for state in family_states for dump in state.variants
        )
        self._supported_states = list(filter(_is_supported, family_states))
        if self._requested_backend == "auto":
            tables = detect.managed_tables()
            choice = detect.choose_backend(self._supported_states, tables, nft_installed=detect.has_nft())
            self._use_backend(choice.backend, choice.reason, is_usual=choice.is_usual)
        else:
            self._use_backend(self._requested_backend, "requested explicitly")

    def _use_backend(self, backend: Backend, reason: str, *, is_usual: bool = True) -> None:
        self.backend: Backend = backend
        self.reason: str = reason
        self.is_usual_backend: bool = is_usual
        family_states = self._family_states
        # Warn about unreadable iptables rules, unless auto-detection has already mentioned them in ``reason``.
        if self._requested_backend != "auto" or self.backend == "nftables":
            problems = detect.describe_unreadable(family_states)
            self.note(*(f"{problem}; old meshnet rules may still be active there" for problem in problems))
        self.families: tuple[Family, ...] = (4, 6)
        if backend != "nftables":
            self.families = tuple(state.family for state in self._supported_states)
        self.kernel: KernelAccess = create_kernel_access(backend, self.families, family_states)
        self.kernel.adopting = self._adopting

    def _gather_facts(self) -> None:
        """Set ``facts``. This runs while iptables-save does, to save time."""
        self.facts = gather_facts(self.namespace_ref)
        if self._on_facts is not None:
            self._on_facts(self.facts)

    def _facts_for(self, specs: tuple[AnySpec, ...]) -> Facts:
        """Return the namespace's facts for compiling ``specs``, limited to IPv4 if ip6tables is missing.

        Raises UnsupportedError if ip6tables is missing and a spec or the namespace needs IPv6.
        """
        facts = self.facts_of(specs)
        if requirements.has_hosts(specs) and not requirements.kernel_has_ipv6():
            facts = replace(facts, rule_families=(4,))
        need = requirements.ipv6_need(specs, facts)
        if 6 in self.families or need == "none":
            return facts
        if need == "required":
            steps = [install_hint("ip6tables"), "or use the nftables backend"]
            if not requirements.has_hosts(specs):
                steps.append("or set `families: [ipv4]` in the spec to intercept IPv4 only")
            raise UnsupportedError(
                ["ip6tables is missing, so the IPv6 traffic of this namespace would bypass the proxy"],
                hint="\n".join(steps),
            )
        self._skipped_ipv6(specs, "ip6tables is missing, and no interface has a global IPv6 address")
        return requirements.ipv4_only(facts)

    def _skipped_ipv6(self, specs: tuple[AnySpec, ...], reason: str) -> None:
        self._collect([Notice(f"skipped IPv6: {reason}", is_warning=requirements.has_hosts(specs))])

    def _build_plan(self, specs: tuple[AnySpec, ...], facts: Facts) -> Plan:
        """Compile specs and render them for the chosen backend. The last result is kept, because lists can be long."""
        # The istio profile uses the same chain names as istio-iptables, so it must take over those chains.
        is_istio = any(spec.profile == "istio" for spec in requirements.interceptions(specs))
        self.kernel.adopting = self._adopting or is_istio
        if is_istio and self._in_ambient_mode:
            raise UnsupportedError(
                ["cannot use the istio profile: this pod is in Istio's ambient mode, which uses the same chain names"],
                hint="take the pod out of ambient mode first, with the label istio.io/dataplane-mode=none",
            )
        key = (specs, facts, self.backend)
        if self._last_plan is None or self._last_plan[0] != key:
            plan = self._plan_with_record(specs, facts) if specs else Plan()
            self._last_plan = (key, plan)
        return self._last_plan[1]

    def _plan_with_record(self, specs: tuple[AnySpec, ...], facts: Facts) -> Plan:
        from meshnet.core.compiler.pipeline import compile_specs

        plan = self._plan_with_routing(specs, facts, compile_specs)
        is_istio = any(spec.profile == "istio" for spec in requirements.interceptions(specs))
        if is_istio or is_gvisor():  # gVisor has no comments
            return plan
        from meshnet.core.reconciler.record import with_record

        return with_record(plan, specs, facts)

    def _plan_with_routing(self, specs: tuple[AnySpec, ...], facts: Facts, compiler: Compiler) -> Plan:
        """Compile specs, and keep systemd-networkd from deleting their routes."""
        plan = self._compile_for_backend(specs, facts, compiler)
        if plan.routing and runs_systemd():
            routes_replies = any(spec.routing.reply_via or spec.routing.reply_interfaces for spec in specs)
            use_next_hops = routes_replies and needs_next_hops()
            plan = replace(plan, routing=protect_from_networkd(plan.routing, use_next_hops=use_next_hops))
        has_routes = not all(map(is_early_demux_marker, plan.routing))
        is_ipv6_disabled = 6 in facts.rule_families and 6 not in facts.families
        if requirements.has_hosts(specs) and has_routes and is_ipv6_disabled:
            self.note(NO_IPV6_ROUTES)
        return plan

    def _compile_for_backend(self, specs: tuple[AnySpec, ...], facts: Facts, compiler: Compiler) -> Plan:
        """Compile and render specs, with the workarounds for gVisor, a missing ipset and early demux."""
        from meshnet.core.render.iptables import has_long_lists
        from meshnet.core.render.plan import render

        if self.backend == "nftables" and (facts.vpn_marks or facts.has_docker_bridge):
            from meshnet.core.kernel.host_facts import may_rewrite_addresses

            facts = replace(facts, rewrites_addresses=may_rewrite_addresses(self._namespace))
        program = compiler(specs, facts)
        if self._insert_first:
            program = replace(program, entries=tuple(replace(entry, first=True) for entry in program.entries))
        if is_gvisor():
            from meshnet.core.reconciler.kernel_support.gvisor import render_for_gvisor

            return render_for_gvisor(program, self.backend, traced=self._traced)
        needs_ipset = self.backend != "nftables" and has_long_lists(program)
        can_use_sets = not needs_ipset or ipsets.is_installed()
        if not can_use_sets:
            self.note(
                f"ipset is missing, so long port and CIDR lists need one rule per entry, which is slower: "
                f"{install_hint('ipset')}"
            )
        plan = render(program, self.backend, traced=self._traced, sets=needs_ipset and can_use_sets)
        if linux_version() < EARLY_DEMUX_FIX and requirements.changes_arriving_ports(specs, program):
            from meshnet.core.reconciler.kernel_support.early_demux import with_cure

            plan, warnings = with_cure(plan, self.kernel, self.backend)
            self.warn(*warnings)
        return plan

    def _receipt(self, changes: ChangeSet) -> Receipt:
        self._collect_notices(changes)
        return Receipt(self.backend, changes, tuple(notice.text for notice in self.notices))

    def _collect_notices(self, changes: ChangeSet) -> ChangeSet:
        """Copy the notices of ``changes`` and ``self.kernel`` to the session, and return ``changes`` unmodified."""
        self._collect([*changes.notices, *self.kernel.notices])
        return changes

    def _collect(self, notices: list[Notice]) -> None:
        self.notices = list(dict.fromkeys(self.notices + notices))


def _is_supported(state: detect.FamilyState) -> bool:
    """Return whether an iptables backend can write a family's rules. IPv6 needs ip6tables."""
    return state.family == 4 or any(dump.installed for dump in state.variants)
