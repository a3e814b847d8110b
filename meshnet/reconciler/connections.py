"""Work out which connections a plan's rules have intercepted, from the rule text alone, on any backend.

Conntrack records what the rules did with a connection's first packet. A UDP flow therefore keeps following the old
rules until its conntrack entry is deleted. An intercepted connection needs some of the rules until it closes, so they
are removed in two stages: "draining" first removes only the rules that act on new connections.
"""

from __future__ import annotations

from meshnet.model.names import COMMENT_PREFIX
from meshnet.model.nft import UNRECOGNISED_MARKER
from meshnet.model.ports import parse_decimal
from meshnet.model.value import replace, value
from meshnet.reconciler.restorable import restorable_iptables, restorable_nft

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import TypeVar

    from meshnet.kernel.conntrack import Entry
    from meshnet.model.nft import NftTable
    from meshnet.model.plan import Plan, TableText

    T = TypeVar("T", TableText, NftTable)

DNS_SERVER_PORT = 53
IPPROTO_UDP = 17
NO_LISTENER_COMMENT_SUFFIX = '.no-listener"'
DRAINED_COMMENT_PREFIX = f"{COMMENT_PREFIX}drained."
"""Comment prefix of a rule that replaces a redirect during a drain. The redirect's ports follow the prefix, so that a
second drain can still identify the intercepted connections."""


@value
class ConnectionMatcher:
    """Identifies intercepted connections by their redirect ``ports`` or their connection ``marks`` (mark, mask)."""

    ports: frozenset[int]
    marks: frozenset[tuple[int, int]]

    def matches(self, entry: Entry) -> bool:
        """Return whether a conntrack entry belongs to an intercepted connection."""
        return self.matches_mark(entry) or (entry.translated and entry.reply_port in self.ports)

    def matches_mark(self, entry: Entry) -> bool:
        """Return whether a connection has one of the marks that route the application's replies to the sidecar."""
        return any(entry.mark & mask == mark for mark, mask in self.marks)


def connection_matcher(plan: Plan) -> ConnectionMatcher:
    """Return the ports and marks that identify connections intercepted by a plan's rules."""
    ports: set[int] = set()
    marks: set[tuple[int, int]] = set()
    for rule in (rule for rule in plan.rules() if COMMENT_PREFIX in rule):
        ports |= set(_redirect_ports(rule))
        if (mark := _restored_mark(rule)) is not None:
            marks.add(mark)
    return ConnectionMatcher(frozenset(ports), frozenset(marks))


def count_broken_connections(before: Plan, after: Plan, connections: Callable[[], tuple[Entry, ...]]) -> int:
    """Count the open connections that break when the plan changes from ``before`` to ``after``.

    A connection breaks if its replies are routed by a mark that the new plan no longer handles. Connections redirected
    with NAT keep working. ``connections`` dumps conntrack, and is only called if a mark is being removed.
    """
    old, new = connection_matcher(before), connection_matcher(after)
    if old.marks <= new.marks:
        return 0
    return sum(entry.open and old.matches_mark(entry) and not new.matches_mark(entry) for entry in connections())


def udp_redirect_ports(plan: Plan) -> frozenset[int]:
    """Return the ports that a plan redirects UDP to, including in rules adopted from istio-iptables."""
    ports = (set(_redirect_ports(rule)) for rule in plan.rules() if "-p udp" in rule or "l4proto udp" in rule)
    return frozenset[int]().union(*ports)


def is_stale_udp_entry(entry: Entry, old_ports: frozenset[int], new_ports: frozenset[int]) -> bool:
    """Return whether a UDP conntrack entry must be deleted for the new rules to take effect.

    ``old_ports`` and ``new_ports`` are the ports that the old and the new rules redirect UDP to. An entry is stale if
    it is redirected to a port that is no longer used, or if it is a direct DNS query and UDP is now redirected. The
    second case includes the sidecar's own queries, but deleting those entries is harmless.
    """
    if entry.protocol != IPPROTO_UDP:
        return False
    if not entry.translated:
        return entry.port == DNS_SERVER_PORT and bool(new_ports)
    return entry.reply_port in old_ports and entry.reply_port not in new_ports


def draining_plan(plan: Plan) -> Plan:
    """Return a plan that keeps existing connections working, but no longer intercepts or rejects new ones.

    Each redirect becomes a RETURN rule that records the ports in its comment. TPROXY and REJECT rules are dropped.
    """
    return replace(
        plan,
        tables=tuple(_drained_table(restorable_iptables(table)) for table in plan.tables),
        nft=tuple(_drained_table(table) for table in map(restorable_nft, plan.nft) if table is not None),
    )


def _drained_table(table: T) -> T:
    """Return the table without the rules that intercept or reject new connections."""
    chains = (replace(chain, rules=tuple(filter(None, map(_drained_rule, chain.rules)))) for chain in table.chains)
    return replace(table, chains=tuple(chains))


def _drained_rule(rule: str) -> str:
    """Return the replacement for a rule during a drain, or "" to delete the rule.

    Redirects become RETURN rules. Rules that divert or reject new connections are deleted, as are rules that meshnet
    could not parse. All other rules are returned unchanged.
    """
    tokens = rule.split()
    if (
        UNRECOGNISED_MARKER in rule
        or NO_LISTENER_COMMENT_SUFFIX in rule
        or {"tproxy", "TPROXY", "reject", "REJECT"} & {*tokens}
    ):
        return ""
    ports = _redirect_ports(rule)
    if not ports or COMMENT_PREFIX not in rule or DRAINED_COMMENT_PREFIX in rule:
        return rule
    matches = rule.partition(f'"{COMMENT_PREFIX}')[0]
    if " -j REDIRECT " in rule:
        return f'{matches}"{DRAINED_COMMENT_PREFIX}{ports[0]}-{ports[-1]}" -j RETURN'
    matches = matches.partition("redirect to ")[0]
    return f'{matches}return comment "{DRAINED_COMMENT_PREFIX}{ports[0]}-{ports[-1]}"'


def _redirect_ports(rule: str) -> range:
    """Return the ports that a rule redirects to, or did before it was drained. Empty for any other rule."""
    tokens = rule.split()
    if DRAINED_COMMENT_PREFIX in rule:
        tokens = ["--to-ports", rule.partition(DRAINED_COMMENT_PREFIX)[2].partition('"')[0], ""]
    # The ports are the first token after `--to-ports` (iptables), or the second after `redirect` (nft).
    for keyword, offset in (("--to-ports", 1), ("redirect", 2)):
        if keyword in tokens[:-offset]:
            first, _, last = tokens[tokens.index(keyword) + offset].removeprefix(":").partition("-")
            start, end = parse_decimal(first), parse_decimal(last or first)
            if start is not None and end is not None and end <= 65535:
                return range(start, end + 1)
    return range(0)


def _restored_mark(rule: str) -> tuple[int, int] | None:
    """Return the (mark, mask) that a rule matches before it copies the connection mark to the packet.

    Returns None for any other kind of rule.
    """
    tokens = rule.split()
    try:
        if "--restore-mark" in tokens and "connmark" in tokens:
            mark, _, mask = tokens[tokens.index("connmark") + 2].partition("/")
            return int(mark, 0), int(mask or "0xffffffff", 0)
        if "ct mark " in rule and " meta mark set " in rule:
            parts = rule.partition("ct mark ")[2].split()  # either "& MASK == MARK ..." or "MARK ..."
            return (int(parts[3], 0), int(parts[1], 0)) if parts[0] == "&" else (int(parts[0], 0), 0xFFFFFFFF)
    except (ValueError, IndexError):  # a foreign rule in one of meshnet's chains
        return None
    return None
