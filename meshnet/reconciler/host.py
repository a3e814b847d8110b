"""The network namespace that the calling thread has entered: read it, and carry out steps in it."""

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
    """A packet filter's name, and one of its families."""

NOTHING = Plan()
FAMILIES: tuple[Family, ...] = (4, 6)

MOST_REFUSED = 50
"""Deletions in one restore that a tool may refuse."""


class Host:
    """``filters``: the packet filters that can be used. ``texts``: what they have just printed, for the first look.

    ``adopting``: what an istio-iptables run left counts as ours. ``notices``: what steps have left in place.
    """

    def __init__(self, filters: Mapping[Key, Xtables], texts: Mapping[Key, str] | None = None) -> None:
        self.filters = filters
        self.adopting = False
        self.notices: list[str] = []
        self._texts = dict(texts or {})

    def observe(self, plan: Plan = NOTHING) -> Observed:
        """Return what is ours in the namespace, on all backends, and what matters of the rest.

        A rule that ``plan`` has needs no parsing.
        """
        planned = frozenset(entry.rule for table in plan.tables for entry in table.entries)
        routing = {family: self.read_routing(family) for family in FAMILIES}
        observed = observe(self.save(), routing, planned, adopting=self.adopting)
        tables, taken = self.read_nft()
        own = replace(observed.own, nft=tuple(found.table for found in tables), sets=self.read_sets())
        if (marked := any(map(is_localnet_marker, own.routing))) or plan.route_localnet:
            is_on = self.read_localnet()
            own = replace(own, route_localnet=marked and is_on)
            observed = replace(observed, route_localnet=is_on)
        return replace(observed, own=own, foreign_nft_tables=taken)

    def save(self) -> dict[Key, str]:
        """Return the rules of iptables with their counters, read side by side."""
        texts, self._texts = self._texts, {}
        missing = [key for key in self.filters if key not in texts]
        saved = run_all(lambda key: self.filters[key].begin_save(key[1], counters=True), missing)
        return texts | dict(zip(missing, saved, strict=True))

    def read_nft(self) -> tuple[tuple[ObservedTable, ...], frozenset[str]]:
        """Return our tables of nftables, with the packets that each rule has seen, and the names of others' tables."""
        listed = nft_table.inet_tables()
        adopted = ISTIO_TABLES if self.adopting else ()
        tagged = {name for name, comment in listed if comment.startswith(COMMENT_PREFIX)}
        own = [name for name, _ in listed if name in tagged or name in adopted]
        others = frozenset(name for name, _ in listed if name not in own)
        if not own:
            return (), others
        from meshnet.model.nft import ADOPTED
        from meshnet.reconciler.nft_observe import list_tables, normalise_table

        tables = [normalise_table(table) for table in list_tables(own)]
        return tuple(
            replace(found, table=replace(found.table, extras=(ADOPTED,))) if found.table.name not in tagged else found
            for found in tables
        ), others

    def read_sets(self) -> tuple[SetText, ...]:
        """Return our sets, which rules of iptables look into."""
        return ipsets.read_sets(CHAIN_PREFIX)

    def read_localnet(self) -> bool:
        """Return whether route_localnet is on for all interfaces."""
        from meshnet.kernel import localnet

        return localnet.is_enabled()

    def read_routing(self, family: Family) -> RoutingState:
        """Return the policy rules and routes of our protocol, or of any when adopting, and every address of ``lo``."""
        return rtnetlink.read_routing(family, 0 if self.adopting else ROUTE_PROTOCOL)

    def connections(self) -> tuple[Entry, ...]:
        """Return the connections that conntrack knows."""
        from meshnet.kernel import conntrack

        return tuple(entry for family in FAMILIES for entry in conntrack.list_entries(family))

    def forget(self, stale: Iterable[Entry]) -> None:
        """Have conntrack forget connections."""
        from meshnet.kernel import conntrack

        conntrack.delete_entries(stale)

    def run_steps(self, steps: Iterable[Step]) -> None:
        """Carry out steps one after the other, and those of one tool for both families side by side. MeshnetError."""
        for group in side_by_side(steps):
            run_all(self.begin, group)

    def begin(self, step: Step) -> Task[object]:
        """Start one step; its ``finish`` waits for it and raises why it failed."""
        match step.tool:
            case "restore":
                return Restore(self.filters[step.backend, step.one_family], step, self.notices)
            case "nft":
                from meshnet.kernel import nft

                return nft.begin_apply(step.text)
            case "ip":
                from meshnet.kernel import routes  # a second run has no such step

                return deferred_task(lambda: routes.apply_changes(step.routing))
            case "sysctl":
                from meshnet.kernel import localnet

                return deferred_task(lambda: localnet.set_enabled(on=step.text.endswith("=1\n")))
            case "ipset":
                return ipsets.begin_restore(step.text)
            case "ipset destroy":
                return deferred_task(lambda: self._destroy(step.names))
            case "drop":
                return deferred_task(lambda: self._drop(step))
            case _:
                assert_never(step.tool)

    def _destroy(self, names: tuple[str, ...]) -> None:
        left = ipsets.destroy(names)
        self.notices += [f"the set {name} stays: a rule that isn't meshnet's looks into it" for name in left]

    def _drop(self, step: Step) -> None:
        if step.family == "inet":
            nft_table.delete_inet_tables(step.names)
            return
        for name in step.names:
            self.filters[step.backend, step.family].delete_empty_table(step.family, name)


class Restore:
    """A restore under way. Lines that delete something are left out if the tool refuses them.

    Between our look and the restore somebody may have deleted the same rule, or led another one to a chain of ours.
    And whoever names an interface or a set in his rules can have iptables-save print rules that don't exist.
    """

    def __init__(self, tool: Xtables, step: Step, notices: list[str]) -> None:
        self._tool, self._family, self._text, self._notices = tool, step.one_family, step.text, notices
        self._work = tool.begin_restore(self._family, self._text)

    def finish(self) -> None:
        for left in reversed(range(MOST_REFUSED)):
            try:
                self._work.finish()
                return
            except ToolError as error:
                rest = _without_deletion(self._text, error.line)
                if not left or not rest:
                    raise
                self._notices.append(f"IPv{self._family}: {error.message}")
                self._text = rest
                self._work = self._tool.begin_restore(self._family, rest)

    def stop(self) -> None:
        self._work.stop()


def _without_deletion(text: str, line: int) -> str:
    """Return what is left to do after a tool has refused a line: nothing unless that line deletes something. The tables
    before it are done."""
    lines, place = text.split("\n"), line - 1
    if not lines[place : place + 1] or not lines[place].startswith(("-D ", "-X ")):
        return ""
    start = max(at for at, line in enumerate(lines[:place]) if line[:1] == "*")
    return "\n".join([*lines[start:place], *lines[place + 1 :]])


def side_by_side(steps: Iterable[Step]) -> list[list[Step]]:
    """Return the steps in their order, neighbours in one group if one tool does them for different families."""
    groups: list[list[Step]] = []
    for step in steps:
        if groups and groups[-1][0].tool == step.tool and all(other.family != step.family for other in groups[-1]):
            groups[-1].append(step)
        else:
            groups.append([step])
    return groups
