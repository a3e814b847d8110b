"""The plan: everything that meshnet wants a namespace to hold, or has found there.

A rule of iptables is the text after ``-A CHAIN``; for routing and tables of nftables see ``model/routing`` and
``model/nft``. What is planned and what is read back have the same form, so that apply, repair, replace, roll back and
remove are all the difference between two plans.
"""

from __future__ import annotations

from meshnet.model.text import printable
from meshnet.model.value import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Literal

    from meshnet.model.cidr import Family
    from meshnet.model.hooks import Hook, TableName
    from meshnet.model.nft import NftTable
    from meshnet.model.routing import LocalAddress, PolicyRule, Route, RoutingChange

    RoutingEntry = PolicyRule | Route | LocalAddress


NFT_FAMILIES = {4: "ip", 6: "ip6", "inet": "inet"}

APPENDED = 0
"""The position of an entry that belongs at the end of a built-in chain, after everything that others have there."""


@value
class ChainText:
    name: str
    rules: tuple[str, ...]


@value
class EntryText:
    """A rule in a built-in chain, the way into one of ours.

    ``position`` counts from 1, or is ``APPENDED``. A roll-back puts an entry where it was.
    """

    hook: Hook
    rule: str
    position: int = 1


@value
class TableText:
    """One family's table of iptables: our chains, and our rules in built-in chains.

    ``backend`` is iptables-nft, iptables-legacy or libiptc; empty in a plan that is only printed.
    """

    family: Family
    table: TableName
    chains: tuple[ChainText, ...]
    entries: tuple[EntryText, ...]
    backend: str = ""


@value
class SetText:
    """A set that rules of iptables look into. ``members`` are (network, prefix) of a ``hash:net`` of one family, and
    (first, last) of a ``bitmap:port``, sorted; its family is 0."""

    name: str
    type: str
    family: int
    members: tuple[tuple[int, int], ...]


@value
class Plan:
    """``route_localnet``: the kernel's setting is on, and meshnet has turned it on (``marks_localnet``)."""

    tables: tuple[TableText, ...] = ()
    routing: tuple[RoutingEntry, ...] = ()
    nft: tuple[NftTable, ...] = ()
    sets: tuple[SetText, ...] = ()
    route_localnet: bool = False

    @property
    def backends(self) -> tuple[str, ...]:
        """The backends that have rules in this plan. More than one while rules move from one to another."""
        return tuple(dict.fromkeys((*(table.backend for table in self.tables), *(["nftables"] if self.nft else []))))

    def rules(self) -> Iterator[str]:
        """All rules of ours, those in built-in chains too, whichever language they are in."""
        for table in self.tables:
            yield from (entry.rule for entry in table.entries)
            for chain in table.chains:
                yield from chain.rules
        for own in self.nft:
            for part in own.chains:
                yield from part.rules


@value
class EarlierRule:
    """A rule of somebody else's before one of ours in a built-in chain, that can end a packet's way there."""

    backend: str
    family: Family
    table: str
    hook: str
    position: int
    rule: str


@value
class Observed:
    """What a namespace holds: ``own`` is the part that is ours, on all backends.

    ``unshared``: tables of iptables-nft in which nobody else has anything; ``on_loopback``: every address on ``lo``
    with its prefix length; ``taken``: the names of others' tables of nftables; ``earlier``: others' rules that may keep
    packets from ours; ``notices``: lines about rules that look like ours and are left alone; ``route_localnet``: the
    setting is on, whoever turned it on.
    """

    own: Plan = Plan()
    unshared_tables: frozenset[tuple[Family, str]] = frozenset()
    on_loopback: frozenset[str] = frozenset()
    foreign_nft_tables: frozenset[str] = frozenset()
    earlier_rules: tuple[EarlierRule, ...] = ()
    notices: tuple[str, ...] = ()
    route_localnet: bool = False


@value
class Step:
    """One call of a tool with ``text``, or one message to the kernel.

    ``ip`` makes the changes in ``routing``. ``drop`` deletes the tables ``names``: those of nftables with all that is
    in them, those of iptables only if they are empty. ``ipset destroy`` deletes the sets ``names``. ``sysctl`` sets
    route_localnet, the only one that is changed. ``family`` is ``inet`` for both at once. ``backend`` is the one whose
    rules change; empty for routing and sets, which all share.
    """

    tool: Literal["restore", "ip", "drop", "nft", "ipset", "ipset destroy", "sysctl"]
    family: Family | Literal["inet"]
    text: str = ""
    backend: str = ""
    routing: tuple[RoutingChange, ...] = ()
    names: tuple[str, ...] = ()

    @property
    def script(self) -> str:
        """What the tool would be given by hand."""
        lines = [item.line for item in self.routing]
        verb = "destroy" if self.tool == "ipset destroy" else f"delete table {NFT_FAMILIES[self.family]}"
        lines += [f"{verb} {printable(name)}" for name in self.names]
        return self.text or "".join(f"{line}\n" for line in lines)

    @property
    def one_family(self) -> Family:
        """The family of a step that is about one; every tool but nft's has one."""
        if self.family == "inet":
            raise ValueError(f"a step of {self.tool} for both families")
        return self.family


@value
class ChangeSet:
    """The steps that make what is there into the plan, in order; none means in sync.

    ``differences`` says the same for a person: lines that begin with ``+`` or ``-``. ``notices`` are about what stays.
    """

    steps: tuple[Step, ...] = ()
    differences: tuple[str, ...] = ()
    notices: tuple[str, ...] = ()

    @property
    def empty(self) -> bool:
        return not self.steps


@value
class Receipt:
    """What one apply or remove did."""

    backend: str
    changes: ChangeSet
    notices: tuple[str, ...] = ()
