"""The seal: a packet that a spec proxies or rejects never leaves this host directly.

The judgement of a connection's first packet labels it SEALED before any NAT, and the last hook drops what has that
label. So it doesn't matter why a packet missed its proxy or its rejection. A packet without a conntrack entry can't be
labelled, so each one is judged and dropped on its own. All of this is in the mangle table, which changes in one step.

A connection that is older than the rules has an entry without labels, and keeps working.

If an older connection has no entry yet, ``core/reconciler/conntrack/older.py`` creates one.

The seal fails closed. Its rules are in POSTROUTING, and drop the packets that a connection's client sends.

A closed socket has no owner. Without a conntrack entry, its data is dropped if any user's would be.
"""

from __future__ import annotations

from collections.abc import Sequence

from meshnet.core.compiler.common import FROM_ELSEWHERE, preserves_source
from meshnet.core.compiler.draft import (
    FORWARD_CHAIN,
    INPUT_CHAIN,
    OUTPUT_CHAIN,
    POSTROUTING_CHAIN,
    PREROUTING_CHAIN,
    Draft,
)
from meshnet.core.compiler.intent.interception import outbound_captures
from meshnet.core.compiler.passes.capture_chain import CaptureChain, capture_label, chain_name
from meshnet.core.compiler.passes.tproxy import SELECTED_BY_MARK
from meshnet.core.model import labels
from meshnet.core.model.captures import Capture, CaptureList, Direction, Selector
from meshnet.core.model.cidr import LOCALHOST, Family
from meshnet.core.model.hooks import TableName
from meshnet.core.model.names import CHAIN_PREFIX, SEAL_DROPS
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.addresses import destination
from meshnet.core.rules.extensions.addrtype import AddressType
from meshnet.core.rules.extensions.connlabel import HasLabel, SetLabel, lacks_label
from meshnet.core.rules.extensions.connmark import has_connection_mark
from meshnet.core.rules.extensions.conntrack import in_direction, in_state
from meshnet.core.rules.extensions.icmp import TYPES_BY_NAME, IcmpType
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.owner import ALL_IDS, Owner
from meshnet.core.rules.extensions.protocol import TCP, Protocol
from meshnet.core.rules.extensions.tcp_flags import SYN, TcpFlags
from meshnet.core.rules.extensions.verdicts import Drop, Jump, Return
from meshnet.core.rules.match import Match, Target
from meshnet.core.rules.packet import ICMP

SEALED_ACTIONS = ("tproxy", "redirect", "reject")
JUDGE_CHAINS: dict[Direction, str] = {"in": f"{CHAIN_PREFIX}JUDGE_IN", "out": f"{CHAIN_PREFIX}JUDGE_OUT"}
SEAL_CHAIN = f"{CHAIN_PREFIX}SEAL"
UNLESS_PROXY_CHAIN = f"{CHAIN_PREFIX}SEAL_OUT"
CLOSED_CHAIN = f"{CHAIN_PREFIX}CLOSED"
EXIT_CHAIN = f"{CHAIN_PREFIX}EXIT"

ARRIVING = Interface("in", ("lo",), negated=True)
LEAVING = Interface("out", ("lo",), negated=True)
NEW = in_state("NEW")
WITHOUT_ENTRY = in_state("INVALID", "UNTRACKED")
ORIGINAL = in_direction("ORIGINAL")
REPLY = in_direction("REPLY")
NOT_JUDGED = (NEW, lacks_label(labels.SEEN))
FROM_HERE = AddressType("source", ("LOCAL",))


def seal_pod(draft: Draft) -> None:
    """Seal a pod with ``outbound.otherwise: reject``. Its nat rules redirect and reject as they do without a seal."""
    spec = replace(outbound_captures(draft.spec, draft.families), name="")
    captures = [capture for capture in spec.captures if capture.selector.direction == "out"]
    name = chain_name("out", 1, replace(spec, name="pod"))
    _begin_chain(draft, "out", "outbound.otherwise")
    _add(draft, JUDGE_CHAINS["out"], "out.seal.enter", [], Jump(name), "outbound.otherwise")
    chain = CaptureChain(draft, ("mangle", name), lambda _: Jump(SEAL_CHAIN, goto=True), _check_id)
    chain.exempt_proxies((spec,))
    chain.decide(captures, spec.name, "out.seal")
    add_seal(draft, (spec,))


def begin_judgement(draft: Draft, direction: Direction) -> None:
    """Start the chain that leads to the sealed specs' chains. A ``Host`` needs its first rule even without those."""
    specs = draft.intent.captures
    acting = _sealed_captures(specs, direction)
    if acting or any(spec.is_host for spec in specs):
        _begin_chain(draft, direction, acting[0].origin if acting else "rules")
    selectors = (capture.selector for spec in specs for capture in spec.captures)
    if acting and any(selector.destinations and selector.destinations.admitted for selector in selectors):
        # An unanswered flow is judged with each packet, and must outlast its address's entry. With a single label, one
        # spec's admission would take a first packet past the other specs.
        rule_id = f"{direction}.seal.stays-admitted"
        stay = SetLabel(labels.STAYS_ADMITTED)
        _add(draft, JUDGE_CHAINS[direction], rule_id, [HasLabel(labels.ADMITTED)], stay, acting[0].origin)


def _begin_chain(draft: Draft, direction: Direction, origin: str) -> None:
    chain = JUDGE_CHAINS[direction]
    if direction == "out":
        # Conntrack ignores neighbour discovery. Of the other ICMPv6 messages, a user can send only echo requests.
        not_echo = IcmpType((TYPES_BY_NAME[6]["echo-request"],), negated=True)
        discovery = [Protocol((ICMP[6],)), not_echo, in_state("UNTRACKED")]
        _add(draft, chain, "out.seal.discovery", discovery, Return(), origin, 6)
    _add(draft, chain, f"{direction}.seal.seen", [], SetLabel(labels.SEEN), origin)


def sealing_chain(draft: Draft, capture: Capture) -> str:
    """Return the chain that only seals a capture's connections. A spec can reject another's proxy, but not proxy it."""
    specs = draft.intent.captures
    if capture.action == "reject" or capture.selector.direction == "in" or len(specs) < 2:
        return SEAL_CHAIN
    draft = draft.limited_to(draft.intent.families)
    chain = UNLESS_PROXY_CHAIN
    if not draft.rules(("mangle", chain)):
        CaptureChain(draft, ("mangle", chain), lambda _: Return(), _check_id).exempt_proxies(specs)
        _add(draft, chain, "out.seal.proxied", [], Jump(SEAL_CHAIN, goto=True), capture.origin)
    return chain


def add_seal(draft: Draft, specs: Sequence[CaptureList]) -> None:
    """Send packets to the judgement, and stop the sealed ones at the exit. Call this after the specs' own chains."""
    arriving = _sealed_captures(specs, "in")
    local = _sealed_captures(specs, "out")
    origin = next((capture.origin for capture in (*arriving, *local)), "rules")
    has_hosts = any(spec.is_host for spec in specs)
    # Unless the judgement has a chain, these two jumps are pruned.
    _add(draft, PREROUTING_CHAIN, "in.seal.judge", [ARRIVING, NEW], Jump(JUDGE_CHAINS["in"]), origin)
    unknown = in_state("NEW", "INVALID", "UNTRACKED") if local else NEW
    _add(draft, OUTPUT_CHAIN, "out.seal.judge", [unknown], Jump(JUDGE_CHAINS["out"]), origin)
    if arriving:
        _judge_arriving_strays(draft, specs, origin)
        _stop_redirects(draft, arriving)
    if local:
        _judge_closed_sockets(draft, specs, JUDGE_CHAINS["out"], CLOSED_CHAIN)
    if arriving or local:
        _judge_skipped_local_packets(draft, specs, origin)
    if has_hosts and (arriving or local):
        _judge_reversed_connections(draft, origin, arriving=bool(arriving), local=bool(local))
    if has_hosts or local:  # connections outlast the rule that sealed them
        _add_exit(draft, origin, has_hosts=has_hosts)
    _add(draft, SEAL_CHAIN, "seal.label", [], SetLabel(labels.SEALED), origin)
    _add(draft, SEAL_CHAIN, "seal.labelled", [HasLabel(labels.SEALED)], Return(), origin)
    _add(draft, SEAL_CHAIN, SEAL_DROPS["untracked"], [], Drop(), origin)


def _add_exit(draft: Draft, origin: str, *, has_hosts: bool) -> None:
    """POSTROUTING sees the interface that a packet really leaves by, after every change of its mark and destination."""
    _add(draft, POSTROUTING_CHAIN, "post.seal.enter", [LEAVING, HasLabel(labels.SEALED)], Jump(EXIT_CHAIN), origin)
    escaped = SEAL_DROPS["escaped"]
    _add(draft, EXIT_CHAIN, escaped, [lacks_label(labels.BORROWED), ORIGINAL], Drop(), origin)
    _add(draft, EXIT_CHAIN, f"{escaped}-borrowed", [HasLabel(labels.BORROWED), REPLY], Drop(), origin)
    if has_hosts:
        _add(draft, POSTROUTING_CHAIN, f"{escaped}-marked", [LEAVING, *SELECTED_BY_MARK, ORIGINAL], Drop(), origin)
    # Once a redirected connection has lost its entry, the kernel answers the proxy's ::1 through the client's link.
    to_localhost = [destination((LOCALHOST[6],)), LEAVING]
    _add(draft, POSTROUTING_CHAIN, f"{escaped}-localhost", to_localhost, Drop(), origin, 6)


def _judge_arriving_strays(draft: Draft, specs: Sequence[CaptureList], origin: str) -> None:
    """Judge packets without an entry after routing, so that a proxy's socket can still take its own segments."""
    judge = Jump(JUDGE_CHAINS["in"])
    _add(draft, FORWARD_CHAIN, "forward.seal.judge-untracked", [WITHOUT_ENTRY], judge, origin)
    _add(draft, FORWARD_CHAIN, "forward.seal.judge-skipped", NOT_JUDGED, _late_judge(draft, specs, "in"), origin)
    exempt = [ARRIVING, Protocol((ICMP[6],), negated=True), in_state("UNTRACKED")]
    _add(draft, INPUT_CHAIN, "input.seal.judge-untracked", exempt, judge, origin)


def _judge_skipped_local_packets(draft: Draft, specs: Sequence[CaptureList], origin: str) -> None:
    """In iptables, another program's ACCEPT at the top of OUTPUT hides packets from the judgement."""
    rule_id = "post.seal.judge-skipped"
    judge = Jump(JUDGE_CHAINS["out"])
    # A pod's backends must also agree on a forwarded packet that forges the pod's address.
    add = _add_for_iptables if any(spec.is_host for spec in specs) else _add
    if _sealed_captures(specs, "out"):
        add(draft, POSTROUTING_CHAIN, rule_id, [LEAVING, WITHOUT_ENTRY, FROM_HERE], judge, origin)
        judge = _late_judge(draft, specs, "out")
    if not _sealed_captures(specs, "in"):  # only this label tells POSTROUTING that a packet isn't a local one
        add(draft, FORWARD_CHAIN, "forward.seal.seen", NOT_JUDGED, SetLabel(labels.SEEN), origin)
    _add_for_iptables(draft, POSTROUTING_CHAIN, rule_id, NOT_JUDGED, judge, origin)


def _late_judge(draft: Draft, specs: Sequence[CaptureList], direction: Direction) -> Jump:
    """Return a jump that judges a connection after NAT.

    DNAT hides the destination that the specs refer to. Such a connection is sealed if any of its sender's would be.
    """
    name = f"{CHAIN_PREFIX}MISSED_{direction.upper()}"
    step = f"{direction}.seal"
    origin = _sealed_captures(specs, direction)[0].origin
    judge = Jump(JUDGE_CHAINS[direction], goto=True)
    _add(draft, name, f"{step}.untranslated", [in_state("DNAT", negated=True)], judge, origin)
    _add(draft, name, f"{step}.seen-late", [], SetLabel(labels.SEEN), origin)
    by_sender = [_by_sender(spec, direction) for spec in specs]
    for number, spec in enumerate(by_sender, 1):
        if not spec.captures:
            continue
        view = draft.limited_to(spec.families)
        _add(view, name, f"{step}.translated", [], Jump(f"{name}{number}"), origin)
        chain = CaptureChain(view, ("mangle", f"{name}{number}"), lambda _: SetLabel(labels.SEALED), _check_id)
        chain.exempt_proxies((spec,) if direction == "out" else ())
        chain.decide(spec.captures, spec.name, step)
    if direction == "out":
        _judge_closed_sockets(draft, by_sender, name, f"{CLOSED_CHAIN}_NAT")
    return Jump(name)


def _by_sender(spec: CaptureList, direction: Direction) -> CaptureList:
    """Return a spec that rejects the senders of this one's sealed captures, for every destination."""
    captures = {_to_anywhere(capture.selector): capture for capture in _sealed_captures((spec,), direction)}
    rejections = (replace(capture, selector=selector, action="reject") for selector, capture in captures.items())
    return replace(spec, captures=tuple(rejections))


def _to_anywhere(selector: Selector) -> Selector:
    return replace(selector, destinations=None, ports=None)


def _judge_closed_sockets(draft: Draft, specs: Sequence[CaptureList], judge: str, closed: str) -> None:
    """Send closed sockets' segments from the chain ``judge`` to a new one, ``closed``.

    A closed socket still sends its data, but has no owner. Without an entry, treat it as anyone's.
    A segment with SYN comes from an open socket, or answers a connection.
    """
    for number, spec in enumerate(specs, 1):
        by_owner = [
            capture for capture in _sealed_captures((spec,), "out") if _as_anyone(capture.selector) != capture.selector
        ]
        captures = [_for_closed_sockets(capture) for capture in spec.captures if _can_select_closed_sockets(capture)]
        if not by_owner or all(capture.action == "direct" for capture in captures):
            continue
        origin = by_owner[0].origin
        name = f"{closed}{number}"
        if not draft.rules(("mangle", closed)):
            _add(draft, judge, "out.seal.closed", [TCP, TcpFlags(SYN, 0)], Jump(closed), origin)
            _add(draft, closed, "out.seal.owned", [Owner("uid", ALL_IDS)], Return(), origin)
        view = draft.limited_to(spec.families)
        _add(view, closed, "out.seal.closed-enter", [], Jump(name), origin)
        chain = CaptureChain(
            view, ("mangle", name), lambda capture: Jump(sealing_chain(draft, capture), goto=True), _check_id
        )
        chain.exempt_proxies((replace(spec, proxy=tuple(filter(_can_select_closed_sockets, spec.proxy))),))
        chain.decide(captures, spec.name, "out.seal")


def _can_select_closed_sockets(capture: Capture) -> bool:
    selector = capture.selector
    needs_owner = selector.among or not {selector.users, selector.groups} <= {None, ALL_IDS}
    exempts_an_owner = capture.action == "direct" and needs_owner
    return selector.direction == "out" and "tcp" in (selector.transports or ("tcp",)) and not exempts_an_owner


def _for_closed_sockets(capture: Capture) -> Capture:
    cgroups = capture.selector.cgroups if capture.action == "direct" else None
    selector = replace(_as_anyone(capture.selector), cgroups=cgroups)
    return replace(capture, selector=replace(selector, transports=selector.transports and ("tcp",)))


def _as_anyone(selector: Selector) -> Selector:
    return replace(selector, users=None, groups=None, cgroups=None, among=None)


def _judge_reversed_connections(draft: Draft, origin: str, *, arriving: bool, local: bool) -> None:
    """If a transparent proxy speaks first once conntrack has lost a connection, its client's packets become replies."""
    borrowed = [NEW, lacks_label(labels.SEALED), FROM_ELSEWHERE]
    _add(draft, JUDGE_CHAINS["out"], "out.seal.borrowed", borrowed, SetLabel(labels.BORROWED), origin)
    # A return path delivers such replies locally, and they may really be a server's.
    from_client = [HasLabel(labels.BORROWED), REPLY, lacks_label(labels.TPROXY)]
    path = draft.intent.return_path
    sidecar = draft.spec
    if path and path.uses_label:
        from_client.append(lacks_label(labels.RETURN_PATH))
    if (path and path.uses_mark) or preserves_source(sidecar) or sidecar.inbound.udp_active:
        from_client.append(replace(has_connection_mark(sidecar.marks.inbound_mark), negated=True))
    skipped = [*from_client, lacks_label(labels.SEALED)]
    if arriving:
        judge = Jump(JUDGE_CHAINS["in"])
        _add(draft, PREROUTING_CHAIN, "in.seal.judge-reply", [ARRIVING, *from_client], judge, origin)
        _add_for_iptables(draft, FORWARD_CHAIN, "forward.seal.judge-reply", skipped, judge, origin)
    if local:
        judge = Jump(JUDGE_CHAINS["out"])
        _add(draft, OUTPUT_CHAIN, "out.seal.judge-reply", from_client, judge, origin)
        _add_for_iptables(draft, POSTROUTING_CHAIN, "post.seal.judge-reply", [*skipped, FROM_HERE], judge, origin)


def _stop_redirects(draft: Draft, captures: Sequence[Capture]) -> None:
    """After one ICMP redirect, a client sends everything for that address to the next router, past these rules."""
    patterns = [capture.selector.interfaces for capture in captures]
    names = tuple(dict.fromkeys(name for names in patterns for name in names or ()))
    to_clients: list[Match] = [] if None in patterns else [Interface("out", names)]
    for family in draft.families:
        redirect = [*to_clients, Protocol((ICMP[family],)), IcmpType((TYPES_BY_NAME[family]["redirect"],))]
        _add(draft, POSTROUTING_CHAIN, SEAL_DROPS["redirect"], redirect, Drop(), captures[0].origin, family)


def _sealed_captures(specs: Sequence[CaptureList], direction: Direction) -> list[Capture]:
    captures = (capture for spec in specs if spec.is_sealed for capture in spec.captures)
    return [
        capture for capture in captures if capture.selector.direction == direction and capture.action in SEALED_ACTIONS
    ]


def _check_id(capture: Capture, name: str) -> str:
    """Return an id that keeps these rules out of the count of a capture's connections."""
    return f"out.seal.{capture_label(capture, name, 'check')}"


def _add_for_iptables(
    draft: Draft, chain: str, rule_id: str, matches: Sequence[Match], target: Target, origin: str
) -> None:
    """Add a rule that nftables doesn't need, because there no other program's ACCEPT skips meshnet's chains."""
    _add(draft, chain, rule_id, matches, target, origin)
    draft.limit_last_to_iptables(("mangle", chain))


def _add(
    draft: Draft,
    chain: str,
    rule_id: str,
    matches: Sequence[Match],
    target: Target,
    origin: str,
    family: Family | None = None,
) -> None:
    table: TableName = "mangle"
    draft.add((table, chain), rule_id, matches, target, origin, family)
