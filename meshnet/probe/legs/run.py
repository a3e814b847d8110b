"""Set up the listeners and checkpoints for a list of legs, play them, and collect the results."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial

from meshnet.core.kernel import links
from meshnet.core.kernel.netfilter.tracing import RuleNumbers, Tracer
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.cidr import Family, format_address
from meshnet.core.model.errors import BusyError, ToolError
from meshnet.core.model.observed.network import IpSet
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.rules.ruleset import RuleSet
from meshnet.probe.cases.flows import Probe
from meshnet.probe.cases.layout import NetworkLayout
from meshnet.probe.cases.subject import Subject
from meshnet.probe.legs import admitted, of_host
from meshnet.probe.legs.checkpoints import Checkpoints, checkpoint_rules
from meshnet.probe.legs.exchange import Exchange, Loss, Stage
from meshnet.probe.legs.leg import Excuse, Leg, LegKind, ReplyRoute
from meshnet.probe.legs.of_pod import pod_legs
from meshnet.probe.legs.of_return_path import way_back_legs
from meshnet.probe.legs.outside import Outside, Untestable
from meshnet.probe.legs.reply_route import find_wrong_turn
from meshnet.probe.legs.scene import Scene
from meshnet.probe.listen import ListenerConfig, Listeners
from meshnet.probe.outcome_kind import OutcomeKind, kind_of
from meshnet.probe.results import ProbeResult, SkippedCheck, Verification, probe_result
from meshnet.probe.traffic import sink
from meshnet.probe.traffic.network import ProbeTestbed

PATIENCE_SECONDS = 0.25
SHORT_PATIENCE_SECONDS = 0.06
"""Once a leg has failed, the verdict no longer depends on the others."""


SOURCE_NAT_REMEDY = (
    "a NAT rule replaces the client's address; apply the spec with --backend nftables, whose rules come first"
)


def probe_legs(
    pod: Namespace,
    subject: Subject,
    scene: Scene,
    first_packets: Sequence[ProbeResult],
    rules: Sequence[RuleSet],
    rule_numbers: Callable[[Family], RuleNumbers],
    select: Callable[[Sequence[Leg]], Sequence[Leg]] = list,
    sets: Sequence[IpSet] = (),
) -> Verification:
    """Play the legs of a spec that ``select`` keeps. Raises MeshnetError if the kernel lacks what that needs."""

    def choose(layout: NetworkLayout) -> Sequence[Leg]:
        return select(_choose_legs(subject, scene, first_packets, layout))

    result = play_legs(pod, subject, scene, choose, rules, rule_numbers, sets)
    notices = [*result.notices, *_limits(scene, result.probes)]
    if any((probe.leg, probe.kind) == (LegKind.RETURN_PATH, OutcomeKind.WRONG_SOURCE) for probe in result.probes):
        notices.append(SOURCE_NAT_REMEDY)
    return replace(result, notices=tuple(notices))


@links.shared_handles()
def play_legs(
    pod: Namespace,
    subject: Subject,
    scene: Scene,
    choose: Callable[[NetworkLayout], Sequence[Leg]],
    rules: Sequence[RuleSet],
    rule_numbers: Callable[[Family], RuleNumbers],
    sets: Sequence[IpSet] = (),
) -> Verification:
    """Play the legs that ``choose`` returns for a temporary network. Raises MeshnetError like ``probe_legs``."""
    with subject.testbed(pod, peer=None) as testbed, ExitStack() as cleanup:
        legs = choose(testbed.layout)
        run = LegRun(testbed, Outside(testbed, cleanup), scene, subject)
        by_family = {rule_set.family: rule_set for rule_set in rules}
        for family in subject.families:
            rule_set = by_family.get(family, RuleSet(family))
            is_pod = subject.interception is not None and not subject.has_hosts
            hosts = admitted.candidate_hosts(rule_set, sets, scene, testbed.layout) if is_pod else []
            run.play(legs, rule_set, rule_numbers, hosts)
    skipped = tuple(dict.fromkeys(run.skipped))
    notices = tuple(dict.fromkeys(run.notices))
    return Verification(tuple(run.results), skipped, notices=notices, has_untested_legs=bool(skipped))


def _limits(scene: Scene, probes: Sequence[ProbeResult]) -> Iterator[str]:
    """Yield what a running pod lacks, so that its legs show less than they seem to."""
    if not scene.proxy_sockets:
        return
    if scene.attachments and not any(attachment.remote for attachment in scene.attachments):
        yield "the pod has no default route, so only clients and servers in its own subnet were tested"
    probed = {(probe.flow.transport, probe.flow.port) for probe in probes if probe.leg == LegKind.PROXY_TO_APPLICATION}
    if probed and probed.isdisjoint((sock.transport, sock.port) for sock in scene.listeners):
        yield "no application listens on an intercepted port of the pod's address, so a test listener stood in"


def _choose_legs(
    subject: Subject, scene: Scene, first_packets: Sequence[ProbeResult], layout: NetworkLayout
) -> list[Leg]:
    predict = partial(subject.predict, layout=layout)
    legs: list[Leg] = []
    if subject.interception:
        legs += pod_legs(subject.interception, scene, layout, predict)
        first_packets = [probe for probe in first_packets if probe.flow.forwarded]  # those of the pod's guests
    sidecar = subject.interception or subject.intent.sidecar
    legs += of_host.intercepted_legs(sidecar, first_packets, layout, predict)
    legs += way_back_legs(subject, scene, layout)
    return legs


class LegRun:
    """Plays legs in a testbed with a temporary peer."""

    def __init__(self, testbed: ProbeTestbed, outside: Outside, scene: Scene, subject: Subject) -> None:
        self.results: list[ProbeResult] = []
        self.skipped: list[SkippedCheck] = []
        self.notices: list[str] = []
        self._predict = partial(subject.predict, layout=testbed.layout)
        self._blocked: dict[Leg, Loss] = {}
        self._blocked_clients: set[tuple[int, int]] = set()  # each with the port that it called
        self._testbed = testbed
        self._outside = outside
        self._scene = scene
        self._proxies = subject.proxy_listeners()
        self._is_shared = subject.has_hosts
        self._ports = testbed.client_ports()
        self._failed: set[tuple[str, Family, str]] = set()
        self._udp_stand_ins: dict[int, socket.socket] = {}

    def play(
        self,
        legs: Sequence[Leg],
        rules: RuleSet,
        rule_numbers: Callable[[Family], RuleNumbers],
        other_hosts: Sequence[int] = (),
    ) -> None:
        """Play the legs of the family of ``rules``. Raises ToolError if their packets can't be traced.

        If a firewall stops a made-up host, ``other_hosts`` are tried in its place.
        """
        self._blocked = {}
        if not any(leg.flow.family == rules.family for leg in legs):
            return
        with self._staged(legs, rules, rule_numbers) as (stage, ports):
            for leg, pair in ports.items():
                if self._failed:
                    stage.checkpoints.patience = SHORT_PATIENCE_SECONDS
                if _group(leg) not in self._failed:  # its other ports and clients would tell the same
                    self._play_leg(stage, leg, pair, may_try_others=bool(other_hosts))
        if self._blocked:
            self._try_other_hosts(rules, rule_numbers, other_hosts)

    def _try_other_hosts(
        self, rules: RuleSet, rule_numbers: Callable[[Family], RuleNumbers], hosts: Sequence[int]
    ) -> None:
        """Play each blocked leg with other hosts, and blame the firewall only if it admits none of them."""
        variants = {leg: self._variants(leg, hosts) for leg in self._blocked}
        all_variants = [*self._blocked, *(variant for group in variants.values() for variant in group)]
        with self._staged(all_variants, rules, rule_numbers) as (stage, ports):
            for leg, loss in self._blocked.items():
                playable = [variant for variant in variants[leg] if variant in ports]
                if any(self._passes(stage, variant, ports[variant]) for variant in playable):
                    self._note_other_host(leg, loss)
                elif _group(leg) not in self._failed:
                    self._judge_loss(leg, loss)

    def _variants(self, leg: Leg, hosts: Sequence[int]) -> list[Leg]:
        variants = [admitted.with_host(leg, host) for host in hosts]
        if leg.kind not in admitted.FROM_CLIENT:
            return variants
        return [other for other in variants if self._predict(other.flow).disposition == leg.predicted.disposition]

    def _passes(self, stage: Stage, leg: Leg, ports: tuple[int, int]) -> bool:
        try:
            self._pass(leg, server_sees=self._play_or_repeat(stage, leg, ports))
        except Untestable as error:  # that is found only after the first packet has passed
            self._skip(leg, str(error))
        except Loss:
            return False
        return True

    def _note_other_host(self, leg: Leg, loss: Loss) -> None:
        assert loss.stop is not None
        host = format_address(leg.flow.family, admitted.made_up_end(leg) or 0)
        self.notices.append(
            f"the firewall in {loss.stop.firewall} keeps {host} out, so an address that it admits stood in"
        )

    @contextmanager
    def _staged(
        self, legs: Sequence[Leg], rules: RuleSet, rule_numbers: Callable[[Family], RuleNumbers]
    ) -> Iterator[tuple[Stage, dict[Leg, tuple[int, int]]]]:
        """Yield the stage for one family, and the source ports of each leg that can be played on it."""
        family = rules.family
        ports = {leg: (self._reserve(leg), self._reserve(leg)) for leg in legs if leg.flow.family == family}
        with self._testbed.pod.entered(), ExitStack() as stack:
            listeners = [*self._scene.listeners, *self._open_stand_ins(list(ports), stack)]
            playable = self._add_checkpoints(family, ports, stack)
            tracer = stack.enter_context(Tracer(family, None, None, rule_numbers(family)))
            checkpoints = Checkpoints(tracer, rules, PATIENCE_SECONDS)
            proxy = self._scene.proxy if self._testbed.spec.intercepts_anything else None
            always_uses_cookies = _always_uses_cookies(self._testbed.pod)
            stage = Stage(
                self._outside, checkpoints, listeners, self._proxies, proxy, always_uses_cookies, self._udp_stand_ins
            )
            yield stage, {leg: ports[leg] for leg in playable}

    def _reserve(self, leg: Leg) -> int:
        if leg.needs_route:
            return self._testbed.prepare(self._as_probe(leg), self._ports)
        return self._testbed.reserve(leg.flow, self._ports)

    def _as_probe(self, leg: Leg) -> Probe:
        return Probe(leg.name, leg.flow, leg.predicted, self._testbed.layout.index_of(leg.flow.interface))

    def _open_stand_ins(self, legs: Sequence[Leg], stack: ExitStack) -> Iterator[ListeningSocket]:
        """Open a test listener for each server that isn't running, and yield its description."""
        family = legs[0].flow.family
        self._udp_stand_ins = {}
        configs = []
        # A sidecar has all of its ports or none, so a missing one is a fault. A host may have several proxies.
        if self._is_shared or not self._scene.proxy_sockets:
            configs += [proxy for proxy in self._proxies if proxy.family == family]
        for leg in legs:
            if leg.has_local_server and not leg.proxy_ports and leg.flow.transport != "icmp":
                configs.append(ListenerConfig("direct", family, leg.flow.transport, leg.flow.port))
        taken = {(sock.transport, sock.port) for sock in self._scene.listeners if family in sock.families}
        for config in dict.fromkeys(configs):
            if (config.transport, config.port) in taken:
                continue
            with suppress(BusyError):  # the real server has just started
                (server,) = stack.enter_context(Listeners([config])).servers
                if (config.name, config.transport) == ("direct", "udp"):
                    self._udp_stand_ins[config.port] = server
            yield ListeningSocket(config.transport, family, None, config.port, transparent=config.transparent)

    def _add_checkpoints(self, family: Family, ports: dict[Leg, tuple[int, int]], stack: ExitStack) -> list[Leg]:
        """Load the table, and return the legs that it can follow."""
        clients = [(leg.flow.source, port) for leg, pair in ports.items() for port in pair]
        outlet = self._testbed.layout.main.interface
        arriving_udp = [leg for leg in ports if (leg.flow.direction, leg.flow.transport) == ("in", "udp")]
        if arriving_udp:
            with suppress(ToolError):
                stack.enter_context(
                    sink.probe_table(family, checkpoint_rules(family, clients, outlet, spoils_udp=True))
                )
                return list(ports)
            self._skip(arriving_udp[0], "the kernel doesn't let nftables change a datagram here")
        stack.enter_context(sink.probe_table(family, checkpoint_rules(family, clients, outlet, spoils_udp=False)))
        return [leg for leg in ports if leg not in arriving_udp]

    def _play_leg(self, stage: Stage, leg: Leg, ports: tuple[int, int], *, may_try_others: bool) -> None:
        try:
            self._pass(leg, server_sees=self._play_or_repeat(stage, leg, ports))
        except Untestable as error:
            self._skip(leg, str(error))
        except Loss as loss:
            if may_try_others and self._may_be_about_host(leg, loss):
                self._blocked[leg] = loss
            else:
                self._judge_loss(leg, loss)

    def _may_be_about_host(self, leg: Leg, loss: Loss) -> bool:
        """Return whether a firewall may have stopped the leg for its made-up address."""
        if not (loss.turn.is_first and loss.stop and loss.stop.firewall) or admitted.made_up_end(leg) is None:
            return False
        client = leg.flow.source, leg.flow.port
        if leg.kind in admitted.FROM_CLIENT:
            self._blocked_clients.add(client)
        # A client that may reach the proxy must reach the application too.
        return leg.kind in admitted.TO_SERVER or client in self._blocked_clients

    def _judge_loss(self, leg: Leg, loss: Loss) -> None:
        problem = f"the {loss.turn.name} {loss.fate}"
        outcome = "lost-reply" if loss.turn.is_reply else loss.outcome
        if leg.tests_only_source and kind_of(outcome) is not OutcomeKind.WRONG_SOURCE:
            return
        if self._is_excused(leg, loss):
            self._skip(leg, problem)
            return
        if kind_of(outcome).value == leg.predicted.disposition:
            outcome = "misrouted"
        self._fail(leg, outcome, problem, firewall=loss.stop.firewall if loss.stop else "", guess=loss.guess)

    def _is_excused(self, leg: Leg, loss: Loss) -> bool:
        """Return whether a loss says nothing about real traffic."""
        if not loss.turn.is_first:
            return False
        if leg.reply_route:  # the port may be closed, intercepted, or published for a container
            return True
        if loss.stop is None or not loss.stop.firewall:
            return False
        is_to_any_host = not leg.has_local_server and leg.kind is not LegKind.RETURN_PATH
        if leg.excuse is Excuse.ANY_FIREWALL or (self._is_shared and is_to_any_host):
            return True
        return leg.excuse is Excuse.DEFAULT_DROP and not loss.stop.is_targeted

    def _play_or_repeat(self, stage: Stage, leg: Leg, ports: tuple[int, int]) -> str:
        """Play a leg. A busy kernel may lose a packet once, so a loss without a cause gets a second try."""
        try:
            return Exchange(stage, leg, ports[0]).play()
        except Loss as loss:
            if self._failed or not loss.is_unexplained:
                raise
        return Exchange(stage, leg, ports[1]).play()

    def _pass(self, leg: Leg, server_sees: str = "") -> None:
        result = probe_result(self._as_probe(leg), leg.predicted.disposition)
        self.results.append(replace(result, leg=leg.kind.value, server_sees=server_sees))

    def _fail(self, leg: Leg, outcome: str, problem: str, firewall: str = "", guess: str = "") -> None:
        self._failed.add(_group(leg))
        result = probe_result(self._as_probe(leg), outcome)
        self.results.append(replace(result, leg=leg.kind.value, blocked_by=firewall, problem=problem, guess=guess))

    def _judge_route_alone(self, leg: Leg, route: ReplyRoute) -> None:
        if fate := find_wrong_turn(leg.flow, route, route.mark):
            self._fail(leg, "lost-reply", f"the reply {fate}")
        else:
            self._pass(leg)

    def _skip(self, leg: Leg, reason: str) -> None:
        """Record that a leg's packets can't tell. The route of its reply can still be looked up."""
        if leg.reply_route:
            self._judge_route_alone(leg, leg.reply_route)
            if not leg.reply_route.mark:  # no rule takes part, so the lookup says it all
                return
        self.skipped.append(SkippedCheck(f"{leg.kind} over {leg.flow.transport.upper()}", reason))


def _always_uses_cookies(pod: Namespace) -> bool:
    try:
        return links.read_sysctl(pod, "net.ipv4.tcp_syncookies") == "2"
    except ToolError:  # the kernel has no SYN cookies
        return False


def _group(leg: Leg) -> tuple[str, Family, str]:
    return leg.title or leg.kind, leg.flow.family, leg.flow.transport
