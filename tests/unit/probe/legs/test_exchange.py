"""Which packet of a leg is blamed. A script takes the kernel's place."""

from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest

from meshnet.core.model import value
from meshnet.core.model.flow import Prediction
from meshnet.core.model.spec import port
from meshnet.core.rules.packet import ACK, RST, SYN
from meshnet.probe.legs import exchange, run
from meshnet.probe.legs.checkpoints import Hook, Sighting
from meshnet.probe.legs.exchange import ANSWERS, OPENINGS, Exchange, Loss, Stage
from meshnet.probe.legs.leg import Excuse, Leg, LegKind, ReplyRoute
from meshnet.probe.legs.outside import Untestable
from meshnet.probe.legs.scene import Identity
from meshnet.probe.listen import ListenerConfig
from meshnet.probe.outcomes import Stop
from tests.unit.probe.scenes import (
    APPLICATION,
    FLOW,
    LAYOUT,
    POD,
    REMOTE,
    scene,
    segment,
)

DIRECT = Prediction("direct", "field")
SENT = value.replace(FLOW, direction="out", source=POD, destination=REMOTE)
TO_PROXY = Leg(LegKind.CLIENT_TO_PROXY, FLOW, Prediction("inbound-proxy", "field"), port(15006), ("eth0",))
TO_APPLICATION = Leg(LegKind.PROXY_TO_APPLICATION, value.replace(FLOW, direction="out", interface="lo"), DIRECT)
TO_SERVER = Leg(LegKind.PROXY_TO_SERVER, SENT, DIRECT)
DATAGRAM = replace(TO_APPLICATION, flow=value.replace(TO_APPLICATION.flow, transport="udp"))
WALL = Stop("dropped", "wall", "a rule")


class Kernel:
    """Delivers each packet as it should, apart from ``changes`` to the one with that index."""

    patience = 0

    def __init__(self, leg, changes, tproxy, stop):
        self.leg, self.changes = leg, changes
        self.tproxy_port, self.find_stop = lambda: tproxy if self.is_in_trace(changes) else None, lambda: stop
        self.sent = []
        self.count = 0
        self.outlet = "eth0"
        self.has_packets = lambda: False
        self.sighted = []

    def reset(self):
        self.sighted.clear()

    def is_in_trace(self, changes):
        """With "bypass", only the SYN meets the TPROXY rule."""
        return "bypass" not in changes or any(packet.flag_bits == SYN for packet in self.sighted)

    def inject(self, _interface, packet, _mac=None):
        self.sent.append(packet)

    def follow(self, is_wanted):
        flow = self.leg.flow
        client, server = (flow.source, 5000), (flow.destination, flow.port)
        packets = [*self.sent, segment(client, server, SYN, sequence=5000 << 8)]
        packets += [segment(server, client, SYN | ACK, acknowledged=(5000 << 8) + 1)]
        packets += [segment(client, server, flags, sequence=(5000 << 8) + 1) for flags in (ACK, ACK | 8)]
        packet = next(filter(is_wanted, packets))
        self.sighted.append(packet)
        is_local = self.leg.has_local_server if packet.source == flow.source else self.leg.has_local_client
        change = dict(self.changes.get(self.count, {}))
        self.count += 1
        hook = change.pop("hook", Hook.INPUT if is_local else Hook.POSTROUTING)
        way_out = change.pop("exit", "eth0")
        return [Sighting(hook, replace(packet, **change), 0, way_out)] if hook else []


@pytest.fixture
def play(monkeypatch):
    def run_leg(
        leg,
        changes=None,
        *,
        tproxy=None,
        stop=None,
        error="",
        route="route",
        connects=True,
        outlet="eth0",
        cookies=False,
    ):
        kernel = Kernel(leg, changes or {}, tproxy, stop)
        kernel.outlet = outlet
        kernel.detour = lambda *_: nullcontext()
        kernel.keep_source = lambda *_: kernel.changes.update({2: {"exit": outlet}})
        client = SimpleNamespace(error=error, close=lambda: None, send_when_connected=lambda *_: connects)

        def send_raw(_sender, packet):
            if error and packet.source != leg.flow.source:
                raise OSError(1, "no way")
            kernel.sent.append(packet)

        monkeypatch.setattr(exchange, "ProbeClient", lambda *_: client)
        monkeypatch.setattr(exchange, "send_raw", send_raw)
        monkeypatch.setattr(exchange, "route_to", lambda *_: route)
        monkeypatch.setattr(exchange, "find_wrong_turn", lambda *_: "takes a wrong turn")
        monkeypatch.setattr(exchange.conntrack, "reply_ends", lambda *_: route)
        listeners = (*scene().listeners, replace(APPLICATION, transport="udp"))
        proxies = [ListenerConfig("inbound-proxy", 4, "tcp", 15006)]
        stage = Stage(kernel, kernel, listeners, proxies, Identity(1337, 1337), cookies, {})
        try:
            return f"{Exchange(stage, leg, 5000).play()} after {kernel.count} packets"
        except Loss as loss:
            return f"{loss.outcome}: the {loss.turn.name} {loss.fate}{'?' if loss.guess else '.'}"
        except Untestable as obstacle:
            return str(obstacle)

    return run_leg


def test_each_loss_is_named(play):
    lost, leaves, delivered = {"hook": None}, {"hook": Hook.POSTROUTING}, {"hook": Hook.INPUT}
    routed = replace(TO_PROXY, reply_route=ReplyRoute(0, gateway="10.0.0.9"))
    for outcome, expected in [
        (play(TO_PROXY, tproxy=15006), "203.0.113.16 after 6 packets"),
        (play(TO_APPLICATION), "203.0.113.16 after 6 packets"),
        (play(TO_SERVER), "10.0.0.2 after 6 packets"),
        (play(replace(TO_SERVER, tests_only_source=True)), "10.0.0.2 after 1 packets"),
        (play(DATAGRAM, {0: {"transport": "udp"}}), "203.0.113.16 after 2 packets"),
        (play(TO_SERVER, error="no route"), "not sent: no route: the SYN cannot be sent: no route."),
        (play(TO_PROXY, {0: lost}), "dropped: the SYN does not get past eth0?"),
        (play(TO_PROXY, {0: lost}, stop=WALL), "the SYN is dropped by a rule."),
        (play(TO_PROXY, {0: lost}, tproxy=15001), "port 15001 has no transparent listener."),
        (play(TO_PROXY, {0: {"hook": Hook.PREROUTING}}), "the SYN is dropped by routing?"),
        (play(TO_SERVER, {0: {"hook": Hook.OUTPUT}}), "the SYN has no route after the OUTPUT rules."),
        (play(TO_PROXY), "direct: the SYN is delivered to 10.0.0.2:8080 instead."),
        (
            play(TO_PROXY, {0: {"port": 15006}}, route=None),
            "conntrack zone, where the proxy can't find its destination.",
        ),
        (play(TO_APPLICATION, tproxy=15006), "inbound-proxy: the SYN is sent to the proxy's port 15006 instead."),
        (
            play(TO_APPLICATION, {0: {"port": 81}}),
            "redirected: the SYN is delivered to 10.0.0.2:81 on this host instead.",
        ),
        (play(TO_APPLICATION, {0: leaves}), "direct: the SYN leaves by eth0 instead of being delivered."),
        (play(TO_APPLICATION, {0: {"source": POD}}), "wrong-source: the SYN gets the source 10.0.0.2 from a NAT rule."),
        (
            play(replace(TO_APPLICATION, flow=value.replace(TO_APPLICATION.flow, port=81))),
            "nothing listens on 10.0.0.2:81.",
        ),
        (play(TO_APPLICATION, {1: {"flag_bits": RST}}), "rejected: the SYN is answered with a reset."),
        (play(TO_APPLICATION, {1: lost}), "the SYN-ACK does not come back?"),
        (play(TO_APPLICATION, {1: lost}, route=None), "there is no route back to 203.0.113.16."),
        (play(TO_APPLICATION, {1: leaves}), "the SYN-ACK leaves by eth0 instead of going back to the proxy."),
        (play(TO_PROXY, {1: delivered}, tproxy=15006), "is routed to this host, instead of back to the client."),
        (play(TO_PROXY, {1: {"exit": "eth1"}}, tproxy=15006), "the SYN-ACK leaves by eth1 instead of eth0."),
        (play(routed, tproxy=15006), "the SYN-ACK takes a wrong turn."),
        (play(TO_APPLICATION, {1: {"source_port": 81}}), "so the proxy does not recognise it."),
        (play(TO_APPLICATION, connects=False), "arrives, but the connection is not established."),
        (play(TO_APPLICATION, {2: {"port": 81}}), "the handshake's last ACK does not go where its SYN went."),
        (play(TO_SERVER, {3: delivered}), "the request does not go where its SYN went."),
        (play(TO_APPLICATION, {5: leaves}), "the response leaves by eth0 instead of going back to the proxy."),
        (play(TO_PROXY, tproxy=15006, cookies=True), "after 6 packets"),
        (play(TO_PROXY, {"bypass": True}, tproxy=15006, cookies=True), "tcp_syncookies is 2."),
        (play(TO_SERVER, outlet="out"), "keeps the probe from the temporary interface"),
        (play(TO_SERVER, {1: {"exit": "out"}}, outlet="out"), "after 7 packets"),
        (play(TO_SERVER, {1: {"exit": "out", "source": 7}}, outlet="out"), "after 8 packets"),  # Docker's MASQUERADE
    ]:
        assert outcome.endswith(expected)


def test_which_losses_fail_a_pod(monkeypatch):
    def judged(leg, *losses, has_hosts=False):
        def play_once(_self):
            if loss := next(pending, None):
                raise loss
            return "10.0.0.1"

        pending = iter(losses)
        monkeypatch.setattr(Exchange, "play", play_once)
        subject = SimpleNamespace(predict=predict_nothing, proxy_listeners=list, has_hosts=has_hosts)
        legs = run.LegRun(SimpleNamespace(layout=LAYOUT, client_ports=list), None, scene(), subject)
        legs._play_leg(SimpleNamespace(checkpoints=None), leg, (1, 2), may_try_others=False)
        return [*(str(probe.kind) for probe in legs.results), *("skipped" for _ in legs.skipped)]

    def predict_nothing(*_, **__):
        return DIRECT

    monkeypatch.setattr(run, "find_wrong_turn", lambda *_: "")
    syn = OPENINGS["tcp"]
    blocked, targeted = Loss(syn, "", stop=WALL), Loss(syn, "", stop=replace(WALL, is_targeted=True))
    vanished = Loss(syn, "", is_unexplained=True)
    unused, anywhere = (replace(TO_SERVER, excuse=excuse) for excuse in (Excuse.DEFAULT_DROP, Excuse.ANY_FIREWALL))
    for found, expected in [
        (judged(TO_SERVER, vanished), ["direct"]),
        (judged(anywhere, vanished, vanished), ["dropped"]),
        (judged(TO_SERVER, blocked), ["dropped"]),
        (judged(TO_SERVER, blocked, has_hosts=True), ["skipped"]),
        (judged(TO_PROXY, blocked, has_hosts=True), ["dropped"]),
        (judged(unused, blocked), ["skipped"]),
        (judged(unused, targeted), ["dropped"]),
        (judged(anywhere, targeted), ["skipped"]),
        (judged(anywhere, Loss(ANSWERS["tcp"], "", stop=WALL)), ["lost-reply"]),
        (judged(TO_SERVER, Loss(syn, "", "direct")), ["misrouted"]),
        (judged(TO_SERVER, Untestable()), ["skipped"]),
        (judged(replace(TO_SERVER, tests_only_source=True), blocked), []),
        (judged(replace(TO_SERVER, tests_only_source=True), Loss(syn, "", "wrong-source")), ["wrong-source"]),
        (judged(replace(TO_SERVER, reply_route=ReplyRoute(0)), blocked), ["direct"]),
        (judged(replace(TO_SERVER, reply_route=ReplyRoute(1)), blocked), ["direct", "skipped"]),
    ]:
        assert found == expected
