"""The Program: the backend-independent rules and routes that a spec compiles to.

A rule that contains addresses applies only to their IP family. All other rules apply to every family of the program. A
match with several values matches any of them, or none of them if negated. Backends render it as a set or as one rule
per value.
"""

from __future__ import annotations

from meshnet.core.model.cidr import Cidr, Family
from meshnet.core.model.hooks import Hook, TableName
from meshnet.core.model.names import NFT_TABLE
from meshnet.core.model.routing import PolicyRule, Route
from meshnet.core.model.rule_id import RuleId
from meshnet.core.model.value import rare_value
from meshnet.core.rules.match import Match, Target


@rare_value
class SpecRule:
    """A rule compiled from a spec.

    ``origin`` is the spec field that produced the rule. ``family`` is None if the rule applies to both IPv4 and IPv6.
    For the rules of captures, ``spec`` is their spec's name.
    A rule that is ``iptables_only`` makes up for the built-in chains, which meshnet shares with other programs.
    One that ``prefers_sets`` has lists that iptables would otherwise repeat many times.
    """

    id: RuleId
    matches: tuple[Match, ...]
    target: Target
    origin: str
    family: Family | None = None
    spec: str = ""
    iptables_only: bool = False
    prefers_sets: bool = False

    def __post_init__(self) -> None:
        if type(self.id) is not RuleId:  # older programs pass a plain string
            vars(self)["id"] = RuleId(self.id)

    def applies_to(self, family: Family) -> bool:
        return self.family is None or self.family == family


@rare_value
class SpecChain:
    """A user-defined chain compiled from a spec."""

    table: TableName
    name: str
    rules: tuple[SpecRule, ...]


@rare_value
class Entry:
    """A rule in a built-in chain, usually a jump to one of meshnet's chains.

    It is inserted before foreign rules if ``first`` is true, and appended otherwise. In nftables, a ``late`` entry
    follows other programs' chains.
    """

    table: TableName
    hook: Hook
    rule: SpecRule
    first: bool = True
    late: bool = False


@rare_value
class LoopbackAddress:
    """An address to add to ``lo`` so that sockets can bind to it.

    ``table`` is the routing table for the route that marks the address as meshnet's.
    """

    address: Cidr
    table: int


@rare_value
class Program:
    """Everything that a spec needs in a namespace. The order of chains and rules is significant.

    ``nft_table`` is the table name for the nftables backend. ``route_localnet`` is true if the kernel must route
    127.0.0.0/8 on interfaces other than ``lo``. ``has_hosts`` is true if one of the specs is a ``Host``.
    ``keeps_older`` and ``keeps_half_closed`` become the plan's ``Traits``.
    """

    name: str
    families: tuple[Family, ...]
    chains: tuple[SpecChain, ...] = ()
    entries: tuple[Entry, ...] = ()
    policy_rules: tuple[PolicyRule, ...] = ()
    local_routes: tuple[Route, ...] = ()
    loopback_addresses: tuple[LoopbackAddress, ...] = ()
    nft_table: str = NFT_TABLE
    route_localnet: bool = False
    has_hosts: bool = False
    keeps_older: bool = False
    keeps_half_closed: bool = False

    def admitted_sets(self) -> dict[str, Family]:
        """Return the family of each set that meshnet's proxy fills, by name."""
        return {
            name: rule.family
            for rule in self.rules()
            if rule.family is not None and rule.family in self.families
            for match in rule.matches
            if (name := getattr(match, "admitted_set", ""))
        }

    def rules(self) -> tuple[SpecRule, ...]:
        return tuple(rule for chain in self.chains for rule in chain.rules)
