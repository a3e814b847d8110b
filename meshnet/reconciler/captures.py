"""Which connections the rules of a plan have captured, on any backend. The spec that they came from isn't needed.

Conntrack remembers what the rules did with a connection's first packet. So a UDP exchange that began under earlier
rules continues under those until conntrack forgets it, and a captured connection needs the rules that carry it until it
ends.
"""

from __future__ import annotations

from meshnet.model.names import COMMENT_PREFIX
from meshnet.model.nft import UNKNOWN
from meshnet.model.ports import parse_decimal
from meshnet.model.value import replace, value
from meshnet.reconciler.restorable import own_part, own_rules

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import TypeVar

    from meshnet.kernel.conntrack import Entry
    from meshnet.model.nft import NftTable
    from meshnet.model.plan import Plan, TableText

    T = TypeVar("T", TableText, NftTable)

DNS = 53
NO_LISTENER = '.no-listener"'
DRAINED = f"{COMMENT_PREFIX}drained."
"""The comment of a rule that was a redirection, with the ports it led to: a second draining has to know which
connections are captured."""


@value
class Captures:
    """What tells a captured connection: the ports it was led to, and the (mark, mask) kept on it."""

    ports: frozenset[int]
    marks: frozenset[tuple[int, int]]

    def includes(self, entry: Entry) -> bool:
        """Whether a tracked connection is one that was captured, by its translation or its mark."""
        return self.leads_back(entry) or (entry.translated and entry.reply_port in self.ports)

    def leads_back(self, entry: Entry) -> bool:
        """Whether the application's answers to a client's address go to the sidecar, by the connection's mark."""
        return any(entry.mark & mask == mark for mark, mask in self.marks)


def captures_of(plan: Plan) -> Captures:
    """Return what tells the connections that the rules of a plan have captured."""
    ports: set[int] = set()
    marks: set[tuple[int, int]] = set()
    for rule in (rule for rule in plan.rules() if COMMENT_PREFIX in rule):
        ports |= set(_ports_of(rule))
        if (mark := _mark_of(rule)) is not None:
            marks.add(mark)
    return Captures(frozenset(ports), frozenset(marks))


def lost(before: Plan, after: Plan, connections: Callable[[], tuple[Entry, ...]]) -> int:
    """Return how many open connections have their answers led back by the rules of ``before`` and not of ``after``.

    What was translated goes on by itself. Conntrack is only asked if a mark goes.
    """
    old, new = captures_of(before), captures_of(after)
    if old.marks <= new.marks:
        return 0
    return sum(entry.open and old.leads_back(entry) and not new.leads_back(entry) for entry in connections())


def udp_ports(plan: Plan) -> frozenset[int]:
    """Return the ports to which UDP is redirected, also by what an istio-iptables run left, which lacks our comment."""
    ports = (set(_ports_of(rule)) for rule in plan.rules() if "-p udp" in rule or "l4proto udp" in rule)
    return frozenset[int]().union(*ports)


def stale(entry: Entry, before: frozenset[int], after: frozenset[int]) -> bool:
    """Whether UDP that conntrack remembers goes elsewhere than under rules that redirect to ``after``.

    ``before``: where earlier rules redirected to. An exchange that was direct goes on, unless it is a DNS query. The
    sidecar's own queries aren't translated either; forgotten, they go where they went.
    """
    if entry.protocol != 17:
        return False
    if not entry.translated:
        return entry.port == DNS and bool(after)
    return entry.reply_port in before and entry.reply_port not in after


def without_captures(plan: Plan) -> Plan:
    """Return the plan without rules that capture or refuse new connections, but with all that carry the old ones.

    A redirection becomes a return that remembers the ports; the rules that TPROXY or refuse are left out.
    """
    return replace(
        plan,
        tables=tuple(_drained(own_rules(table)) for table in plan.tables),
        nft=tuple(_drained(table) for table in map(own_part, plan.nft) if table is not None),
    )


def _drained(table: T) -> T:
    chains = (replace(chain, rules=tuple(filter(None, map(_drained_rule, chain.rules)))) for chain in table.chains)
    return replace(table, chains=tuple(chains))


def _drained_rule(rule: str) -> str:
    """Return a rule, or what is left of one that captures; empty if nothing is, or if it can't be written again."""
    words = rule.split()
    if UNKNOWN in rule or NO_LISTENER in rule or {"tproxy", "TPROXY", "reject", "REJECT"} & {*words}:
        return ""
    ports = _ports_of(rule)
    if not ports or COMMENT_PREFIX not in rule or DRAINED in rule:
        return rule
    matches = rule.partition(f'"{COMMENT_PREFIX}')[0]
    if " -j REDIRECT " in rule:
        return f'{matches}"{DRAINED}{ports[0]}-{ports[-1]}" -j RETURN'
    matches = matches.partition("redirect to ")[0]
    return f'{matches}return comment "{DRAINED}{ports[0]}-{ports[-1]}"'


def _ports_of(rule: str) -> range:
    """Return the ports after ``--to-ports`` or ``redirect to``, or those that a drained rule remembers."""
    words = rule.split()
    if DRAINED in rule:
        words = ["--to-ports", rule.partition(DRAINED)[2].partition('"')[0], ""]
    for name, cut in (("--to-ports", 0), ("redirect", 1)):
        if name in words[: -1 - cut]:
            first, _, last = words[words.index(name) + 1 + cut].removeprefix(":").partition("-")
            start, end = parse_decimal(first), parse_decimal(last or first)
            if start is not None and end is not None and end <= 65535:
                return range(start, end + 1)
    return range(0)


def _mark_of(rule: str) -> tuple[int, int] | None:
    """Return the (mark, mask) of the connections whose packets a rule marks."""
    words = rule.split()
    try:
        if "--restore-mark" in words and "connmark" in words:
            mark, _, mask = words[words.index("connmark") + 2].partition("/")
            return int(mark, 0), int(mask or "0xffffffff", 0)
        if "ct mark " in rule and " meta mark set " in rule:
            parts = rule.partition("ct mark ")[2].split()
            return (int(parts[3], 0), int(parts[1], 0)) if parts[0] == "&" else (int(parts[0], 0), 0xFFFFFFFF)
    except (ValueError, IndexError):  # somebody else's rule in a chain of ours
        return None
    return None
