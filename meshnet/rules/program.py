"""The program: what a spec means as rules and routes, before it is written for one backend.

A rule that names addresses belongs to their family; every other rule holds for each family of the program. A match with
several values is one match (any of them; negated: none of them): a backend writes one rule for each value, or a set.
"""

from __future__ import annotations

from meshnet.model.names import NFT_TABLE
from meshnet.model.value import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.model.cidr import Cidr, Family
    from meshnet.model.hooks import Hook, TableName
    from meshnet.model.routing import PolicyRule, Route
    from meshnet.rules.match import Match, Target


@value
class SpecRule:
    """A rule that a spec asks for. ``id`` names table, direction, pass and step; ``origin`` is the field of the
    spec."""

    id: str
    matches: tuple[Match, ...]
    target: Target
    origin: str
    family: Family | None = None

    def applies_to(self, family: Family) -> bool:
        return self.family is None or self.family == family


@value
class SpecChain:
    table: TableName
    name: str
    rules: tuple[SpecRule, ...]


@value
class Entry:
    """A rule in a built-in chain, the way into ours; ``first``: before what others have there, else after it."""

    table: TableName
    hook: Hook
    rule: SpecRule
    first: bool = True


@value
class LoopbackAddress:
    """An address that must be on ``lo``, since a socket can't bind it otherwise."""

    address: Cidr
    table: int


@value
class Program:
    """Everything that has to be in a namespace for one spec; the order of chains and rules is the order of meaning.

    ``nft_table``: what the table is called, where there is one table for all of it. ``route_localnet``: whether the
    kernel has to route 127.0.0.0/8 by other interfaces than ``lo``.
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

    def rules(self) -> tuple[SpecRule, ...]:
        return tuple(rule for chain in self.chains for rule in chain.rules)
