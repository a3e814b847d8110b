"""Keep a connection on the interface for which ``to.interfaces`` let it pass.

Only a connection's first packet is judged. When a VPN goes down, the later ones would follow the next best route. So
each interface has a conntrack label, and the last hook drops a labelled packet that is about to leave through another.
"""

from __future__ import annotations

from meshnet.core.compiler.draft import OUTPUT_CHAIN, POSTROUTING_CHAIN, Draft
from meshnet.core.compiler.passes.capture_chain import CaptureChain, capture_label
from meshnet.core.compiler.passes.seal import LEAVING, ORIGINAL, REPLY
from meshnet.core.model import labels
from meshnet.core.model.captures import Capture, CaptureList, Direction, Selector
from meshnet.core.model.hooks import TableName
from meshnet.core.model.names import CHAIN_PREFIX, SEAL_DROPS
from meshnet.core.model.reply_links import assign_slots
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.connlabel import HasLabel, SetLabel, lacks_label
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.verdicts import Drop, Jump, Return

CHECK_CHAIN: tuple[TableName, str] = ("mangle", f"{CHAIN_PREFIX}BOUND")
UNJUDGED_CHAIN: tuple[TableName, str] = ("mangle", f"{CHAIN_PREFIX}BIND_OPEN")


def binding_chain(draft: Draft, capture: Capture) -> str:
    """Return the mangle chain that binds a connection to the capture's interface, and add it if it is new."""
    draft = draft.limited_to(draft.intent.families)
    origin = capture.origin
    label = label_for(draft, capture)
    chain: tuple[TableName, str] = ("mangle", f"{CHAIN_PREFIX}BIND{label}")
    if not draft.rules(chain):
        draft.add(chain, f"out.seal.bind-{label}", [], SetLabel(label), origin)
        draft.add(chain, f"out.seal.bound-{label}", [HasLabel(label)], Return(), origin)
        draft.add(chain, f"{SEAL_DROPS['untracked']}-{label}", [], Drop(), origin)
    if not draft.rules(CHECK_CHAIN):
        add_check(draft, origin)
        _bind_unjudged(draft, origin)
    return chain[1]


def _bind_unjudged(draft: Draft, origin: str) -> None:
    """Bind whatever else the senders send through the interface: replies to a peer, and older connections."""
    draft.add(("mangle", OUTPUT_CHAIN), "out.seal.bind-open", [LEAVING], Jump(UNJUDGED_CHAIN[1]), origin)

    def bind(capture: Capture) -> SetLabel:
        return SetLabel(label_for(draft, capture))

    def rule_id(capture: Capture, name: str) -> str:
        return f"out.seal.{capture_label(capture, name, 'check')}"

    for spec in draft.intent.captures:
        captures = by_sender(spec, "out")
        CaptureChain(draft, UNJUDGED_CHAIN, bind, rule_id, exemption=bind).decide(captures, spec.name, "out.seal")


def by_sender(spec: CaptureList, direction: Direction) -> list[Capture]:
    """Return the spec's bound captures, widened to all traffic of their senders through their interface."""
    bound = (capture for capture in spec.captures if capture.is_bound and capture.selector.direction == direction)
    of_rules = (capture for capture in bound if not capture.selector.among)  # the others are their copies for DNS
    return [replace(capture, selector=_to_anywhere(capture.selector)) for capture in of_rules]


def _to_anywhere(selector: Selector) -> Selector:
    return replace(selector, transports=None, destinations=None, ports=None)


def add_check(draft: Draft, origin: str) -> None:
    """Drop the bound packets that are about to leave another way, unless those rules exist.

    A label without an interface is from an earlier spec, so nothing says any more where its connection may go.
    """
    if draft.rules(CHECK_CHAIN):
        return
    draft.add(("mangle", POSTROUTING_CHAIN), "post.seal.bound", [LEAVING], Jump(CHECK_CHAIN[1]), origin)
    if any(by_sender(spec, "in") for spec in draft.intent.captures):
        unjudged = [HasLabel(labels.DEFERRED), lacks_label(labels.CLIENT_BOUND), ORIGINAL]
        draft.add(CHECK_CHAIN, f"{SEAL_DROPS['escaped']}-deferred", unjudged, Drop(), origin)
        draft.add(CHECK_CHAIN, "post.seal.to-client", [HasLabel(labels.CLIENT_BOUND), REPLY], Return(), origin)
        draft.add(CHECK_CHAIN, "post.seal.to-server", [HasLabel(labels.SERVER_BOUND), ORIGINAL], Return(), origin)
    interfaces = {label: name for name, label in _labels(draft).items()}
    for label in labels.BOUND:
        elsewhere = [Interface("out", (interfaces[label],), negated=True)] if label in interfaces else []
        draft.add(CHECK_CHAIN, f"{SEAL_DROPS['escaped']}-{label}", [*elsewhere, HasLabel(label)], Drop(), origin)


def label_for(draft: Draft, capture: Capture) -> int:
    return _labels(draft)[_interface(capture)]


def _labels(draft: Draft) -> dict[str, int]:
    captures = (capture for spec in draft.intent.captures for capture in spec.captures)
    slots = assign_slots({_interface(capture) for capture in captures if capture.is_bound})
    return {name: labels.BOUND[slot.number] for name, slot in slots.items()}


def _interface(capture: Capture) -> str:
    (name,) = capture.selector.exits or capture.selector.interfaces or ()
    return name
