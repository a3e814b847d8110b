"""Compile the captures of each spec: what is proxied, forwarded or rejected.

The mangle table judges a connection's first packet before any NAT. Conntrack labels remember the verdict, because later
packets can't be judged on their own: they lose their owner when the socket is closed. The nat table then redirects and
forwards, and the filter table rejects. In each table, a capture that has nothing to do there just ends the spec.

The verdict is in labels (``core/model/labels.py``), because other programs overwrite the connection mark. In a pod, the
nat table marks a rejected connection instead (``reject.py``), because it already checks every exclusion.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property, partial

from meshnet.core.compiler.draft import FORWARD_CHAIN, INPUT_CHAIN, OUTPUT_CHAIN, PREROUTING_CHAIN, REJECT_CHAIN, Draft
from meshnet.core.compiler.passes import bound_interfaces, forwarded_exits, seal, spoof_guards, tproxy, tunnels
from meshnet.core.compiler.passes.capture_chain import (
    CaptureChain,
    capture_label,
    chain_name,
    generation,
    is_long,
)
from meshnet.core.compiler.passes.capture_chain import decision_id as decision_id
from meshnet.core.compiler.passes.outbound import TRACKED_UDP
from meshnet.core.compiler.passes.selectors import alternatives
from meshnet.core.compiler.passes.sender_chains import Subchains, TreeWriter, go_to
from meshnet.core.model import labels
from meshnet.core.model.captures import NAMES_ORIGIN, Capture, CaptureList
from meshnet.core.model.captures import Direction as Direction
from meshnet.core.model.hooks import TableName
from meshnet.core.model.names import CHAIN_PREFIX, PROXY_ZONE_CHAIN, REJECT_LABEL_RULE, ZONE_SIDECAR
from meshnet.core.model.ports import PortRange
from meshnet.core.model.sender_tree import after_tree
from meshnet.core.rules.extensions.connlabel import HasLabel, SetLabel, lacks_label
from meshnet.core.rules.extensions.connmark import SetConnectionMark
from meshnet.core.rules.extensions.conntrack import in_direction, in_state
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.nat import redirect_to
from meshnet.core.rules.extensions.protocol import TCP, UDP
from meshnet.core.rules.extensions.reject import PROHIBITED, RESET, Reject
from meshnet.core.rules.extensions.tcp_flags import NOT_INITIAL_SYN
from meshnet.core.rules.extensions.track import Track
from meshnet.core.rules.extensions.verdicts import Jump, Return
from meshnet.core.rules.match import Match, Target

ENTRY_CHAINS: dict[Direction, str] = {"in": PREROUTING_CHAIN, "out": OUTPUT_CHAIN}
ACTIONS: dict[TableName, tuple[str, ...]] = {"mangle": ("tproxy", "reject"), "nat": ("redirect", "forward")}
"""The table in which each action takes effect. In a sealed spec, mangle judges ``redirect`` too."""

PORTS_ORIGIN = "proxy.ports"
FILTER_CHAINS: dict[Direction, tuple[str, ...]] = {"in": (INPUT_CHAIN, FORWARD_CHAIN), "out": (OUTPUT_CHAIN,)}
MID_STREAM = (TCP, NOT_INITIAL_SYN)


def compile_captures(draft: Draft) -> None:
    draft = draft.limited_to(draft.intent.families)
    for direction in ENTRY_CHAINS:
        _add_rejection(draft, direction)
        seal.begin_judgement(draft, direction)
        for number, spec in enumerate(draft.intent.captures, 1):
            for table in ACTIONS:
                _Chains(draft.limited_to(spec.families), spec, table, direction).add(number)
    seal.add_seal(draft, draft.intent.captures)
    forwarded_exits.add_entries(draft)
    spoof_guards.pass_guards(draft)
    tproxy.deliver(draft)
    _assign_proxy_zone(draft)


class _Chains:
    """One spec's chains for one table and direction."""

    def __init__(self, draft: Draft, spec: CaptureList, table: TableName, direction: Direction) -> None:
        self._draft = draft
        self._spec = spec
        self._table = table
        self._direction = direction
        self._captures = [capture for capture in spec.captures if capture.selector.direction == direction]
        self._is_judgement = spec.is_sealed and table == "mangle"
        self._actions = seal.SEALED_ACTIONS if self._is_judgement else ACTIONS[table]

    def add(self, number: int) -> None:
        acting = [capture for capture in self._captures if capture.action in self._actions]
        if not acting:
            return
        name = chain_name(self._direction, number, self._spec)
        if self._is_judgement:
            self._add(seal.JUDGE_CHAINS[self._direction], "enter", [], Jump(name), acting[0].origin)
        else:
            self._enter_for_new_connections(name, acting)
        unrouted = [capture for capture in self._captures if not capture.selector.exits]
        if self._is_judgement and len(unrouted) < len(self._captures):
            forwarded_exits.judge(self._draft, self._spec, (self._table, name), self._target, self._exemption)
            return
        chain = CaptureChain(self._draft, (self._table, name), self._target, decision_id, self._exemption)
        if self._direction == "out":
            # Skip every proxy's own traffic in nat, so that no spec redirects it.
            chain.exempt_proxies(self._draft.intent.captures if self._table == "nat" else (self._spec,))
        elif self._table == "nat" and is_long(self._captures) and self._has_the_only_proxy():
            self._add_shortcut(name, acting)
        chain.decide(unrouted, self._spec.name, f"{self._direction}.capture")

    def _has_the_only_proxy(self) -> bool:
        """Return whether this spec's own proxy gets all that any spec proxies in this direction."""
        proxied = list(_with_action(self._draft, self._direction, "tproxy", "redirect"))
        return bool(proxied) and len(proxied) == sum(capture.is_own_proxy for capture in self._captures)

    def _add_shortcut(self, chain: str, acting: list[Capture]) -> None:
        """Let a connection that mangle has sealed and not rejected skip all but the redirects.

        Only one of those can have sealed it. They are still matched, because ``status`` counts connections there.
        """
        redirects = [capture for capture in acting if capture.is_own_proxy]
        for index, capture in enumerate(redirects):
            if capture.origin == NAMES_ORIGIN and capture.selector.among:  # mangle has rejected the other clients
                redirects[index] = after_tree(capture)
        shortcut: tuple[TableName, str] = ("nat", f"{CHAIN_PREFIX}SEALED{self._number}")
        CaptureChain(self._draft, shortcut, self._target, decision_id).decide(redirects, self._spec.name, "in.capture")
        is_for_proxy: list[Match] = [HasLabel(labels.SEALED), lacks_label(labels.REJECTED)]
        self._add(chain, "sealed", is_for_proxy, go_to(self._draft, shortcut), acting[0].origin)

    def _enter_for_new_connections(self, chain: str, acting: list[Capture]) -> None:
        origin = acting[0].origin
        entry: list[Match] = [Interface("in", ("lo",), negated=True)] if self._direction == "in" else []
        entry += [in_state("NEW")] if self._table == "mangle" else []
        self._add(ENTRY_CHAINS[self._direction], "enter", entry, Jump(chain), origin)
        if self._spec.is_sealed and all(capture.action == "redirect" for capture in acting):
            # Since mangle, another program may have changed the mark that identifies the proxy.
            self._add(chain, "judged", [HasLabel(labels.SEEN), lacks_label(labels.SEALED)], Return(), origin)
        # Without a seal, this would let a connection that conntrack has forgotten past the proxy.
        if self._spec.is_sealed and not self._spec.takes_open_connections:
            self._add(chain, "mid-stream", [*MID_STREAM], Return(), origin)

    def _exemption(self, capture: Capture) -> Target:
        if capture.is_bound and self._is_judgement:
            return Jump(bound_interfaces.binding_chain(self._draft, capture), goto=True)
        return Return()

    def _target(self, capture: Capture) -> Target:
        if capture.action not in self._actions:
            return Return()
        if capture.action == "forward":
            return Jump(tunnels.forwarding_chain(self._draft, capture), goto=True)
        if self._table == "nat" and capture.listeners:
            return self._listener_choice.target(capture.listeners)
        if self._table == "nat":
            return redirect_to(PortRange(capture.port, capture.port))
        if capture.action == "redirect":
            return Jump(seal.sealing_chain(self._draft, capture), goto=True)
        if capture.action == "tproxy":
            return Jump(self._tproxy_chain(capture), goto=True)
        reject = Jump(self._rejecting_chain(capture), goto=True)
        return self._through_log(capture, reject) if self._draft.facts.log_groups else reject

    @cached_property
    def _number(self) -> int:
        return [spec.name for spec in self._draft.intent.captures].index(self._spec.name) + 1

    @cached_property
    def _listener_choice(self) -> TreeWriter:
        """The chains that redirect a connection to its sender's port. All of the spec's rules share them."""
        subchains = Subchains(("nat", chain_name(self._direction, self._number, self._spec)))
        new_fork = partial(subchains.new, "TO")
        rule_id = f"{self._direction}.capture.listener"
        name = self._spec.name
        return TreeWriter(self._draft, new_fork, self._redirection, rule_id=rule_id, origin=PORTS_ORIGIN, spec=name)

    def _redirection(self, port: int) -> Target:
        if not port:  # no rule sends this sender here, and the seal would drop its packets
            return Return()
        chain = f"{CHAIN_PREFIX}PROXY_{port}"
        for transport in (TCP, UDP):
            self._add(chain, "listener-port", [transport], redirect_to(PortRange(port, port)), PORTS_ORIGIN)
        return Jump(chain, goto=True)

    def _through_log(self, capture: Capture, reject: Jump) -> Jump:
        """Return a way to ``reject`` that reports the refusal first, if something reads this spec's refusals."""
        from meshnet.core.compiler.passes import refusal_log

        draft = self._draft
        name = self._spec.name
        origin = capture.origin
        if not refusal_log.is_read(draft, name):
            return reject
        chain: tuple[TableName, str] = ("mangle", self._log_chains[origin])
        if not draft.rules(chain):
            if not self._spec.takes_open_connections:
                draft.add(chain, "reject.log.mid-stream", MID_STREAM, reject, origin, spec=name)
            is_first_refusal = [lacks_label(labels.REJECTED), in_direction("ORIGINAL")]  # several specs may reject it
            refusal_log.add_log_rule(draft, chain, [*is_first_refusal, lacks_label(labels.PROBE)], name, origin)
            draft.add(chain, "reject.log.done", [], reject, origin, spec=name)
        return Jump(chain[1], goto=True)

    @cached_property
    def _log_chains(self) -> dict[str, str]:
        """The name of a chain for each of the spec's fields that rejects."""
        origins = dict.fromkeys(capture.origin for capture in self._spec.captures if capture.action == "reject")
        return {origin: f"{CHAIN_PREFIX}LOG{self._number}_{index}" for index, origin in enumerate(origins, 1)}

    def _rejecting_chain(self, capture: Capture) -> str:
        """Return the chain that selects a connection for the filter table, which alone can reject."""
        draft = self._draft.limited_to(self._draft.intent.families)
        suffix = "_OPEN" if self._spec.takes_open_connections else ""
        chain: tuple[TableName, str] = ("mangle", REJECT_CHAIN + suffix)
        if not draft.rules(chain):
            self._seal(draft, chain, "reject", capture)
            draft.add(chain, REJECT_LABEL_RULE, [in_direction("ORIGINAL")], SetLabel(labels.REJECTED), capture.origin)
        return chain[1]

    def _tproxy_chain(self, capture: Capture) -> str:
        """Return the chain that selects a connection for TPROXY, unless another spec has a say."""
        direction = self._direction
        mark = self._spec.tproxy_mark
        origin = capture.origin
        name = f"{CHAIN_PREFIX}{direction.upper()}_" + (f"{mark.number:X}" if mark else f"PORT_{capture.port}")
        chain: tuple[TableName, str] = ("mangle", name)
        draft = self._draft.limited_to(self._draft.intent.families)
        if draft.rules(chain):
            return name
        if len(draft.intent.captures) > 1:
            draft.add(chain, f"{direction}.select.rejected", [HasLabel(labels.REJECTED)], Return(), origin)
            if direction == "out":
                CaptureChain(draft, chain, self._target, decision_id).exempt_proxies(draft.intent.captures)
        if self._spec.is_sealed:
            self._seal(draft, chain, f"{direction}.select", capture)
        rule_id = f"select.{direction}.{capture.port}"
        if mark:
            draft.add(chain, rule_id, [], SetConnectionMark(mark.number, mark.mask), origin, spec=self._spec.name)
            return name
        # An unanswered flow is judged again with each packet, and a second port's labels would mix with the first's.
        draft.add(chain, f"{direction}.select.again", [HasLabel(labels.TPROXY)], Return(), origin)
        for label in labels.port_labels(capture.port):
            draft.add(chain, f"{direction}.select.port", [], SetLabel(label), origin)
        draft.add(chain, rule_id, [], SetLabel(labels.TPROXY), origin, spec=self._spec.name)
        return name

    def _seal(self, draft: Draft, chain: tuple[TableName, str], step: str, capture: Capture) -> None:
        """Seal the connection, and leave a segment from mid-stream at that.

        A reset would be wrong if conntrack has lost a connection from outside, and the segment is really a reply.
        """
        draft.add(chain, f"{step}.seal", [], Jump(seal.SEAL_CHAIN), capture.origin)
        if not self._spec.takes_open_connections:
            draft.add(chain, f"{step}.mid-stream", [*MID_STREAM, in_state("NEW")], Return(), capture.origin)

    def _add(self, chain: str, step: str, matches: list[Match], to: Target, origin: str) -> None:
        rule_id = f"{self._direction}.capture.{step}"
        self._draft.add((self._table, chain), rule_id, matches, to, origin, spec=self._spec.name)


def _with_action(draft: Draft, direction: Direction, *actions: str) -> Iterator[Capture]:
    captures = (capture for spec in draft.intent.captures for capture in spec.captures)
    return (capture for capture in captures if capture.selector.direction == direction and capture.action in actions)


def _add_rejection(draft: Draft, direction: Direction) -> None:
    first = next(_with_action(draft, direction, "reject"), None)
    if first is None:
        return
    rejected = [HasLabel(labels.REJECTED), in_direction("ORIGINAL")]  # the rejection itself is a reply
    for chain in FILTER_CHAINS[direction]:
        draft.add(("filter", chain), f"{direction}.reject.reset", [TCP, *rejected], Reject(RESET), first.origin)
        draft.add(("filter", chain), f"{direction}.reject.other", rejected, Reject(PROHIBITED), first.origin)


def _assign_proxy_zone(draft: Draft) -> None:
    """Keep a proxy's datagrams from joining a local flow that was redirected earlier from the same source port."""
    if not any("udp" in (capture.selector.transports or ()) for capture in _with_action(draft, "out", "redirect")):
        return
    for spec in draft.intent.captures:
        chain = PROXY_ZONE_CHAIN if spec.is_host else OUTPUT_CHAIN
        for capture in spec.proxy:
            if capture.selector.transports or capture.selector.sources:  # a sidecar's way to its application
                continue
            for _, matches in alternatives(capture.selector, draft.facts):
                rule_id = f"out.capture.zone.{capture_label(capture, spec.name)}{generation(draft, matches)}"
                target = Track(original_zone=ZONE_SIDECAR)
                draft.add(("raw", chain), rule_id, [*TRACKED_UDP, *matches], target, capture.origin, spec=spec.name)
