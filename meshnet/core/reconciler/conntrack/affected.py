"""Work out how a change of rules affects existing connections.

NAT is decided on a connection's first packet and stored in conntrack. A UDP flow therefore keeps following the old
rules until its conntrack entry is deleted.

A "drain" removes the rules in two stages. Rules that act on new connections go first. The rest stay until the
intercepted connections have closed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from socket import IPPROTO_TCP, IPPROTO_UDP

from meshnet.core.kernel.netlink.conntrack import Entry
from meshnet.core.model import labels
from meshnet.core.model.hooks import TableName
from meshnet.core.model.names import FORWARD_MARK, FORWARDING_CHAINS, MARK_MASK, rule_comment
from meshnet.core.model.nft import NftTable
from meshnet.core.model.plan import Plan, TableText, Traits
from meshnet.core.model.ports import MAX_PORT, parse_decimal
from meshnet.core.model.ranges import Ranges
from meshnet.core.model.rule_id import NO_LISTENER_SUFFIX, RuleId
from meshnet.core.model.value import replace, value
from meshnet.core.reconciler.restorable import restorable_iptables, restorable_nft, without_missing_cgroups
from meshnet.core.render.iptables import format_rules
from meshnet.core.render.traits import traits_of
from meshnet.core.rules.extensions.connlabel import HasLabel
from meshnet.core.rules.extensions.connmark import HasConnectionMark, SetConnectionMark, restores_mark
from meshnet.core.rules.extensions.mark import SetMark
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.extensions.ports import Port
from meshnet.core.rules.extensions.protocol import Protocol
from meshnet.core.rules.extensions.reject import Reject
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.extensions.verdicts import Jump, Return
from meshnet.core.rules.iptables import iptables_rule
from meshnet.core.rules.nftables import nft_rule
from meshnet.core.rules.parsing import RuleSyntaxError
from meshnet.core.rules.ruleset import Rule

DNS_SERVER_PORT = 53
SEEN_REPLY = 2  # IPS_SEEN_REPLY
ANY_NAT = 0x30  # IPS_NAT_MASK
SYN_SENT = 1  # TCP_CONNTRACK_SYN_SENT
JUDGE_CHAINS = ("_judge_in", "_judge_out", "_missed_in", "_missed_out")
SELECT_RULES = "mangle.select"
INBOUND_TAG_RULE = "mangle.in.tproxy.tag"
UDP_DELIVERY_RULES = "mangle.in.gateway.deliver-udp"
DRAINED = "drained"
"""Stands for the table in the id of a rule that replaces a redirect during a drain. The step is the redirect's ports,
so that a second drain can still identify the intercepted connections."""


@value
class ConnectionMatcher:
    """Identifies intercepted connections in conntrack.

    ``ports`` are the proxy ports that connections are redirected to. ``marks`` holds (connection mark, mask) pairs.
    Each of ``labels`` has the bits of conntrack labels that a connection must all have.
    """

    ports: frozenset[int]
    marks: frozenset[tuple[int, int]]
    labels: frozenset[int] = frozenset()

    def matches(self, entry: Entry) -> bool:
        """Return whether a conntrack entry belongs to an intercepted connection."""
        return self.matches_mark(entry) or (entry.translated and entry.reply_port in self.ports)

    def matches_mark(self, entry: Entry) -> bool:
        """Return whether a connection has one of the marks or labels by which its packets are routed."""
        has_mark = any(entry.mark & mask == mark for mark, mask in self.marks)
        return has_mark or any(entry.labels & bits == bits for bits in self.labels)


def connection_matcher(plan: Plan) -> ConnectionMatcher:
    """Return the ports and marks that identify connections intercepted by a plan's rules."""
    own_rules = (rule for rule in parsed_rules(plan, "nat") if rule.id)
    ports = frozenset(port for rule in own_rules for port in _redirect_ports(rule))
    return ConnectionMatcher(ports, _restored_marks(plan), _routed_labels(plan))


def count_broken_connections(old_plan: Plan, new_plan: Plan, list_connections: Callable[[], tuple[Entry, ...]]) -> int:
    """Count the open connections that would break if ``new_plan`` replaced ``old_plan``.

    A connection breaks if its replies are routed by a mark that the new plan no longer handles. Connections redirected
    with NAT keep working.
    """
    old = _routed_connections(old_plan)
    new = _routed_connections(new_plan)
    if old.marks <= new.marks and old.labels <= new.labels:  # the new plan still handles every old mark
        return 0
    return sum(entry.open and old.matches_mark(entry) and not new.matches_mark(entry) for entry in list_connections())


def _routed_connections(plan: Plan) -> ConnectionMatcher:
    """Return a matcher for the connections whose packets the plan routes by a mark or a label."""
    return ConnectionMatcher(frozenset(), _restored_marks(plan), _routed_labels(plan))


def stranded_tcp_entries(
    old_plan: Plan, new_plan: Plan, list_connections: Callable[[], tuple[Entry, ...]]
) -> list[Entry]:
    """Return the entries that TPROXY no longer serves, and that would lead a SYN past the new plan's NAT.

    NAT never looks at a connection twice, so it misses a SYN that is sent again or that reuses the ports.
    """
    served = _tcp_tproxy_marks(old_plan)
    if not served:
        return []
    abandoned = served - _tcp_tproxy_marks(new_plan)
    if not abandoned:
        return []
    has_nat = any(isinstance(rule.target, Translate) for rule in parsed_rules(new_plan, "nat"))
    marked = ConnectionMatcher(frozenset(), frozenset(filter(None, abandoned)))
    tagged = _inbound_tags(old_plan)
    labelled = _abandoned_ports(old_plan, new_plan, IPPROTO_TCP)
    still_routes = labels.label_bits(labels.TPROXY) in _routed_labels(new_plan)

    def is_stranded(entry: Entry) -> bool:
        is_waiting = entry.tcp_state == SYN_SENT
        if labelled.matches_mark(entry):  # its labels would keep it from another port too
            return is_waiting or not (entry.open and still_routes)
        # An answered inbound connection reaches its socket without TPROXY, so only unanswered ones are judged again.
        may_be_inbound = not entry.mark & MARK_MASK or tagged.matches_mark(entry)
        is_waiting_inbound = None in abandoned and is_waiting and may_be_inbound
        return has_nat and (marked.matches_mark(entry) or is_waiting_inbound)

    untranslated = (
        entry for entry in list_connections() if entry.protocol == IPPROTO_TCP and not entry.status & ANY_NAT
    )
    return list(filter(is_stranded, untranslated))


def _inbound_tags(plan: Plan) -> ConnectionMatcher:
    """Return the connection mark that a pod's inbound TPROXY sets."""
    targets = (rule.target for rule in parsed_rules(plan, "mangle") if rule.id == INBOUND_TAG_RULE)
    marks = ((target.number, target.mask) for target in targets if isinstance(target, SetConnectionMark))
    return ConnectionMatcher(frozenset(), frozenset(marks))


def _tcp_tproxy_marks(plan: Plan) -> set[tuple[int, int] | None]:
    """Return each (connection mark, mask) that TPROXY serves for TCP. None stands for a rule that tests no mark."""
    marks: set[tuple[int, int] | None] = set()
    for rule in _tproxy_rules(plan, IPPROTO_TCP):
        if rule.id.follows_capture:  # a shortcut, which no connection depends on
            continue
        if tested := _tested_marks(rule):
            marks.update(tested)
        elif not _required_labels(rule):
            marks.add(None)
    return marks


def _tproxy_rules(plan: Plan, protocol: int) -> Iterator[Rule]:
    for rule in parsed_rules(plan, "mangle"):
        if isinstance(rule.target, Tproxy) and Protocol((protocol,)) in rule.matches:
            yield rule


def _tested_marks(rule: Rule) -> list[tuple[int, int]]:
    """Return each (connection mark, mask) that a rule tests."""
    tests = [match for match in rule.matches if isinstance(match, HasConnectionMark)]
    return [(number, test.mask) for test in tests for number in test.numbers]


def _abandoned_ports(old_plan: Plan, new_plan: Plan, protocol: int) -> ConnectionMatcher:
    """Return the labels of the ports to which TPROXY no longer delivers a protocol."""
    old = {_required_labels(rule) for rule in _tproxy_rules(old_plan, protocol)}
    new = {_required_labels(rule) for rule in _tproxy_rules(new_plan, protocol)}
    abandoned = old - new
    abandoned.discard(0)  # no labels at all, which every connection would match
    return ConnectionMatcher(frozenset(), frozenset(), frozenset(abandoned))


def _required_labels(rule: Rule) -> int:
    """Return the bits of the conntrack labels that a rule requires, or 0."""
    numbers = (match.number for match in rule.matches if isinstance(match, HasLabel) and not match.negated)
    return labels.label_bits(*numbers)


def udp_redirect_ports(plan: Plan) -> frozenset[int]:
    """Return the ports that a plan's rules redirect UDP to."""
    udp_rules = (rule for rule in parsed_rules(plan, "nat") if Protocol((IPPROTO_UDP,)) in rule.matches)
    return frozenset(port for rule in udp_rules for port in _redirect_ports(rule))


def abandoned_udp_marks(old_plan: Plan, new_plan: Plan) -> ConnectionMatcher:
    """Return the marks and labels of the flows that TPROXY gave to a port which it no longer uses for them.

    A rejected flow is among them, because it keeps its label even when no rule rejects it any more.
    """
    abandoned = _udp_deliveries(old_plan) - _udp_deliveries(new_plan)
    marks = frozenset(mark for mark, _ in abandoned)
    port_labels = _abandoned_ports(old_plan, new_plan, IPPROTO_UDP).labels
    return ConnectionMatcher(frozenset(), marks, port_labels | {labels.label_bits(labels.REJECTED)})


def _udp_deliveries(plan: Plan) -> set[tuple[tuple[int, int], int]]:
    """Return each (connection mark, mask) that TPROXY delivers datagrams by, with the proxy's port."""
    deliveries = set()
    for rule in parsed_rules(plan, "mangle"):
        if isinstance(rule.target, Tproxy) and rule.id.is_within(UDP_DELIVERY_RULES):
            for mark in _tested_marks(rule):
                deliveries.add((mark, rule.target.port))
    return deliveries


def stale_forwarded_flows(old_plan: Plan, new_plan: Plan, entries: list[Entry]) -> list[Entry]:
    """Return the UDP flows to judge again because ``action: forward`` changed. A game's client never pauses."""
    old = _forwarding_rules(old_plan)
    new = _forwarding_rules(new_plan)
    if {(rule.matches, rule.target) for rule in old} == {(rule.matches, rule.target) for rule in new}:
        return []
    ports = [span for rule in new for span in _selected_ports(rule)]

    def is_waiting(entry: Entry) -> bool:
        return not entry.status & SEEN_REPLY and any(first <= entry.port <= last for first, last in ports)

    def is_forwarded(entry: Entry) -> bool:
        return entry.has_label(labels.FORWARDED) or entry.mark & MARK_MASK == FORWARD_MARK

    return [entry for entry in entries if is_forwarded(entry) or is_waiting(entry)]


def _selected_ports(rule: Rule) -> Ranges:
    for match in rule.matches:
        if isinstance(match, Port):
            return match.ranges
    return ((1, MAX_PORT),)


def _forwarding_rules(plan: Plan) -> list[Rule]:
    """Return the rules that select connections for ``forward``. The chain that they go to is named after the server."""
    jumps = ((rule, rule.target.chain) for rule in parsed_rules(plan, "nat") if isinstance(rule.target, Jump))
    return [rule for rule, chain in jumps if chain.startswith(FORWARDING_CHAINS)]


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

    Each redirect becomes a RETURN rule that records the ports in its comment. Rules that reject or select for TPROXY
    are deleted. Rules that meshnet doesn't recognise are also deleted, because writing them back would be unsafe.
    """
    plan = without_missing_cgroups(plan, unchanged=Plan())
    return replace(
        plan,
        tables=tuple(_drained_iptables(restorable_iptables(table)) for table in plan.tables),
        nft=tuple(_drained_nft(table) for table in map(restorable_nft, plan.nft) if table is not None),
    )


def _drained_iptables(table: TableText) -> TableText:
    def drain(text: str) -> str:
        rule = iptables_rule.parse_rule(text, table.family)
        if comment := _drained_comment(rule):
            (text,) = format_rules(rule.matches, Return(), comment, table.family)
        return "" if _diverts_or_rejects(rule) else text

    return replace(
        table,
        chains=tuple(replace(chain, rules=tuple(filter(None, map(drain, chain.rules)))) for chain in table.chains),
    )


def _drained_nft(table: NftTable) -> NftTable:
    sets = {nft_set.name: nft_set for nft_set in table.sets}

    def drain(text: str) -> str:
        _, rule = nft_rule.parse_rule(text, sets)
        if comment := _drained_comment(rule):
            matches, _, _ = text.removesuffix(f'"{rule.comment}"').rpartition("redirect to ")
            return f'{matches}return comment "{comment}"'
        return "" if _diverts_or_rejects(rule) else text

    return replace(
        table,
        chains=tuple(replace(chain, rules=tuple(filter(None, map(drain, chain.rules)))) for chain in table.chains),
    )


def _diverts_or_rejects(rule: Rule) -> bool:
    """Return whether a rule selects new connections for TPROXY or rejects them, so that a drain deletes it."""
    if isinstance(rule.target, Tproxy) or rule.id.suffix == NO_LISTENER_SUFFIX:
        # With a connection mark or a label, TPROXY serves the connections that were selected earlier.
        return not any(isinstance(match, HasConnectionMark | HasLabel) for match in rule.matches)
    selects = isinstance(rule.target, SetConnectionMark) and rule.id.is_within(SELECT_RULES)
    judges = isinstance(rule.target, Jump) and rule.target.chain.lower().endswith(JUDGE_CHAINS)
    return selects or judges or rule.id == INBOUND_TAG_RULE or isinstance(rule.target, Reject)


def _drained_comment(rule: Rule) -> str:
    """Return the comment for the rule that replaces one of meshnet's redirects, or "" for any other rule."""
    ports = _redirect_ports(rule)
    if ports and isinstance(rule.target, Translate) and rule.id:
        return rule_comment(RuleId.in_table(DRAINED, f"{ports[0]}-{ports[-1]}"))
    return ""


def read_traits(plan: Plan) -> Traits:
    """Return the traits of a plan that was read from the kernel."""
    names = dict.fromkeys(table.table for table in plan.tables)
    iptables = (rule for name in names for rule in parsed_rules(Plan(plan.tables), name))
    return traits_of([*iptables, *parsed_rules(Plan(nft=plan.nft), "nat")])


def parsed_rules(plan: Plan, iptables_table: TableName) -> Iterator[Rule]:
    """Yield the rules of one iptables table, and all nftables rules."""
    for table in plan.tables:
        if table.table != iptables_table:
            continue
        texts = [entry.rule for entry in table.entries] + [text for chain in table.chains for text in chain.rules]
        for text in texts:
            with suppress(RuleSyntaxError):  # another program put this rule in meshnet's chain
                yield from iptables_rule.parse_rules(text, table.family)
    for nft_table in plan.nft:
        sets = {nft_set.name: nft_set for nft_set in nft_table.sets}
        yield from (nft_rule.parse_rule(text, sets)[1] for chain in nft_table.chains for text in chain.rules)


def _redirect_ports(rule: Rule) -> range:
    """Return the ports that a rule redirects to, or did before a drain."""
    match rule.target:
        case Translate(kind="REDIRECT", ports=(first, last)):
            return range(first, last + 1)
        case Return() if rule.id.table == DRAINED:
            low, _, high = rule.id.step.partition("-")
            start = parse_decimal(low)
            end = parse_decimal(high or low)
            if start is not None and end is not None and end <= MAX_PORT:
                return range(start, end + 1)
    return range(0)


def _restored_marks(plan: Plan) -> frozenset[tuple[int, int]]:
    """Return each (connection mark, mask) that meshnet's rules copy to packets."""
    return frozenset(
        (number, match.mask)
        for rule in parsed_rules(plan, "mangle")
        if rule.id and restores_mark(rule)
        for match in rule.matches
        if isinstance(match, HasConnectionMark) and not match.negated
        for number in match.numbers
    )


def _routed_labels(plan: Plan) -> frozenset[int]:
    """Return each combination of labels for which meshnet's rules set a packet mark."""
    marking_rules = (rule for rule in parsed_rules(plan, "mangle") if rule.id and isinstance(rule.target, SetMark))
    combinations = frozenset(_required_labels(rule) for rule in marking_rules)
    return combinations - {0}
