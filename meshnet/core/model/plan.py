"""Plans, which describe the desired or current state of a namespace, and the steps between two plans.

Desired and current state have the same representation, so apply, repair, replace, rollback and remove all reduce to
comparing two plans. An iptables rule is stored as the text after ``-A CHAIN``. See ``model/routing`` for routes and
``model/nft`` for nftables.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Literal

from meshnet.core.model.cidr import Family
from meshnet.core.model.hooks import Hook, TableName
from meshnet.core.model.names import NFT_RECORD_CHAIN, RECORD_CHAIN
from meshnet.core.model.routing import LocalAddress, PolicyRule, Route, RoutingChange
from meshnet.core.model.text import printable
from meshnet.core.model.value import rare_value, replace

if TYPE_CHECKING:
    from meshnet.core.model.nft import NftTable
    from meshnet.core.model.notice import Notice

BackendOption = Literal["auto", "iptables-nft", "iptables-legacy", "libiptc", "nftables"]
RoutingEntry = PolicyRule | Route | LocalAddress


NFT_FAMILIES = {4: "ip", 6: "ip6", "inet": "inet"}

APPENDED = 0
"""Position of an entry rule that goes at the end of a built-in chain, after all foreign rules."""

MIN_SET_ENTRIES = 100
"""Lists of this length or more become ipsets. For shorter ones, a rule per entry is as fast and needs no ipset tool."""


@rare_value
class ChainText:
    name: str
    rules: tuple[str, ...]


@rare_value
class EntryText:
    """An entry rule: a rule in a built-in chain that jumps to a meshnet chain.

    ``position`` is 1-based, or ``APPENDED``. A rollback uses it to restore the rule's original position.
    """

    hook: Hook
    rule: str
    position: int = 1


@rare_value
class TableText:
    """meshnet's chains and entry rules in one iptables table of one family.

    ``backend`` is iptables-nft, iptables-legacy or libiptc. It is empty if the plan is only printed.
    """

    family: Family
    table: TableName
    chains: tuple[ChainText, ...]
    entries: tuple[EntryText, ...]
    backend: str = ""


@rare_value
class SetText:
    """An ipset used by iptables rules.

    ``members`` are sorted pairs: (network, prefix) for ``hash:net``, or (first, last) for ``bitmap:port``. A port set
    has ``family`` 0.
    """

    name: str
    type: str
    family: int
    members: tuple[tuple[int, int], ...]


@rare_value
class Traits:
    """What a plan's rules do that needs work in conntrack when they come or go.

    ``steers_udp``: a UDP flow's entry records a decision of the rules, such as a redirect or a rejection.
    ``has_seal``: the rules drop the selected packets that have no entry.
    ``keeps_older``: the rules intercept such packets, and connections that are already open must be spared.
    ``keeps_half_closed``: conntrack must remember a half-closed connection, because any proxy may serve the rules.

    The last two follow from the spec, so only a compiled plan has them.
    """

    steers_udp: bool = False
    has_seal: bool = False
    keeps_older: bool = False
    keeps_half_closed: bool = False


@rare_value
class Plan:
    """Everything that meshnet manages in a namespace.

    ``route_localnet`` is true only if meshnet itself enabled that sysctl (see ``is_localnet_marker``).
    ``traits`` is None for a plan that was read from the kernel. It follows from the rules, so comparisons ignore it.
    """

    tables: tuple[TableText, ...] = ()
    routing: tuple[RoutingEntry, ...] = ()
    nft: tuple[NftTable, ...] = ()
    sets: tuple[SetText, ...] = ()
    route_localnet: bool = False
    traits: Traits | None = None

    def __eq__(self, other: object) -> bool:
        return self._contents() == other._contents() if isinstance(other, Plan) else NotImplemented

    def __hash__(self) -> int:
        return hash(self._contents())

    def _contents(self) -> tuple[object, ...]:
        return self.tables, self.routing, self.nft, self.sets, self.route_localnet

    @property
    def backends(self) -> tuple[str, ...]:
        """The backends that have rules in this plan. There can be several during a migration."""
        backends = [table.backend for table in self.tables]
        if self.nft:
            backends.append("nftables")
        return tuple(dict.fromkeys(backends))

    def rules(self) -> Iterator[str]:
        """Yield the text of every iptables and nftables rule, including those in built-in chains."""
        for table in self.tables:
            yield from (entry.rule for entry in table.entries)
            for chain in table.chains:
                yield from chain.rules
        for nft_table in self.nft:
            for nft_chain in nft_table.chains:
                yield from nft_chain.rules


@rare_value
class EarlierRule:
    """A foreign rule that precedes meshnet's in a built-in chain and may stop packets from reaching it."""

    backend: str
    family: Family
    table: str
    hook: str
    position: int
    rule: str


@rare_value
class Observed:
    """The current state of a namespace.

    ``managed``: everything that meshnet manages, across all backends.
    ``unshared_tables``: iptables-nft tables without foreign content.
    ``loopback_addresses``: the addresses on ``lo``, with prefix lengths.
    ``foreign_nft_tables``: the names of nftables tables that meshnet does not manage.
    ``earlier_rules``: foreign rules that may stop packets from reaching meshnet's.
    ``notices``: messages about rules that resemble meshnet's but are not managed.
    ``route_localnet``: whether that sysctl is enabled, by meshnet or anything else.
    ``early_demux``: the same for that sysctl. It is only read if a plan or the namespace has its marker route.
    ``overridden_rules``: foreign NOTRACK rules that must precede the proxy's zone, but follow it.
    """

    managed: Plan = Plan()
    unshared_tables: frozenset[tuple[Family, str]] = frozenset()
    loopback_addresses: frozenset[str] = frozenset()
    foreign_nft_tables: frozenset[str] = frozenset()
    earlier_rules: tuple[EarlierRule, ...] = ()
    notices: tuple[Notice, ...] = ()
    route_localnet: bool = False
    early_demux: bool = True
    overridden_rules: tuple[EarlierRule, ...] = ()


@rare_value
class Step:
    """One tool invocation or kernel request. ``tool`` selects the action:

    ``restore``, ``nft``, ``ipset``: run the tool with ``text`` as input.
    ``ip``: apply the changes in ``routing``.
    ``drop``: delete the tables in ``names``. An iptables table is only deleted if it is empty.
    ``ipset destroy``: delete the sets in ``names``.
    ``sysctl``: turn the sysctl in ``names``, route_localnet or early demux, on if ``enables`` and otherwise off.

    ``family`` is ``inet`` if the step covers both families. ``backend`` is empty for routing and ipsets, which all
    backends share.
    """

    tool: Literal["restore", "ip", "drop", "nft", "ipset", "ipset destroy", "sysctl"]
    family: Family | Literal["inet"]
    text: str = ""
    backend: str = ""
    routing: tuple[RoutingChange, ...] = ()
    names: tuple[str, ...] = ()
    enables: bool = False

    @property
    def script(self) -> str:
        """The step as text that can be fed to its tool, such as iptables-restore or ``ip -batch``."""
        if self.text:
            return self.text
        if self.tool == "sysctl":
            return "".join(f"{name}={int(self.enables)}\n" for name in self.names)
        lines = [change.line for change in self.routing]
        delete_command = "destroy" if self.tool == "ipset destroy" else f"delete table {NFT_FAMILIES[self.family]}"
        lines += [f"{delete_command} {printable(name)}" for name in self.names]
        return "".join(f"{line}\n" for line in lines)

    @property
    def single_family(self) -> Family:
        """The step's family, 4 or 6. Raises ValueError if the step covers both."""
        if self.family == "inet":
            raise ValueError(f"the {self.tool} step applies to both IPv4 and IPv6, but a single family is required")
        return self.family


@rare_value
class ChangeSet:
    """The ordered steps that bring a namespace in line with a plan. It is empty if they already match.

    ``differences`` is a human-readable diff of ``+`` and ``-`` lines. ``notices`` describe things left unchanged.
    """

    steps: tuple[Step, ...] = ()
    differences: tuple[str, ...] = ()
    notices: tuple[Notice, ...] = ()

    @property
    def empty(self) -> bool:
        return not self.steps


@rare_value
class Receipt:
    """The result of an apply or remove. ``notices`` has the text of the session's notes and warnings."""

    backend: str
    changes: ChangeSet
    notices: tuple[str, ...] = ()


@rare_value
class ReusablePlan:
    """A plan that was applied to a pod, and suits another pod with the same spec and equal ``circumstances``."""

    plan: Plan
    circumstances: str
    adopting: bool = False
    names_node: bool = False


def without_record(plan: Plan) -> Plan:
    """Return a plan without the chain of a pod's record. A chain of that name with a hook is something else."""
    tables = []
    for table in plan.tables:
        chains = tuple(chain for chain in table.chains if chain.name != RECORD_CHAIN)
        if chains or table.entries:
            tables.append(replace(table, chains=chains))
    nft_tables = []
    for nft_table in plan.nft:
        others = (chain for chain in nft_table.chains if chain.name != NFT_RECORD_CHAIN or chain.base_declaration)
        nft_tables.append(replace(nft_table, chains=tuple(others)))
    return replace(plan, tables=tuple(tables), nft=tuple(nft_tables))


def label_diff_line(line: str, label: str) -> str:
    """Insert a label after the sign of a diff line: "+ RULE" becomes "+ LABEL RULE"."""
    sign, _, text = line.partition(" ")
    return f"{sign} {label} {text}"


def chain_differences(
    chain: str, new: Sequence[str], old: Sequence[str], same: Callable[[str, str], bool] = str.__eq__
) -> list[str]:
    """Return the diff lines for a chain, omitting the unchanged rules at its start and end."""
    if new == old:
        return []
    start = 0
    new_end = len(new)
    old_end = len(old)
    while start < min(new_end, old_end) and same(new[start], old[start]):
        start += 1
    while start < min(new_end, old_end) and same(new[new_end - 1], old[old_end - 1]):
        new_end = new_end - 1
        old_end = old_end - 1
    removed = [f"- -A {chain} {rule}" for rule in old[start:old_end]]
    added = [f"+ -A {chain} {rule}" for rule in new[start:new_end]]
    return removed + added


Precedent = ReusablePlan  # deprecated
