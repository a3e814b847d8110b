"""Work out how a change of rules affects existing connections.

The functions inspect the rule text in a plan (meshnet's rules and routes), in either iptables or nftables syntax.

NAT is decided on a connection's first packet and stored in conntrack. A UDP flow therefore keeps following the old
rules until its conntrack entry is deleted.

A "drain" removes the rules in two stages. Rules that act on new connections go first. The rest stay until the
intercepted connections have closed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from meshnet.kernel.netlink.conntrack import Entry
from meshnet.model.names import COMMENT_PREFIX
from meshnet.model.nft import UNRECOGNISED_MARKER, NftTable
from meshnet.model.plan import Plan, TableText
from meshnet.model.ports import parse_decimal
from meshnet.model.value import replace, value
from meshnet.reconciler.restorable import restorable_iptables, restorable_nft

T = TypeVar("T", TableText, NftTable)

DNS_SERVER_PORT = 53
IPPROTO_UDP = 17
NO_LISTENER_COMMENT_SUFFIX = '.no-listener"'
DRAINED_COMMENT_PREFIX = f"{COMMENT_PREFIX}drained."
"""Comment prefix of a rule that replaces a redirect during a drain. The redirect's ports follow the prefix, so that a
second drain can still identify the intercepted connections."""


@value
class ConnectionMatcher:
    """Identifies intercepted connections in conntrack.

    ``ports`` are the proxy ports that connections are redirected to. ``marks`` holds (connection mark, mask) pairs.
    """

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
    meshnet_rules = [rule for rule in plan.rules() if COMMENT_PREFIX in rule]
    for rule in meshnet_rules:
        ports |= set(_redirect_ports(rule))
        if (mark := _restored_mark(rule)) is not None:
            marks.add(mark)
    return ConnectionMatcher(frozenset(ports), frozenset(marks))


def count_broken_connections(old_plan: Plan, new_plan: Plan, list_connections: Callable[[], tuple[Entry, ...]]) -> int:
    """Count the open connections that would break if ``new_plan`` replaced ``old_plan``.

    A connection breaks if its replies are routed by a mark that the new plan no longer handles. Connections redirected
    with NAT keep working.
    """
    old, new = connection_matcher(old_plan), connection_matcher(new_plan)
    if old.marks <= new.marks:  # the new plan still handles every old mark
        return 0
    return sum(entry.open and old.matches_mark(entry) and not new.matches_mark(entry) for entry in list_connections())


def udp_redirect_ports(plan: Plan) -> frozenset[int]:
    """Return the ports that a plan's rules redirect UDP to."""
    udp_rules = (rule for rule in plan.rules() if "-p udp" in rule or "l4proto udp" in rule)
    return frozenset(port for rule in udp_rules for port in _redirect_ports(rule))


def is_stale_udp_entry(entry: Entry, old_ports: frozenset[int], new_ports: frozenset[int]) -> bool:
    """Return whether a UDP conntrack entry must be deleted for the new rules to take effect.

    ``old_ports`` and ``new_ports`` are the ports that the old and the new rules redirect UDP to.
    """
    if entry.protocol != IPPROTO_UDP:
        return False
    if not entry.translated:
        # This flow was not redirected. If it is a DNS query, the new rules may need to redirect it.
        new_rules_redirect_udp = bool(new_ports)
        return entry.port == DNS_SERVER_PORT and new_rules_redirect_udp
    # A redirected flow is stale if the new rules no longer use its proxy port.
    return entry.reply_port in old_ports and entry.reply_port not in new_ports


def draining_plan(plan: Plan) -> Plan:
    """Return a plan that keeps existing connections working, but no longer intercepts or rejects new ones.

    Each redirect becomes a RETURN rule that records the ports in its comment. TPROXY and REJECT rules are deleted.
    Rules that meshnet doesn't recognise are also deleted, because writing them back would be unsafe.
    """
    return replace(
        plan,
        tables=tuple(_drained_table(restorable_iptables(table)) for table in plan.tables),
        nft=tuple(_drained_table(table) for table in map(restorable_nft, plan.nft) if table is not None),
    )


def _drained_table(table: T) -> T:
    """Return the table without the rules that intercept or reject new connections."""
    chains = []
    for chain in table.chains:
        replacements = (_rewrite_rule_for_drain(rule) for rule in chain.rules)
        chains.append(replace(chain, rules=tuple(rule for rule in replacements if rule)))
    return replace(table, chains=tuple(chains))


def _rewrite_rule_for_drain(rule: str) -> str:
    """Return the replacement for a rule during a drain, or "" to delete the rule.

    Redirects become RETURN rules. Rules that divert or reject new connections are deleted, as are rules that meshnet
    could not parse. All other rules are returned unchanged.
    """
    diverts_or_rejects = not {"tproxy", "TPROXY", "reject", "REJECT"}.isdisjoint(rule.split())
    is_drop_after_tproxy = NO_LISTENER_COMMENT_SUFFIX in rule  # drops new connections if the proxy isn't listening
    if diverts_or_rejects or is_drop_after_tproxy or UNRECOGNISED_MARKER in rule:
        return ""
    ports = _redirect_ports(rule)
    is_meshnet_redirect = bool(ports) and COMMENT_PREFIX in rule
    is_already_drained = DRAINED_COMMENT_PREFIX in rule
    if not is_meshnet_redirect or is_already_drained:
        return rule
    comment = f'"{DRAINED_COMMENT_PREFIX}{ports[0]}-{ports[-1]}"'
    before_comment, _, _ = rule.partition(f'"{COMMENT_PREFIX}')
    if " -j REDIRECT " in rule:
        return f"{before_comment}{comment} -j RETURN"
    nft_matches, _, _ = before_comment.partition("redirect to ")
    return f"{nft_matches}return comment {comment}"


def _redirect_ports(rule: str) -> range:
    """Return the ports that a rule redirects to, or an empty range if it isn't a redirect."""
    if DRAINED_COMMENT_PREFIX in rule:  # a drain disabled this redirect and saved its ports in the comment
        _, _, comment_tail = rule.partition(DRAINED_COMMENT_PREFIX)
        return _parse_port_range(comment_tail.partition('"')[0])
    tokens = rule.split()
    for keyword, offset in (("--to-ports", 1), ("redirect", 2)):  # "--to-ports 15001" or "redirect to :15001"
        if keyword not in tokens:
            continue
        port_index = tokens.index(keyword) + offset
        if port_index < len(tokens) and (ports := _parse_port_range(tokens[port_index])):
            return ports
    return range(0)


def _parse_port_range(text: str) -> range:
    """Parse "80", "80-90" or ":80". Return an empty range if the text is invalid."""
    first, _, last = text.removeprefix(":").partition("-")
    start, end = parse_decimal(first), parse_decimal(last or first)
    if start is None or end is None or end > 65535:
        return range(0)
    return range(start, end + 1)


def _restored_mark(rule: str) -> tuple[int, int] | None:
    """Return the (mark, mask) that a restore-mark rule tests for, or None for any other rule.

    A restore-mark rule copies the connection mark to the packet.
    """
    tokens = rule.split()
    try:
        if "--restore-mark" in tokens and "connmark" in tokens:
            mark, _, mask = tokens[tokens.index("connmark") + 2].partition("/")  # "connmark --mark MARK[/MASK]"
            return int(mark, 0), int(mask or "0xffffffff", 0)
        if "ct mark " in rule and " meta mark set " in rule:
            match rule.partition("ct mark ")[2].split():
                case ["&", mask, _operator, mark, *_]:
                    return int(mark, 0), int(mask, 0)
                case [mark, *_]:
                    return int(mark, 0), 0xFFFFFFFF
    except (ValueError, IndexError):  # another program's rule, in an unexpected format
        return None
    return None
