"""Judge arriving traffic by ``to.interfaces``, although the kernel routes it only after the first judgement.

A connection that such a rule may exempt is first judged without it. If that would reject it, it is labelled DEFERRED
instead, and judged again in FORWARD. The last hook drops a deferred connection that no rule has bound to an interface.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from meshnet.core.compiler.draft import FORWARD_CHAIN, INPUT_CHAIN, Draft
from meshnet.core.compiler.passes import bound_interfaces
from meshnet.core.compiler.passes.capture_chain import CaptureChain, capture_label, decision_id
from meshnet.core.compiler.passes.seal import JUDGE_CHAINS, NEW, ORIGINAL, REPLY
from meshnet.core.model import labels
from meshnet.core.model.captures import Capture, CaptureList
from meshnet.core.model.hooks import TableName
from meshnet.core.model.names import CHAIN_PREFIX, SEAL_DROPS
from meshnet.core.model.ranges import merge_ranges
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.connlabel import HasLabel, SetLabel, lacks_label
from meshnet.core.rules.extensions.connmark import has_connection_mark
from meshnet.core.rules.extensions.conntrack import in_state
from meshnet.core.rules.extensions.ports import Port
from meshnet.core.rules.extensions.protocol import TCP, UDP
from meshnet.core.rules.extensions.verdicts import Drop, Jump, Return
from meshnet.core.rules.match import Match, Target

Chain = tuple[TableName, str]
Targets = Callable[[Capture], Target]
DEFER_CHAIN: Chain = ("mangle", f"{CHAIN_PREFIX}DEFER")
ROUTED_CHAIN: Chain = ("mangle", f"{CHAIN_PREFIX}ROUTED")
DELIVERED_CHAIN: Chain = ("mangle", f"{CHAIN_PREFIX}DELIVERED")
IS_DEFERRED = HasLabel(labels.DEFERRED)


def judge(draft: Draft, spec: CaptureList, chain: Chain, target: Targets, exemption: Targets) -> None:
    """Fill a spec's chain for arriving traffic. ``target`` and ``exemption`` are as for a ``CaptureChain``."""
    captures = [capture for capture in spec.captures if capture.selector.direction == "in"]
    number = [captures.name for captures in draft.intent.captures].index(spec.name) + 1
    unrouted: Chain = ("mangle", f"{CHAIN_PREFIX}UNROUTED{number}")
    later = captures[[capture.is_bound for capture in captures].index(True) :]

    def defer(capture: Capture) -> Target:
        return Jump(DEFER_CHAIN[1], goto=True) if capture.action == "reject" else target(capture)

    def postpone(capture: Capture) -> Target:
        if not capture.is_bound:
            return exemption(capture)
        return Jump(unrouted[1], goto=True) if draft.rules(unrouted) else Return()

    without_exits = CaptureChain(
        draft, unrouted, defer, _counting(lambda capture: capture.action != "reject"), exemption
    )
    without_exits.decide([capture for capture in later if not capture.is_bound], spec.name, "in.capture")
    any_exit = [replace(capture, selector=replace(capture.selector, exits=None)) for capture in captures]
    first = CaptureChain(draft, chain, target, _counting(lambda capture: not capture.is_bound), postpone)
    first.decide(any_exit, spec.name, "in.capture")
    if rejection := next((capture for capture in later if capture.action == "reject"), None):
        _add_shared_chains(draft, target(rejection), later[0].origin)
        _judge_routed(draft, ("mangle", f"{ROUTED_CHAIN[1]}{number}"), spec.name, captures, target)


def add_entries(draft: Draft) -> None:
    """Bind the forwarded connections, and judge the deferred ones. Call this after the seal's own late judgements."""
    if not draft.rules(DEFER_CHAIN):
        return
    origin = draft.rules(DEFER_CHAIN)[0].origin
    forward: Chain = ("mangle", FORWARD_CHAIN)
    bound_interfaces.add_check(draft, origin)
    draft.add(forward, "forward.seal.judge-routed", [IS_DEFERRED, NEW], Jump(ROUTED_CHAIN[1]), origin)
    draft.add(("mangle", INPUT_CHAIN), "input.seal.delivered", [IS_DEFERRED, NEW], Jump(DELIVERED_CHAIN[1]), origin)
    _reject_before_tproxy(draft, origin)

    def bind(capture: Capture) -> Target:
        return Jump(_binding_chain(draft, bound_interfaces.label_for(draft, capture), capture.origin))

    for spec in draft.intent.captures:
        captures = bound_interfaces.by_sender(spec, "in")
        CaptureChain(draft, forward, bind, _counting(lambda _: False), bind).decide(captures, spec.name, "in.seal")


def _reject_before_tproxy(draft: Draft, origin: str) -> None:
    """Reject the deferred connections that another spec selects for TPROXY.

    INPUT is too late: TPROXY drops a packet without a listener, and the kernel can't refuse one for a foreign address.
    """
    selections: list[Match] = [
        has_connection_mark(spec.tproxy_mark) if spec.tproxy_mark else HasLabel(labels.TPROXY)
        for spec in draft.intent.captures
        if any(capture.action == "tproxy" and capture.selector.direction == "in" for capture in spec.captures)
    ]
    chain: Chain = ("mangle", JUDGE_CHAINS["in"])
    for selected in dict.fromkeys(selections):
        draft.add(chain, "in.seal.not-routed", [IS_DEFERRED, selected, NEW], Jump(DELIVERED_CHAIN[1]), origin)


def _judge_routed(draft: Draft, chain: Chain, name: str, captures: Sequence[Capture], target: Targets) -> None:
    def reject(capture: Capture) -> Target:
        return target(capture) if capture.action == "reject" else Return()

    draft.add(ROUTED_CHAIN, "in.capture.routed", [], Jump(chain[1]), captures[0].origin, spec=name)
    rule_id = _counting(lambda capture: capture.is_bound or capture.action == "reject")
    CaptureChain(draft, chain, reject, rule_id).decide(captures, name, "in.capture")


def _add_shared_chains(draft: Draft, reject: Target, origin: str) -> None:
    if draft.rules(DEFER_CHAIN):
        return
    draft.add(DEFER_CHAIN, "in.seal.defer", [], SetLabel(labels.DEFERRED), origin)
    draft.add(DEFER_CHAIN, "in.seal.deferred", [IS_DEFERRED], Return(), origin)
    draft.add(DEFER_CHAIN, f"{SEAL_DROPS['untracked']}-deferred", [], Drop(), origin)
    # Of the programs that NAT or TPROXY may give the connection to, only meshnet's own proxy keeps the interface.
    captures = (capture for spec in draft.intent.captures for capture in spec.captures)
    ports = merge_ranges((capture.port, capture.port) for capture in captures if capture.is_own_proxy)
    if ports:
        for transport in (TCP, UDP):
            to_proxy = [transport, Port("destination", ports), in_state("DNAT")]
            draft.add(DELIVERED_CHAIN, "input.seal.own-proxy", to_proxy, Return(), origin)
    draft.add(DELIVERED_CHAIN, "input.seal.not-forwarded", [], reject, origin)


def _binding_chain(draft: Draft, label: int, origin: str) -> str:
    """Return the chain that binds the packet's direction to an interface. Labels have room for only one direction."""
    chain: Chain = ("mangle", f"{CHAIN_PREFIX}BIND_IN{label}")
    sides = ((ORIGINAL, labels.CLIENT_BOUND, labels.SERVER_BOUND), (REPLY, labels.SERVER_BOUND, labels.CLIENT_BOUND))
    if not draft.rules(chain):
        for direction, side, other in sides:
            for new_label in (label, side):
                step = f"forward.seal.bind-{new_label}"
                draft.add(chain, step, [direction, lacks_label(other)], SetLabel(new_label), origin)
    return chain[1]


def _counting(is_counted: Callable[[Capture], bool]) -> Callable[[Capture, str], str]:
    """Return the ids for a chain. ``status`` counts a connection only where a rule decides it for good."""

    def rule_id(capture: Capture, name: str) -> str:
        return decision_id(capture, name) if is_counted(capture) else f"in.seal.{capture_label(capture, name, 'check')}"

    return rule_id
