"""Read and change the rules and routes of the network namespace that the calling thread is in."""

from __future__ import annotations

from meshnet.kernel import ipsets, nft_table, rtnetlink
from meshnet.kernel.tasks import deferred_task, run_all
from meshnet.model.errors import ToolError
from meshnet.model.names import CHAIN_PREFIX, COMMENT_PREFIX, ISTIO_TABLES, ROUTE_PROTOCOL
from meshnet.model.plan import Plan
from meshnet.model.routing import is_localnet_marker
from meshnet.model.value import assert_never, replace
from meshnet.reconciler.observe import observe

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from meshnet.kernel.conntrack import Entry
    from meshnet.kernel.rtnetlink import RoutingState
    from meshnet.kernel.tasks import Task
    from meshnet.kernel.xtables import Xtables
    from meshnet.model.cidr import Family
    from meshnet.model.plan import Observed, SetText, Step
    from meshnet.reconciler.nft_observe import ObservedTable

    Key = tuple[str, Family]
    """A backend name and an IP family."""

EMPTY_PLAN = Plan()
ANY_PROTOCOL = 0
FAMILIES: tuple[Family, ...] = (4, 6)

MAX_RESTORE_ATTEMPTS = 50
"""Limit on the runs of iptables-restore for one step. Each retry skips one more failed deletion."""


class Host:
    """Access to the rules, routes and sets of the current namespace.

    ``filters`` holds the usable iptables adapters by (backend, family). ``texts`` is iptables-save output that the
    caller already has, which saves the first ``save`` from running the tools again.

    If ``adopting`` is set, rules left by istio-iptables are treated as meshnet's own. ``notices`` collects messages
    about anything that could not be deleted.
    """

    def __init__(self, filters: Mapping[Key, Xtables], texts: Mapping[Key, str] | None = None) -> None:
        self.filters = filters
        self.adopting = False
        self.notices: list[str] = []
        self._cached_texts = dict(texts or {})

    def observe(self, plan: Plan = EMPTY_PLAN) -> Observed:
        """Return meshnet's rules and routes on all backends, plus the foreign state that affects them.

        ``plan`` is the plan about to be applied. Rules that match it exactly don't need to be parsed.
        """
        planned = frozenset(entry.rule for table in plan.tables for entry in table.entries)
        routing = {family: self.read_routing(family) for family in FAMILIES}
        observed = observe(self.save(), routing, planned, adopting=self.adopting)
        tables, foreign_tables = self.read_nft()
        own = replace(observed.managed, nft=tuple(nft.table for nft in tables), sets=self.read_sets())
        if (has_marker_route := any(map(is_localnet_marker, own.routing))) or plan.route_localnet:
            localnet_enabled = self.read_localnet()
            own = replace(own, route_localnet=has_marker_route and localnet_enabled)
            observed = replace(observed, route_localnet=localnet_enabled)
        return replace(observed, managed=own, foreign_nft_tables=foreign_tables)

    def save(self) -> dict[Key, str]:
        """Return the iptables-save output, with counters, for each (backend, family). The tools run in parallel."""
        texts, self._cached_texts = self._cached_texts, {}
        missing = [key for key in self.filters if key not in texts]
        saved = run_all(lambda key: self.filters[key].begin_save(key[1], counters=True), missing)
        return texts | dict(zip(missing, saved, strict=True))

    def read_nft(self) -> tuple[tuple[ObservedTable, ...], frozenset[str]]:
        """Return meshnet's nftables tables with their packet counts, and the names of all foreign inet tables."""
        all_tables = nft_table.inet_tables()
        adopted = ISTIO_TABLES if self.adopting else ()
        tagged = {name for name, comment in all_tables if comment.startswith(COMMENT_PREFIX)}
        managed = [name for name, _ in all_tables if name in tagged or name in adopted]
        foreign = frozenset(name for name, _ in all_tables if name not in managed)
        if not managed:
            return (), foreign
        from meshnet.model.nft import ADOPTED_MARKER
        from meshnet.reconciler.nft_observe import list_tables, normalise_table

        tables = [normalise_table(table) for table in list_tables(managed)]
        return tuple(
            replace(observed, table=replace(observed.table, extras=(ADOPTED_MARKER,)))
            if observed.table.name not in tagged
            else observed
            for observed in tables
        ), foreign

    def read_sets(self) -> tuple[SetText, ...]:
        """Return the ipsets that meshnet created."""
        return ipsets.read_sets(CHAIN_PREFIX)

    def read_localnet(self) -> bool:
        """Return whether route_localnet is on for all interfaces."""
        from meshnet.kernel import localnet

        return localnet.is_enabled()

    def read_routing(self, family: Family) -> RoutingState:
        """Return meshnet's policy rules and routes, and all addresses on ``lo``.

        When adopting, foreign policy rules and routes are included too.
        """
        return rtnetlink.read_routing(family, ANY_PROTOCOL if self.adopting else ROUTE_PROTOCOL)

    def connections(self) -> tuple[Entry, ...]:
        """Return all IPv4 and IPv6 conntrack entries."""
        from meshnet.kernel import conntrack

        return tuple(entry for family in FAMILIES for entry in conntrack.list_entries(family))

    def delete_connections(self, entries: Iterable[Entry]) -> None:
        """Delete the given conntrack entries."""
        from meshnet.kernel import conntrack

        conntrack.delete_entries(entries)

    def run_steps(self, steps: Iterable[Step]) -> None:
        """Run steps in order, with the IPv4 and IPv6 steps of a tool in parallel. Raises MeshnetError if one fails."""
        for group in parallel_groups(steps):
            run_all(self.begin, group)

    def begin(self, step: Step) -> Task[object]:
        """Start a step. Call ``finish()`` on the result to wait for it and raise any error."""
        match step.tool:
            case "restore":
                return RestoreJob(self.filters[step.backend, step.one_family], step, self.notices)
            case "nft":
                from meshnet.kernel import nft

                return nft.begin_apply(step.text)
            case "ip":
                from meshnet.kernel import routes  # imported lazily: not needed if the routes are up to date

                return deferred_task(lambda: routes.apply_changes(step.routing))
            case "sysctl":
                from meshnet.kernel import localnet

                return deferred_task(lambda: localnet.set_enabled(on=step.text.endswith("=1\n")))
            case "ipset":
                return ipsets.begin_restore(step.text)
            case "ipset destroy":
                return deferred_task(lambda: self._destroy_sets(step.names))
            case "drop":
                return deferred_task(lambda: self._delete_tables(step))
            case _:
                assert_never(step.tool)

    def _destroy_sets(self, names: tuple[str, ...]) -> None:
        in_use = ipsets.destroy(names)
        self.notices += [f"cannot delete ipset {name}: another program's rule still uses it" for name in in_use]

    def _delete_tables(self, step: Step) -> None:
        """Delete the tables that a step names. An iptables table is only deleted if it is empty."""
        if step.family == "inet":
            nft_table.delete_inet_tables(step.names)
            return
        for name in step.names:
            self.filters[step.backend, step.family].delete_empty_table(step.family, name)


class RestoreJob:
    """A running iptables-restore that skips any deletion the tool rejects.

    A deletion can fail because another program has since deleted the same rule, or added a jump to a meshnet chain. A
    crafted interface or set name can also make iptables-save print rules that don't exist.
    """

    def __init__(self, tool: Xtables, step: Step, notices: list[str]) -> None:
        self._tool, self._family, self._text, self._notices = tool, step.one_family, step.text, notices
        self._job = tool.begin_restore(self._family, self._text)

    def finish(self) -> None:
        """Wait for the restore, retrying without each deletion that fails. Raises ToolError on any other failure."""
        for retries_left in reversed(range(MAX_RESTORE_ATTEMPTS)):
            try:
                self._job.finish()
                return
            except ToolError as error:
                remaining_text = _without_deletion(self._text, error.line)
                if not retries_left or not remaining_text:
                    raise
                self._notices.append(f"IPv{self._family}: {error.message}")
                self._text = remaining_text
                self._job = self._tool.begin_restore(self._family, remaining_text)

    def stop(self) -> None:
        self._job.stop()


def _without_deletion(text: str, failed_line: int) -> str:
    """Return the iptables-restore input to retry after ``failed_line`` (1-based) was rejected.

    The result omits that line and the earlier tables, which are already committed. Returns "" if the line is not a
    deletion, because only deletions may be skipped.
    """
    lines, failed_index = text.split("\n"), failed_line - 1
    if not lines[failed_index : failed_index + 1] or not lines[failed_index].startswith(("-D ", "-X ")):
        return ""
    table_start = max(index for index, line in enumerate(lines[:failed_index]) if line[:1] == "*")
    return "\n".join([*lines[table_start:failed_index], *lines[failed_index + 1 :]])


def parallel_groups(steps: Iterable[Step]) -> list[list[Step]]:
    """Split steps into groups that can run in parallel: consecutive steps of one tool for different families."""
    groups: list[list[Step]] = []
    for step in steps:
        if groups and groups[-1][0].tool == step.tool and all(other.family != step.family for other in groups[-1]):
            groups[-1].append(step)
        else:
            groups.append([step])
    return groups
