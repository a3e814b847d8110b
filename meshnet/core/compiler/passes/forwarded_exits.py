"""Judge arriving traffic by ``to.interfaces``, although the kernel routes it only after the first judgement.

Take a LAN that may only use a VPN::

    - {from: {interfaces: [lan0]}, to: {interfaces: [wg0]}, action: direct}
    - {from: {interfaces: [lan0]}, action: reject}

1. In PREROUTING, the exit is unknown. A connection that the first rule may exempt is judged by the later rules alone.
   The second one would reject it, so it is labelled DEFERRED instead. A rule for a proxy would take it at once.
2. In FORWARD, a deferred connection is judged again, by all rules. On its way to wg0, it passes and is bound to that
   interface. On any other, it is rejected.
3. In INPUT, a deferred connection is rejected, unless it is for meshnet's own proxy, which keeps to wg0 itself.
4. The last hook drops a deferred connection that no rule has bound, as when another program made it skip step 2.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import dropwhile
from typing import NamedTuple

from meshnet.core.compiler.draft import FORWARD_CHAIN, INPUT_CHAIN, Draft
from meshnet.core.compiler.passes import bound_interfaces
from meshnet.core.compiler.passes.capture_chain import CaptureChain, capture_label, decision_id
from meshnet.core.compiler.passes.seal import JUDGE_CHAINS, NEW, ORIGINAL, REPLY
from meshnet.core.compiler.passes.sender_chains import go_to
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
STEP = "in.capture"


class _Side(NamedTuple):
    """One end of a forwarded connection: the match for its packets, and the label that says that they are bound."""

    packets: Match
    label: int
    opposite_label: int


SIDES = (
    _Side(ORIGINAL, labels.CLIENT_BOUND, opposite_label=labels.SERVER_BOUND),
    _Side(REPLY, labels.SERVER_BOUND, opposite_label=labels.CLIENT_BOUND),
)


def judge(draft: Draft, spec: CaptureList, chain: Chain, target: Targets, exemption: Targets) -> None:
    """Fill a spec's chain for arriving traffic. ``target`` and ``exemption`` are as for a ``CaptureChain``."""
    _Judgement(draft, spec, target, exemption).add(chain)


class _Judgement:
    """One spec's chains for steps 1 and 2. ``status`` counts a connection only where a rule decides it for good."""

    def __init__(self, draft: Draft, spec: CaptureList, target: Targets, exemption: Targets) -> None:
        self._draft = draft
        self._name = spec.name
        self._number = [other.name for other in draft.intent.captures].index(spec.name) + 1
        self._captures = [capture for capture in spec.captures if capture.selector.direction == "in"]
        self._target = target
        self._exemption = exemption

    def add(self, chain: Chain) -> None:
        # A bound capture for names is a copy of a rule's, for DNS that another spec's proxy takes and seals anyway.
        of_rules = (capture for capture in self._captures if not capture.selector.among)
        from_first_interface_rule = list(dropwhile(lambda capture: not capture.is_bound, of_rules))
        later_rules = [capture for capture in from_first_interface_rule if not capture.is_bound]
        to_later_rules = self._add_unrouted(later_rules)
        self._add_before_routing(chain, to_later_rules)
        if rejection := next(filter(_rejects, later_rules), None):
            _add_shared_chains(self._draft, self._target(rejection), from_first_interface_rule[0].origin)
            self._add_after_routing()

    def _add_before_routing(self, chain: Chain, to_later_rules: Target) -> None:
        """Add all rules. One with ``to.interfaces`` matches whatever the exit is, and leads to the later rules."""

        def exemption(capture: Capture) -> Target:
            return to_later_rules if capture.is_bound else self._exemption(capture)

        any_exit = [replace(capture, selector=replace(capture.selector, exits=None)) for capture in self._captures]
        rule_id = _counting(lambda capture: not capture.is_bound)
        CaptureChain(self._draft, chain, self._target, rule_id, exemption).decide(any_exit, self._name, STEP)

    def _add_unrouted(self, later_rules: Sequence[Capture]) -> Target:
        """Add the chain in which the later rules defer instead of rejecting, and return the way there."""

        def target(capture: Capture) -> Target:
            return Jump(DEFER_CHAIN[1], goto=True) if _rejects(capture) else self._target(capture)

        chain: Chain = ("mangle", f"{CHAIN_PREFIX}UNROUTED{self._number}")
        rule_id = _counting(lambda capture: not _rejects(capture))
        CaptureChain(self._draft, chain, target, rule_id, self._exemption).decide(later_rules, self._name, STEP)
        return go_to(self._draft, chain)

    def _add_after_routing(self) -> None:
        """Add all rules with their exits. It is too late for any action but ``reject``."""

        def target(capture: Capture) -> Target:
            return self._target(capture) if _rejects(capture) else Return()

        chain: Chain = ("mangle", f"{ROUTED_CHAIN[1]}{self._number}")
        self._draft.add(ROUTED_CHAIN, f"{STEP}.routed", [], Jump(chain[1]), self._captures[0].origin, spec=self._name)
        rule_id = _counting(lambda capture: capture.is_bound or _rejects(capture))
        CaptureChain(self._draft, chain, target, rule_id).decide(self._captures, self._name, STEP)


def _rejects(capture: Capture) -> bool:
    return capture.action == "reject"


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


def _add_shared_chains(draft: Draft, reject: Target, origin: str) -> None:
    """Add the chain that defers a connection, and the one for step 3, unless another spec has."""
    if draft.rules(DEFER_CHAIN):
        return
    draft.add(DEFER_CHAIN, "in.seal.defer", [], SetLabel(labels.DEFERRED), origin)
    draft.add(DEFER_CHAIN, "in.seal.deferred", [IS_DEFERRED], Return(), origin)
    draft.add(DEFER_CHAIN, f"{SEAL_DROPS['untracked']}-deferred", [], Drop(), origin)
    # Of the programs that NAT or TPROXY may give the connection to, only meshnet's own proxy keeps the interface.
    captures = (capture for spec in draft.intent.captures for capture in spec.captures)
    ports = merge_ranges({(port, port) for capture in captures if capture.is_own_proxy for port in capture.ports})
    if ports:
        for transport in (TCP, UDP):
            to_proxy = [transport, Port("destination", ports), in_state("DNAT")]
            draft.add(DELIVERED_CHAIN, "input.seal.own-proxy", to_proxy, Return(), origin)
    draft.add(DELIVERED_CHAIN, "input.seal.not-forwarded", [], reject, origin)


def _binding_chain(draft: Draft, label: int, origin: str) -> str:
    """Return the chain that binds the packet's direction to an interface. Labels have room for only one direction."""
    chain: Chain = ("mangle", f"{CHAIN_PREFIX}BIND_IN{label}")
    if draft.rules(chain):
        return chain[1]
    for side in SIDES:
        matches = [side.packets, lacks_label(side.opposite_label)]
        for new_label in (label, side.label):
            draft.add(chain, f"forward.seal.bind-{new_label}", matches, SetLabel(new_label), origin)
    return chain[1]


def _counting(is_counted: Callable[[Capture], bool]) -> Callable[[Capture, str], str]:
    """Return the ids for a chain, of which ``status`` counts only those for which ``is_counted`` holds."""

    def rule_id(capture: Capture, name: str) -> str:
        return decision_id(capture, name) if is_counted(capture) else f"in.seal.{capture_label(capture, name, 'check')}"

    return rule_id
