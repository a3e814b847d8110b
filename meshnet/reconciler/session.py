"""Work in one network namespace: enter it, choose a backend, compare it with a spec, and change it."""

from __future__ import annotations

from meshnet.kernel import detect, ipsets, netns
from meshnet.kernel.facts import gather_facts
from meshnet.kernel.locks import NamespaceLock
from meshnet.kernel.netlink import ROUTE, Netlink
from meshnet.kernel.run import install_hint
from meshnet.kernel.xtables import Xtables
from meshnet.model import names
from meshnet.model.errors import BusyError, MeshnetError, UnsupportedError
from meshnet.model.plan import Plan, Receipt
from meshnet.model.value import replace

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any, Literal

    from meshnet.kernel.detect import Backend, FamilyState
    from meshnet.kernel.netns import Namespace, NamespaceRef
    from meshnet.model.cidr import Family
    from meshnet.model.facts import Facts
    from meshnet.model.plan import ChangeSet
    from meshnet.model.spec import Spec
    from meshnet.reconciler.counters import Counters
    from meshnet.reconciler.host import Host
    from meshnet.rules.program import Program

    BackendOption = Literal["auto", "iptables-nft", "iptables-legacy", "libiptc", "nftables"]

LOCK_TIMEOUT_SECONDS = 10.0
"""Seconds to wait for somebody else's work in the same namespace."""


class Session:
    """A context manager; inside, the calling thread is in the namespace and alone there among meshnet's processes.

    ``adopting``: what an istio-iptables run left counts as ours. ``first``: our rules stand before everybody else's in
    built-in chains; profile istio appends them otherwise. ``traced``: each rule is preceded by one that logs.
    ``meanwhile`` is called with the facts while the tools read, for a caller who has work of his own to do.
    ``outside`` asks for the routes of the pod's node: by default those of the namespace that the thread came from.
    PermissionMissing, NamespaceError and BusyError on entering; UnsupportedError when no backend can be used.
    """

    def __init__(
        self,
        location: NamespaceRef,
        backend: BackendOption = "auto",
        *,
        lock: bool = True,
        adopting: bool = False,
        insert_first: bool = False,
        traced: bool = False,
        on_facts: Callable[[Facts], object] | None = None,
        node_netlink: Netlink | None = None,
    ) -> None:
        # An init container has no CAP_SYS_ADMIN, and needs none to stay where it is.
        needed = ("CAP_NET_ADMIN",) if location.kind == "own" else ("CAP_NET_ADMIN", "CAP_SYS_ADMIN")
        netns.require_capabilities(needed, "changing the rules of a network namespace")
        self.location = location
        self.notices: list[str] = []
        self._asked: BackendOption = backend
        self._adopting = adopting
        self._first = insert_first
        self._traced = traced
        self._meanwhile = on_facts
        self._outside = node_netlink
        self._namespace = netns.open_namespace(location)
        self._lock = NamespaceLock(self._namespace, LOCK_TIMEOUT_SECONDS) if lock else None
        self._entered = self._namespace.entered()

    def __enter__(self) -> Session:
        try:
            if self._lock is not None:
                self._lock.__enter__()
            if self._outside is None and not self._namespace.is_current:
                self._outside = Netlink(ROUTE, "the node's routes")
            self._entered.__enter__()
            self._choose_backend()
        except BaseException:
            self.__exit__(None, None, None)
            raise
        return self

    def __exit__(self, *said: Any) -> None:
        self._entered.__exit__(*said)
        if self._outside is not None:
            self._outside.__exit__()
        if self._lock is not None:
            self._lock.__exit__(*said)
        self._namespace.close()

    def changes(self, spec: Spec) -> ChangeSet:
        """Return what ``apply`` would do."""
        from meshnet.reconciler.apply import pending_changes

        return self._with_notices(pending_changes(self.host, self.compile(spec)))

    def apply(self, spec: Spec, *, rewrite: bool = False) -> Receipt:
        """Make the namespace hold the spec, on this backend alone. MeshnetError; then the namespace is as it was.

        ``rewrite``: write the tables even if nothing differs.
        """
        from meshnet.reconciler.apply import apply

        facts = self._facts_for(spec)
        plan = self._plan(spec, facts)
        try:
            changes = apply(self.host, plan, rewrite=rewrite)
        except MeshnetError as error:
            optional = spec.families == "auto" and 6 in facts.families and not facts.global_ipv6
            if not optional or isinstance(error, BusyError):
                raise
            changes = apply(self.host, self._plan(spec, replace(facts, families=(4,))), rewrite=rewrite)
            reason = " ".join(error.lines())
            self.notices.append(f"IPv6 left out, no interface has a global IPv6 address: {reason}")
        return self._receipt(changes)

    def removal_changes(self) -> ChangeSet:
        """Return what ``remove`` would do."""
        from meshnet.reconciler.apply import pending_changes

        return self._with_notices(pending_changes(self.host, Plan()))

    def remove(self) -> Receipt:
        """Remove everything that is ours, on all backends."""
        return self.apply_plan(Plan())

    def own_plan(self) -> Plan:
        """Return what is ours in the namespace, on all backends."""
        return self.host.observe().own

    def apply_plan(self, plan: Plan) -> Receipt:
        """Make the namespace hold a plan, on the backends that it names."""
        from meshnet.reconciler.apply import apply

        return self._receipt(apply(self.host, plan))

    def compile(self, spec: Spec) -> Plan:
        """Return the plan of a spec for this namespace. UnsupportedError if IPv6 is needed and can't be had."""
        return self._plan(spec, self._facts_for(spec))

    def resolve(self, spec: Spec) -> tuple[Spec, tuple[Family, ...]]:
        """Return the spec with everything in it that it leaves to the namespace, and the families of its rules."""
        from meshnet.compiler.pipeline import resolve

        return resolve(spec, self._with_node(spec))

    @property
    def namespace(self) -> Namespace:
        return self._namespace

    @property
    def missing_lock(self) -> str:
        """Why other meshnet processes aren't locked out; empty if they are."""
        return self._lock.warning if self._lock is not None else ""

    def counters(self) -> Counters:
        """Return how many packets each rule of ours has seen, by family, table, chain and words."""
        from meshnet.reconciler.counters import counters

        return counters(self.host)

    def untouched_rules(self, before: Counters) -> tuple[dict[str, Any], ...]:
        """Return the rules of ours that have seen no packet since ``before``."""
        from meshnet.reconciler.counters import untouched

        return untouched(before, self.counters())

    def _choose_backend(self) -> None:
        evidence = detect.inspect_iptables(while_waiting=self._prepare)
        self._in_ambient_mode = any(
            f":{names.AMBIENT_POD} " in found.text for item in evidence for found in item.variants
        )
        usable = [item for item in evidence if item.family == 4 or any(found.installed for found in item.variants)]
        if self._asked == "auto":
            choice = detect.choose_backend(usable, detect.managed_tables(), nft=detect.has_nft())
            self.backend: Backend = choice.backend
            self.reason = choice.reason
        else:
            self.backend = self._asked
            self.reason = "asked for"
        if self._asked != "auto" or self.backend == "nftables":  # else the reason says it
            self.notices += [
                f"{line}: rules of ours may be in force there" for line in detect.unreadable_variants(evidence)
            ]
        self.families: tuple[Family, ...] = (
            (4, 6) if self.backend == "nftables" else tuple(item.family for item in usable)
        )
        self.host = self._host(evidence)
        self.host.adopting = self._adopting

    def _prepare(self) -> None:
        """Load the compiler and gather facts while the tools read: both take as long."""
        import meshnet.compiler.pipeline
        import meshnet.reconciler.apply
        import meshnet.reconciler.host
        import meshnet.render.plan  # noqa: F401

        self.facts: Facts = gather_facts(self.location)
        if self._meanwhile is not None:
            self._meanwhile(self.facts)

    def _host(self, evidence: tuple[FamilyState, ...]) -> Host:
        """Return the namespace with every packet filter that can be used, since each may hold rules of ours."""
        from meshnet.reconciler.host import Host

        found = {
            (detect.BACKEND[one.variant], item.family): one for item in evidence for one in item.variants if one.usable
        }
        if self.backend == "libiptc":  # which reads the same tables
            found = {key: one for key, one in found.items() if one.variant != "legacy"}
        filters: dict[tuple[str, Family], Xtables] = {key: Xtables(one.variant) for key, one in found.items()}
        if self.backend != "nftables":
            chosen = xtables_adapter(self.backend)
            filters |= {(self.backend, family): chosen for family in self.families}
        return Host(filters, {key: one.text for key, one in found.items()})

    def _facts_for(self, spec: Spec) -> Facts:
        """Return the facts, without IPv6 if its tool is missing. UnsupportedError if IPv6 is needed."""
        facts = self._with_node(spec)
        asked = spec.families != "auto" and 6 in spec.families
        if 6 in self.families or not (asked or (spec.families == "auto" and 6 in facts.families)):
            return facts
        if asked or self.facts.global_ipv6:
            raise UnsupportedError(
                ["ip6tables is missing, and this namespace speaks IPv6: its traffic would pass uncaptured"],
                hint=f"{install_hint('ip6tables')}, choose the backend nftables, or list families: [ipv4] to leave "
                "IPv6 alone",
            )
        self.notices.append("IPv6 left out: ip6tables is missing, and no interface has a global IPv6 address")
        return replace(facts, families=(4,))

    def _with_node(self, spec: Spec) -> Facts:
        """Return the facts, with the node's addresses if the spec needs them."""
        if spec.inbound.excludes_node and not self.facts.node:
            from meshnet.kernel.node import with_node_addresses

            self.facts = with_node_addresses(self.facts, self._outside)
            if self.facts.node:
                self._note(self.facts.node_notice)
        return self.facts

    def _plan(self, spec: Spec, facts: Facts) -> Plan:
        from meshnet.compiler.pipeline import compile_spec
        from meshnet.render.plan import render

        # Profile istio writes chains of the original's names: those of an earlier run of the original are replaced.
        self.host.adopting = self._adopting or spec.profile == "istio"
        if spec.profile == "istio" and self._in_ambient_mode:
            raise UnsupportedError(
                ["this pod is in Istio's ambient mode, whose agent has chains of the same names as profile istio"],
                hint="take the pod out of ambient mode first (istio.io/dataplane-mode: none)",
            )
        program = compile_spec(spec, facts)
        if self._first:
            program = replace(program, entries=tuple(replace(entry, first=True) for entry in program.entries))
        return render(program, self.backend, traced=self._traced, sets=self._can_use_sets(program))

    def _can_use_sets(self, program: Program) -> bool:
        """Whether long lists may be sets. Without ipset each entry is a rule, which is slower and means the same."""
        from meshnet.render.iptables import has_long_lists

        if self.backend == "nftables" or not has_long_lists(program) or ipsets.is_installed():
            return True
        self._note(f"ipset is missing, so each entry of a long list is a rule of its own: {install_hint('ipset')}")
        return False

    def _receipt(self, changes: ChangeSet) -> Receipt:
        return Receipt(self.backend, self._with_notices(changes), tuple(self.notices))

    def _with_notices(self, changes: ChangeSet) -> ChangeSet:
        """Add the notices about changes to those of the session."""
        self._note(*changes.notices, *self.host.notices)
        return changes

    def _note(self, *notices: str) -> None:
        self.notices += [notice for notice in notices if notice not in self.notices]


def xtables_adapter(backend: Backend) -> Xtables:
    """Return the packet filter of a backend that speaks iptables. UnsupportedError if its library is missing."""
    if backend != "libiptc":
        return Xtables("nft" if backend == "iptables-nft" else "legacy")
    from meshnet.kernel.xtables_legacy import LegacyLibrary, unavailable_reason

    if problem := unavailable_reason():
        raise UnsupportedError(
            [problem],
            hint="use another --backend, or compile it: that takes gcc, python3-dev and libxtables-dev",
        )
    return LegacyLibrary()
