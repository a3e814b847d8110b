"""Render a program for gVisor, whose netfilter has little more than what Istio's default rules use.

It lacks comments, ipsets, multiport and TCP flags, and older releases can't negate a port.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import product

from meshnet.core.compiler.draft import KEEP_NAT_RULE
from meshnet.core.model.names import COMMENT_PREFIX
from meshnet.core.model.plan import Plan, TableText
from meshnet.core.model.ranges import merge_ranges, subtract_ranges
from meshnet.core.model.routing import Route
from meshnet.core.model.value import replace
from meshnet.core.render.plan import render
from meshnet.core.rules.extensions.ports import Port
from meshnet.core.rules.match import Match
from meshnet.core.rules.program import Program, SpecRule

COMMENT = re.compile(f'-m comment --comment "{COMMENT_PREFIX}[^"]*" ?')


def render_for_gvisor(program: Program, backend: str, *, traced: bool) -> Plan:
    """Return a plan that treats new connections as ``render``'s does. Chain names alone mark its rules as meshnet's."""
    chains = tuple(
        replace(chain, rules=tuple(simple for rule in chain.rules for simple in _simple_rules(rule)))
        for chain in program.chains
    )
    # Its conntrack has no netlink interface and no sysctls.
    simple_program = replace(program, chains=chains, keeps_older=False, keeps_half_closed=False)
    plan = render(simple_program, backend, traced=traced, sets=False)
    # gVisor has no routing table for the route that marks an address as meshnet's.
    markers = {Route(entry.address, entry.table) for entry in program.loopback_addresses}
    routing = tuple(entry for entry in plan.routing if entry not in markers)
    return replace(plan, tables=tuple(map(_without_comments, plan.tables)), routing=routing)


def _simple_rules(rule: SpecRule) -> Iterator[SpecRule]:
    is_for_open_connections = rule.origin == "enrol" or rule.id == KEEP_NAT_RULE
    if not is_for_open_connections:  # a starting pod has none
        yield from (replace(rule, matches=matches) for matches in product(*map(_alternatives, rule.matches)))


def _alternatives(match: Match) -> list[Match]:
    """Split a list of ports, or its negation, into single ranges."""
    if not isinstance(match, Port):
        return [match]
    ranges = merge_ranges(match.ranges)
    if match.negated:
        ranges = subtract_ranges(((0, 65535),), ranges)
    return [Port(match.side, (ports,)) for ports in ranges]


def _without_comments(table: TableText) -> TableText:
    chains = tuple(replace(chain, rules=tuple(COMMENT.sub("", rule) for rule in chain.rules)) for chain in table.chains)
    entries = tuple(replace(entry, rule=COMMENT.sub("", entry.rule)) for entry in table.entries)
    return replace(table, chains=chains, entries=entries)
