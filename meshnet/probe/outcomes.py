"""Derive the outcome of a probe from its trace events."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from meshnet.core.kernel.netfilter.tracing import Event
from meshnet.core.model import labels
from meshnet.core.model.cidr import LOOPBACK, Family, format_address
from meshnet.core.model.flow import Flow
from meshnet.core.model.names import CHAIN_PREFIX, COMMENT_PREFIX, NFT_TABLE
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.model.text import MAX_DISPLAY_LENGTH, printable
from meshnet.core.rules.extensions.connlabel import SetLabel
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.extensions.owner import Owner
from meshnet.core.rules.extensions.ports import Port
from meshnet.core.rules.extensions.reject import Reject
from meshnet.core.rules.extensions.verdicts import Drop
from meshnet.core.rules.ruleset import RuleSet
from meshnet.core.rules.walk import final_target
from meshnet.probe.cases.flows import Probe
from meshnet.probe.listen import ListenerConfig
from meshnet.probe.outcome_kind import Outcome, OutcomeKind, misrouted, not_sent
from meshnet.probe.results import ProbeResult, probe_result
from meshnet.probe.trace import MatchedRule, event_table, find_chain, find_target, matched_rules, redirect_port
from meshnet.probe.traffic import sink


@dataclass(frozen=True, slots=True)
class Stop:
    """How a probe was stopped.

    ``outcome`` is "dropped" or "rejected". ``firewall`` is the chain, if it is known to be another program's.
    ``place`` describes the rule or the chain's policy. A rule ``is_targeted`` if it names the port or the sender.
    """

    outcome: str
    firewall: str = ""
    place: str = ""
    is_targeted: bool = False


@dataclass(frozen=True, slots=True)
class Judge:
    """Decides the outcome of probes, from the state of their namespace while they run.

    ``proxies``: the listeners that the specs expect.
    ``forwarding``: each (family, interface) from which packets are forwarded.
    ``is_shared``: other programs' rules may stop or translate whatever the specs leave alone.
    ``owns_inbound``: a spec says which ports are open, as in a pod.
    ``unknown_interface``: a temporary one, which the firewall has no reason to open.
    ``is_idle``: test listeners stand in for the proxy.
    """

    rules: Mapping[Family, RuleSet]
    sockets: Sequence[ListeningSocket]
    proxies: Sequence[ListenerConfig]
    forwarding: frozenset[tuple[Family, str]] = frozenset()
    is_shared: bool = False
    owns_inbound: bool = False
    unknown_interface: str = ""
    is_idle: bool = False

    def has_ended(self, probe: Probe, events: list[Event]) -> bool:
        return sink.find_exit(events) is not None or self._find_stop(probe.flow.family, events) is not None

    def is_unforwarded(self, flow: Flow) -> bool:
        return flow.forwarded and (flow.family, flow.interface) not in self.forwarding

    def result(self, probe: Probe, events: list[Event], send_error: str = "") -> ProbeResult:
        """Return where a probe went, according to its trace events."""
        flow = probe.flow
        if not events:
            return probe_result(probe, not_sent(send_error) if send_error else "dropped")
        if probe.stray:
            return self._judge_stray(probe, events)
        if target := _own_forward(self.rules[flow.family], events):
            return self._judge_forward(probe, target, events)
        port = self._find_port(flow, events)
        if stop := self._find_stop(flow.family, events):
            outcome = self._judge_stop(probe, stop, port)
            return replace(probe_result(probe, outcome), blocked_by=stop.firewall)
        outcome = self._judge_exit(probe, sink.find_exit(events), port)
        return probe_result(probe, outcome)

    def _judge_exit(self, probe: Probe, way_out: sink.Exit | None, port: int | None) -> str:
        """Return the outcome of a probe that no rule stopped. ``port`` is where a rule has sent it."""
        if port is None and (way_out or self.is_unforwarded(probe.flow)):
            return "direct"
        if port is None or way_out is None:  # routing lost it, as with TPROXY without its policy rule
            return "dropped"
        if way_out is sink.Exit.SOCKET:
            return self._receiver(probe, port)
        return "redirected"

    def _judge_stray(self, probe: Probe, events: list[Event]) -> ProbeResult:
        """Judge a stray segment only by whether it gets through. Many firewalls drop even the direct ones."""
        is_for_host = probe.flow.direction == "in" and not probe.flow.forwarded
        destination = sink.Exit.SOCKET if is_for_host else sink.Exit.LINK
        if sink.find_exit(events) is destination:
            return probe_result(probe, "direct")
        stop = self._find_stop(probe.flow.family, events)
        if stop and stop.firewall and probe.predicted.disposition == "direct":
            return replace(probe_result(probe, "direct"), blocked_by=stop.firewall)
        return probe_result(probe, "dropped")

    def _judge_forward(self, probe: Probe, target: Translate, events: list[Event]) -> ProbeResult:
        flow, predicted = probe.flow, probe.predicted
        address = (target.addresses or (0,))[0]
        port = (target.ports or (flow.port,))[0]
        stop = self._find_stop(flow.family, events)
        outcome = "redirected"
        if (address, port) != (predicted.address, predicted.port):
            outcome = misrouted(f"forwarded to {format_address(flow.family, address)} port {port}")
        elif _is_hairpinned(self.rules[flow.family], events) != predicted.hairpin:
            outcome = misrouted(f"forwarded {'without' if predicted.hairpin else 'with'} hairpin")
        elif stop and not (stop.firewall and flow.interface == self.unknown_interface):
            outcome = stop.outcome
        elif not stop and not sink.find_exit(events):
            is_on = (flow.family, flow.interface) in self.forwarding
            message = "dropped" if is_on else f"dropped: IPv{flow.family} forwarding is off"
            outcome = Outcome(message, OutcomeKind.DROPPED)
        return replace(probe_result(probe, outcome), blocked_by=stop.firewall if stop else "")

    def _judge_stop(self, probe: Probe, stop: Stop, port: int | None) -> str:
        """Return the outcome of a stopped probe, or what the specs did to it if the firewall may stop it."""
        flow, predicted = probe.flow, probe.predicted
        if not stop.firewall:
            return stop.outcome
        is_left_to_firewall = self.is_shared
        if flow.direction == "in":
            is_left_to_firewall = not self.owns_inbound
        if port is None and predicted.disposition == "direct" and is_left_to_firewall:
            return "direct"
        if not self.is_shared:
            return self._judge_stop_in_pod(probe, stop, port)
        if port is not None and (flow.direction, flow.interface) == ("in", self.unknown_interface):
            return self._receiver(probe, port)
        if stop.outcome == predicted.disposition:  # the right outcome, but it proves nothing about meshnet's rules
            return Outcome(f"{stop.outcome} by the firewall", OutcomeKind.FILTERED)
        return stop.outcome

    def _judge_stop_in_pod(self, probe: Probe, stop: Stop, port: int | None) -> str:
        """Let a pod's firewall stop a probe, whose port and interface are made up. The legs test those in use."""
        may_be_needed_later = self.is_idle and stop.is_targeted
        if probe.flow.forwarded or may_be_needed_later or stop.outcome == probe.predicted.disposition:
            return stop.outcome
        if port is not None:
            return self._receiver(probe, port)
        if probe.predicted.disposition == "direct":
            return "direct"
        return Outcome(stop.outcome, OutcomeKind.FILTERED)

    def _find_port(self, flow: Flow, events: list[Event]) -> int | None:
        """Return the port that the probe is sent to, unless that is another program's business."""
        rules = self.rules[flow.family]
        matched = matched_rules(events, rules)
        port = redirect_port(rules, matched)
        is_for_proxy = any(proxy.port == port for proxy in self.proxies)
        if self.is_shared and not is_for_proxy and not any(_is_own_capture(rules, rule) for rule in matched):
            return None
        return port

    def _receiver(self, probe: Probe, port: int) -> str:
        """Return the outcome of a probe that is delivered to a local port."""
        flow = probe.flow
        key = (flow.transport, port)
        listeners = [
            sock for sock in self.sockets if (sock.transport, sock.port) == key and flow.family in sock.families
        ]
        if not listeners:
            return Outcome(f"refused: nothing listens on port {port}", OutcomeKind.NO_LISTENER)
        if self.is_shared and not any(_can_receive(listener, flow) for listener in listeners):
            return Outcome(f"refused: the proxy listens only on {listeners[0]}", OutcomeKind.NO_LISTENER)
        if probe.predicted.port is not None:
            return probe.predicted.disposition if port == probe.predicted.port else misrouted(f"port {port}")
        for proxy in self.proxies:
            if (proxy.transport, proxy.port) == key:
                return proxy.name
        return misrouted(f"port {port}")

    def _find_stop(self, family: Family, events: list[Event]) -> Stop | None:
        for event in events:
            if sink.is_own(event):  # the sink drops every probe that gets through
                continue
            if stop := stop_at(self.rules[family], event):
                return stop
        return None


def _can_receive(listener: ListeningSocket, flow: Flow) -> bool:
    """Return whether a listener is bound to the address at which an intercepted flow arrives."""
    if listener.address is None or listener.transparent:  # TPROXY has already found its socket
        return True
    # REDIRECT sends local traffic to loopback, and other traffic to its interface's address.
    is_on_loopback = LOOPBACK[flow.family].contains(flow.family, listener.address)
    is_local_traffic = flow.direction == "out"
    return is_on_loopback == is_local_traffic


def _is_own(matched: MatchedRule) -> bool:
    return matched.chain.startswith(CHAIN_PREFIX) or matched.table.endswith(f" {NFT_TABLE}")


def _own_forward(rules: RuleSet, events: list[Event]) -> Translate | None:
    targets = (find_target(rules, rule) for rule in matched_rules(events, rules) if _is_own(rule))
    for target in targets:
        if isinstance(target, Translate) and target.kind == "DNAT" and target.addresses:
            return target
    return None


def _is_hairpinned(rules: RuleSet, events: list[Event]) -> bool:
    return SetLabel(labels.HAIRPIN) in (find_target(rules, rule) for rule in matched_rules(events, rules))


def _is_own_capture(rules: RuleSet, matched: MatchedRule) -> bool:
    return _is_own(matched) and redirect_port(rules, (matched,)) is not None


def stop_at(rules: RuleSet, event: Event) -> Stop | None:
    """Return how an event ends its packet, or None if the packet goes on."""
    name = event_table(rules, event)
    chain = find_chain(rules, name, event.chain)
    chain_name = printable(f"{name} {event.chain}")
    is_dropped = event.verdict == "DROP"  # iptables-legacy reports no verdict, so the rules are consulted too
    if chain is None or not 0 <= event.number <= len(chain.rules):
        return Stop("dropped", place=chain_name) if is_dropped else None
    if not event.number:
        if is_dropped or chain.policy == "DROP":
            return Stop("dropped", chain_name, f"the policy of {chain_name}")
        return None
    rule = chain.rules[event.number - 1]
    firewall = "" if rule.comment.startswith(COMMENT_PREFIX) else chain_name
    target = final_target(rule)
    if not is_dropped and not isinstance(target, Reject | Drop):
        return None
    outcome = "rejected" if isinstance(target, Reject) else "dropped"
    text = printable(rule.display_text, MAX_DISPLAY_LENGTH)
    is_targeted = any(isinstance(match, Port | Owner) and not match.negated for match in rule.matches)
    return Stop(outcome, firewall, f"rule {event.number} of {chain_name} ({text})", is_targeted)
