"""Read and change the rules and routes of the network namespace that the calling thread is in."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, assert_never

from meshnet.core.kernel import debug
from meshnet.core.kernel.netfilter import ipsets, nft_table
from meshnet.core.kernel.netfilter.detect import BACKEND, Backend, FamilyState
from meshnet.core.kernel.netfilter.xtables import Xtables
from meshnet.core.kernel.netlink import rtnetlink
from meshnet.core.kernel.netlink.rtnetlink import RoutingState
from meshnet.core.kernel.process.tasks import Task, deferred_task, run_all
from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import ToolError, UnsupportedError, describe_error
from meshnet.core.model.names import CHAIN_PREFIX, COMMENT_PREFIX, EARLY_DEMUX, ISTIO_TABLES, ROUTE_PROTOCOL
from meshnet.core.model.notice import Notice
from meshnet.core.model.plan import Observed, Plan, SetText, Step
from meshnet.core.model.routing import is_early_demux_marker, is_localnet_marker
from meshnet.core.model.value import replace
from meshnet.core.reconciler.observe import observe

if TYPE_CHECKING:
    from meshnet.core.kernel.netlink.conntrack import Entry
    from meshnet.core.reconciler.nft_observe import ObservedTable

Key = tuple[str, Family]
"""A backend name and an IP family."""

EMPTY_PLAN = Plan()
ANY_PROTOCOL = 0
FAMILIES: tuple[Family, ...] = (4, 6)

MAX_RESTORE_ATTEMPTS = 50
"""Limit on the runs of iptables-restore for one step. Each retry skips one more failed deletion."""


class KernelAccess:
    """Access to the rules, routes and sets of the current namespace.

    ``adapters``: the wrappers around iptables-save and iptables-restore, by (backend, family).
    ``dumps``: iptables-save output that the caller already has. The first ``dump_iptables`` call reuses it.
    ``adopting``: treat rules left by istio-iptables as meshnet's own.
    ``notices``: messages about anything that could not be deleted.
    ``unlisted_tables``: messages about the nftables tables that the latest read could not list.
    ``last_installed``: meshnet's rules and routes at the latest ``observe``.
    """

    def __init__(self, adapters: Mapping[Key, Xtables], dumps: Mapping[Key, str] | None = None) -> None:
        self.adapters = adapters
        self.adopting = False
        self.notices: list[Notice] = []
        self.unlisted_tables: list[str] = []
        self.last_installed = EMPTY_PLAN
        self._cached_dumps = dict(dumps or {})
        self.last_observed: tuple[dict[Key, str], tuple[ObservedTable, ...]] | None = None

    def observe(self, plan: Plan = EMPTY_PLAN) -> Observed:
        """Return the current state of the namespace, including meshnet's rules and routes on all backends.

        Pass the ``plan`` that is about to be applied, if any. Installed rules that appear in it are not parsed again.
        """
        planned_rules = frozenset(entry.rule for table in plan.tables for entry in table.entries)
        routing = {family: self.read_routing(family) for family in FAMILIES}
        dumps = self.dump_iptables()
        observed = observe(dumps, routing, planned_rules, adopting=self.adopting, planned=plan.routing)
        nft_tables, foreign_tables = self.read_nft()
        self.last_observed = dumps, nft_tables
        installed = replace(observed.managed, nft=tuple(nft.table for nft in nft_tables), sets=self.read_sets())
        # When meshnet enables route_localnet, it adds a marker route to record that it changed the sysctl.
        has_marker_route = any(map(is_localnet_marker, installed.routing))
        if has_marker_route or plan.route_localnet:
            localnet_enabled = self.is_route_localnet_enabled()
            enabled_by_meshnet = has_marker_route and localnet_enabled
            installed = replace(installed, route_localnet=enabled_by_meshnet)
            observed = replace(observed, route_localnet=localnet_enabled)
        if any(map(is_early_demux_marker, (*installed.routing, *plan.routing))):
            from meshnet.core.kernel import early_demux

            observed = replace(observed, early_demux=early_demux.is_enabled())
        self.last_installed = installed
        return replace(observed, managed=installed, foreign_nft_tables=foreign_tables)

    def dump_iptables(self) -> dict[Key, str]:
        """Return the iptables-save output, with counters, for each (backend, family). The tools run in parallel."""

        def begin_save(key: Key) -> Task[str]:
            _, family = key
            return self.adapters[key].begin_save(family, counters=True)

        dumps = self._cached_dumps
        self._cached_dumps = {}  # later calls must read the rules again
        missing = [key for key in self.adapters if key not in dumps]
        if missing:
            texts = run_all(begin_save, missing)
            dumps.update(zip(missing, texts, strict=True))
        return dumps

    def read_nft(self) -> tuple[tuple[ObservedTable, ...], frozenset[str]]:
        """Return meshnet's nftables tables with their packet counts, and the names of all other inet tables."""
        all_tables = nft_table.inet_tables()
        adopted_from_istio = ISTIO_TABLES if self.adopting else ()
        created_by_meshnet = {name for name, comment in all_tables if comment.startswith(COMMENT_PREFIX)}
        managed = [name for name, _ in all_tables if name in created_by_meshnet or name in adopted_from_istio]
        foreign = frozenset(name for name, _ in all_tables if name not in managed)
        self.unlisted_tables = []
        if not managed:
            return (), foreign
        from meshnet.core.kernel.netfilter.nft import is_safe_table_name
        from meshnet.core.model.nft import ADOPTED_MARKER
        from meshnet.core.reconciler.nft_observe import describe_unlisted, list_tables, normalise_table

        tables = []
        for listing in list_tables(managed):
            if is_safe_table_name(listing.table.name):  # any other is in no plan, whatever it contains
                self.unlisted_tables += describe_unlisted([listing])
            observed = normalise_table(listing)
            if observed.table.name not in created_by_meshnet:  # label the table as created by Istio
                observed = replace(observed, table=replace(observed.table, extras=(ADOPTED_MARKER,)))
            tables.append(observed)
        return tuple(tables), foreign

    def read_sets(self) -> tuple[SetText, ...]:
        """Return the ipsets that meshnet created."""
        return ipsets.read_sets(CHAIN_PREFIX)

    def is_route_localnet_enabled(self) -> bool:
        """Return whether route_localnet is on for all interfaces."""
        from meshnet.core.kernel import localnet

        return localnet.is_enabled()

    def read_routing(self, family: Family) -> RoutingState:
        """Return meshnet's policy rules and routes, and all addresses on ``lo``.

        If ``adopting`` is set, other programs' policy rules and routes are included too.
        """
        return rtnetlink.read_routing(family, ANY_PROTOCOL if self.adopting else ROUTE_PROTOCOL, with_kernel_tag=True)

    def connections(self) -> tuple[Entry, ...]:
        """Return all IPv4 and IPv6 conntrack entries."""
        if _has_no_connections():
            return ()
        from meshnet.core.kernel.netlink import conntrack

        return tuple(entry for family in FAMILIES for entry in conntrack.list_entries(family))

    def may_have_connections(self) -> bool:
        """Return False if the namespace surely has no open TCP connection, as a new pod doesn't."""
        from meshnet.core.kernel import tcp_activity

        return tcp_activity.has_tcp_sockets() or tcp_activity.has_forwarded()

    def keep_half_closed(self, *, on: bool) -> None:
        """Raise or restore conntrack's timeout for half-closed connections, or warn. The rules work without it."""
        from meshnet.core.kernel import close_wait

        try:
            if on:
                close_wait.raise_timeout()
            else:
                close_wait.restore_timeout()
        except (OSError, ToolError) as error:
            problem = f"cannot change the sysctl {close_wait.NAME} ({describe_error(error)})"
            if on:
                problem += (
                    ", so a half-closed connection that pauses for longer loses its last data; "
                    f"load the module nfnetlink_cttimeout, or set that sysctl to {close_wait.ENOUGH_SECONDS}. "
                    "In Kubernetes, the CNI plugin can set it. A pod that sets it in its securityContext is refused, "
                    "unless the kubelet lists it in allowedUnsafeSysctls (allowed-unsafe-sysctls)"
                )
            self.notices.append(Notice(problem, is_warning=True))

    def delete_connections(self, entries: Iterable[Entry]) -> None:
        """Delete entries from the conntrack table."""
        from meshnet.core.kernel.netlink import conntrack

        conntrack.delete_entries(entries)

    def run_steps(self, steps: Iterable[Step]) -> None:
        """Run the steps in order. Raises MeshnetError if a step fails.

        IPv4 and IPv6 steps that use the same tool run in parallel.
        """
        for group in parallel_groups(steps):
            run_all(self.begin, group)

    def begin(self, step: Step) -> Task[object]:
        """Start a step. Call ``finish()`` on the result to wait for it and raise any error."""
        if debug.IS_ENABLED:
            _log_step(step)
        match step.tool:
            case "restore":
                return RestoreJob(self.adapters[step.backend, step.single_family], step, self.notices)
            case "nft":
                from meshnet.core.kernel.netfilter import nft

                return nft.begin_apply(step.text)
            case "ip":
                from meshnet.core.kernel.netlink.routes import apply_changes

                return deferred_task(lambda: apply_changes(step.routing))
            case "sysctl" if step.names == (EARLY_DEMUX,):
                return deferred_task(lambda: self._set_early_demux(on=step.enables))
            case "sysctl":
                from meshnet.core.kernel import localnet

                return deferred_task(lambda: localnet.set_enabled(on=step.enables))
            case "ipset":
                return ipsets.begin_restore(step.text)
            case "ipset destroy":
                return deferred_task(lambda: self._destroy_sets(step.names))
            case "drop":  # deletes whole tables; unrelated to the DROP verdict
                return deferred_task(lambda: self._delete_tables(step))
            case _:
                assert_never(step.tool)

    def _set_early_demux(self, *, on: bool) -> None:
        """Set the sysctl, or warn. Without it, the rules still serve nearly every connection."""
        from meshnet.core.kernel import early_demux

        try:
            early_demux.write(on=on)
        except OSError as error:
            problem = f"cannot set {EARLY_DEMUX}={int(on)} ({error.strerror}); set it by hand"
            self.notices.append(Notice(problem, is_warning=True))

    def _destroy_sets(self, names: tuple[str, ...]) -> None:
        in_use = ipsets.destroy(names)
        self.notices += [Notice(f"cannot delete ipset {name}: another program's rule still uses it") for name in in_use]

    def _delete_tables(self, step: Step) -> None:
        """Delete the tables in ``step.names``. An iptables table is only deleted if it is empty."""
        if step.family == "inet":
            nft_table.delete_inet_tables(step.names)
            return
        for name in step.names:
            self.adapters[step.backend, step.family].delete_empty_table(step.family, name)


def create_kernel_access(
    backend: Backend, families: tuple[Family, ...], family_states: tuple[FamilyState, ...]
) -> KernelAccess:
    """Create the object that reads and writes the namespace's rules.

    It covers every usable iptables variant (nft and legacy), because an earlier run may have left rules in either.
    """
    dumps = {
        (BACKEND[dump.variant], state.family): dump for state in family_states for dump in state.variants if dump.usable
    }
    if backend == "libiptc":  # libiptc and iptables-legacy share the same tables
        dumps = {key: dump for key, dump in dumps.items() if dump.variant != "legacy"}
    adapters: dict[tuple[str, Family], Xtables] = {key: Xtables(dump.variant) for key, dump in dumps.items()}
    if backend != "nftables":
        chosen = xtables_adapter(backend)
        adapters |= {(backend, family): chosen for family in families}
    return KernelAccess(adapters, {key: dump.text for key, dump in dumps.items()})


def xtables_adapter(backend: Backend) -> Xtables:
    """Return the adapter for an iptables-based backend. Raises UnsupportedError if libiptc is chosen but missing."""
    if backend != "libiptc":
        return Xtables("nft" if backend == "iptables-nft" else "legacy")
    from meshnet.core.kernel.libiptc.xtables_legacy import LegacyLibrary, unavailable_reason

    if problem := unavailable_reason():
        raise UnsupportedError(
            [problem],
            hint="choose another backend with --backend, "
            "or build python-iptables (requires gcc, python3-dev and libxtables-dev)",
        )
    return LegacyLibrary()


class RestoreJob:
    """A running iptables-restore that is retried if it fails to delete a rule or chain.

    A deletion can fail because another program has already deleted the rule, or still jumps to the chain. The rule may
    also never have existed: a malicious interface or set name can inject fake lines into iptables-save output.
    """

    def __init__(self, tool: Xtables, step: Step, notices: list[Notice]) -> None:
        self._tool = tool
        self._family = step.single_family
        self._text = step.text
        self._notices = notices
        self._job = tool.begin_restore(self._family, self._text)

    def finish(self) -> None:
        """Wait for the restore. If a deletion fails, skip that line and retry. Raises ToolError on other failures."""
        for retries_left in reversed(range(MAX_RESTORE_ATTEMPTS)):
            try:
                self._job.finish()
                return
            except ToolError as error:
                remaining_text = _retry_input(self._text, error.line)
                if not retries_left or not remaining_text:
                    raise
                self._notices.append(Notice(f"IPv{self._family}: {error.message}"))
                self._text = remaining_text
                self._job = self._tool.begin_restore(self._family, remaining_text)

    def stop(self) -> None:
        self._job.stop()


def _log_step(step: Step) -> None:
    """Log a step that runs no program. A program's input is logged when it starts."""
    if step.backend == "libiptc" or not step.text:
        debug.log(f"step: {step.tool}, family {step.family}", step.script)


def _has_no_connections() -> bool:
    """Return whether conntrack is known to be empty, which is quicker than listing it.

    A dump walks the table of all namespaces, even for a new pod that has no entries.
    """
    try:
        with open("/proc/sys/net/netfilter/nf_conntrack_count", "rb") as file:
            return file.read().strip() == b"0"
    except OSError:
        return False


def _retry_input(text: str, failed_line: int) -> str:
    """Return the iptables-restore input to retry after ``failed_line`` (1-based) was rejected.

    The result omits that line and the earlier tables, which are already committed. Returns "" if the line is not a
    deletion, because only deletions may be skipped.
    """
    lines = text.split("\n")
    failed_index = failed_line - 1
    if failed_index not in range(len(lines)) or not lines[failed_index].startswith(("-D ", "-X ")):
        return ""
    table_start = max(index for index, line in enumerate(lines[:failed_index]) if line.startswith("*"))
    return "\n".join([*lines[table_start:failed_index], *lines[failed_index + 1 :]])


def parallel_groups(steps: Iterable[Step]) -> list[list[Step]]:
    """Group the steps that can run at the same time, such as an iptables-restore for IPv4 and one for IPv6.

    Steps share a group if they are consecutive, use the same tool and have different families.
    """
    groups: list[list[Step]] = []
    for step in steps:
        if groups and all(_can_overlap(step, other) for other in groups[-1]):
            groups[-1].append(step)
        else:
            groups.append([step])
    return groups


def _can_overlap(first: Step, second: Step) -> bool:
    return first.tool == second.tool and first.family != second.family
