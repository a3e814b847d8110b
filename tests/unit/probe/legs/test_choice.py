"""Which legs are played, and with which hosts."""

from dataclasses import replace
from functools import partial

from meshnet.core.compiler.meaning import predict
from meshnet.core.compiler.pipeline import translate
from meshnet.core.kernel.netlink.rtnetlink import InterfaceAddress
from meshnet.core.model import value
from meshnet.core.model.cidr import format_address, parse_cidr
from meshnet.core.model.observed.sockets import Connection
from meshnet.core.model.routing import unicast_route
from meshnet.core.rules.iptables.parse import parse_iptables
from meshnet.diagnosis.subject import NO_FACTS
from meshnet.probe.cases.subject import Subject
from meshnet.probe.legs import admitted, of_host, of_return_path
from meshnet.probe.legs import scene as scenes
from meshnet.probe.legs.leg import Excuse, LegKind
from meshnet.probe.legs.of_pod import SPARE_PORT, onward_flow, pod_legs, relayed_requests
from meshnet.probe.legs.scene import Identity, find_proxy
from meshnet.probe.results import ProbeResult
from tests.unit.probe.layouts import number, spec
from tests.unit.probe.scenes import (
    APPLICATION,
    ETH0,
    FLOW,
    INBOUND,
    LAYOUT,
    LOCALHOST,
    NEIGHBOUR,
    PASSTHROUGH,
    POD,
    PROXY,
    REMOTE,
    WEB,
    scene,
)

LOCAL = replace(APPLICATION, address=LOCALHOST)


def legs(text="", pod=None):
    pod_spec = spec(text)
    return pod_legs(pod_spec, pod or scene(), LAYOUT, partial(predict, pod_spec))


def ends(found, kind):
    return {(format_address(4, leg.flow.destination), leg.flow.port) for leg in found if leg.kind is kind}


def test_the_legs_of_a_plain_pod():
    found = legs(pod=scene(attachments=(replace(ETH0, neighbour=None),)))
    assert [(leg.name, leg.proxy_ports and leg.proxy_ports.first, leg.keeps_source, leg.excuse) for leg in found] == [
        ("client to proxy: TCP port 8080", 15006, True, Excuse.NONE),
        ("proxy to application: TCP port 8080", None, True, Excuse.NONE),
        ("proxy to its own pod: TCP port 8080", 15006, False, Excuse.NONE),
        ("application to proxy: TCP port 443", 15001, False, Excuse.NONE),
        ("proxy to server: TCP port 443", None, False, Excuse.DEFAULT_DROP),
        ("application to server: UDP port 53", None, False, Excuse.ANY_FIREWALL),
        ("application to proxy: TCP port 443", 15001, False, Excuse.NONE),
        ("application to server: UDP port 53", None, False, Excuse.DEFAULT_DROP),
    ]
    assert [leg.has_local_server for leg in found] == [True, True, True, True, False, False, True, False]
    assert found[-1].flow.uid == WEB.uid and all(leg.exits == ("eth0",) and not leg.needs_route for leg in found)


def test_a_firewall_may_stop_a_made_up_user_if_a_real_one_is_tried():
    calling = scene(called_ports=(5432,))
    for pod, excuses in [
        (calling, {54321: Excuse.ANY_FIREWALL, WEB.uid: Excuse.NONE}),
        (replace(calling, listeners=calling.proxy_sockets), {54321: Excuse.NONE}),
    ]:
        found = legs("outbound: {excludePorts: [5432]}", pod)
        assert {leg.flow.uid: leg.excuse for leg in found if leg.flow.port == 5432} == excuses


def test_where_the_proxy_connects_to():
    borrowed = (Connection("tcp", 4, REMOTE, 1, LOCALHOST, 8080),)
    for text, pod, expected in [
        ("", scene(LOCAL), {("10.0.0.2", SPARE_PORT)}),
        ("inbound: {connectTo: loopback, ports: [81, 8080]}", scene(LOCAL), {("127.0.0.1", 8080)}),
        ("", scene(LOCAL, borrowed=borrowed), {("127.0.0.1", 8080)}),
        ("inbound: {ports: [81]}", scene(), {("10.0.0.2", 81)}),
        ("", scene(attachments=()), {("198.18.0.1", 8080)}),
        ("interfaces: {exclude: [eth0]}", scene(), {("198.18.0.1", 8080)}),
    ]:
        assert ends(legs(text, pod), LegKind.PROXY_TO_APPLICATION) == expected, text
    assert ends(legs("inbound: {ports: [81]}"), LegKind.CLIENT_TO_APPLICATION) == {("10.0.0.2", 8080)}
    assert {leg.excuse for leg in legs(pod=scene(LOCAL)) if leg.kind is LegKind.CLIENT_TO_PROXY} == {
        Excuse.DEFAULT_DROP
    }
    for fields, expected in [
        ("originalSource: true", (REMOTE, 1337, True)),
        ("originalSource: false", (PASSTHROUGH, 0, False)),
        ("originalSource: false, connectTo: loopback, ports: [8080]", (LOCALHOST, 0, False)),
    ]:
        flow = onward_flow(spec(f"inbound: {{{fields}}}"), Identity(1337, 1337), FLOW)
        assert (flow.source, flow.mark, flow.transparent) == expected
    for pod, port in [(scene(), 8080), (scene(replace(APPLICATION, process=PROXY)), SPARE_PORT)]:
        assert [request.port for request, _ in relayed_requests(spec(), pod, (4,))] == [port]


def test_where_the_application_connects_to():
    called = legs(pod=scene(called_ports=(5432,)))
    assert ends(called, LegKind.PROXY_TO_SERVER) == {("203.0.113.16", 5432), ("10.0.0.253", 5432)}
    assert {leg.excuse for leg in called if leg.kind is LegKind.PROXY_TO_SERVER} == {Excuse.NONE}
    ((address, _),) = ends(legs("outbound: {cidrs: [10.96.0.0/16]}"), LegKind.APPLICATION_TO_PROXY)
    assert address.startswith("10.96.")
    text = "dns: {capture: resolvers, resolvers: [10.96.0.10, 127.0.0.53]}"
    queries = [leg for leg in legs(text) if leg.kind is LegKind.APPLICATION_TO_DNS_PROXY]
    assert {(leg.flow.transport, leg.proxy_ports.first) for leg in queries} == {("udp", 15053), ("tcp", 15053)}
    assert ends(queries, queries[0].kind) == {("10.96.0.10", 53), ("127.0.0.53", 53)}
    without_route = scene(attachments=(replace(ETH0, remote=None),))
    assert ends(legs(text, without_route), queries[0].kind) == {("127.0.0.53", 53)}
    over_udp = legs("inbound: {udpPort: 15007, udpPorts: [81]}\noutbound: {udpPort: 15002}")
    assert {leg.proxy_ports.first for leg in over_udp if leg.flow.transport == "udp" and leg.proxy_ports} == {
        15002,
        15007,
    }


def test_the_hosts_that_a_firewall_may_admit():
    def hosts(rule):
        rules = parse_iptables(f"*filter\n:INPUT DROP [0:0]\n-A INPUT {rule} -j ACCEPT\nCOMMIT\n", 4)
        return [format_address(4, host) for host in admitted.candidate_hosts(rules, (), scene(), LAYOUT)[:3]]

    assert hosts("-p tcp") == []
    assert hosts("-s 10.5.0.0/16") == ["10.5.0.7", "10.0.0.253", "10.255.0.7"]
    assert hosts("-s 10.5.0.1/32")[0] == "10.5.0.1"
    by_kind = {leg.kind: leg for leg in reversed(legs())}
    for kind, host in [
        ("CLIENT_TO_PROXY", 7),
        ("PROXY_TO_APPLICATION", 7),
        ("PROXY_TO_SERVER", 7),
        ("PROXY_TO_OWN_POD", None),
    ]:
        assert admitted.made_up_end(admitted.with_host(by_kind[LegKind[kind]], 7)) == host


def test_the_ids_of_the_proxy():
    master = replace(INBOUND, process=replace(PROXY, uid=0, gid=0))
    istio = "profile: istio\ninbound: {mode: tproxy}"
    for text, sockets, processes, ids in [
        ("", [replace(INBOUND, process=replace(PROXY, uid=5))], [], (5, 1337)),
        ("", [master], [WEB, PROXY], (1337, 1337)),
        ("", [master], [WEB], (0, 0)),
        ("", [replace(master, port=15053), INBOUND], [], (1337, 1337)),
        ("sidecar: {uids: [7], gids: [8]}", [], [], (7, 8)),
        (istio, [], [], (0, 1337)),
    ]:
        assert find_proxy(spec(text), sockets, processes)[:2] == ids
    assert scene(attachments=()).families_in_use == {4}
    assert scenes.owner_of(APPLICATION)[:2] == (1000, 1001)


def test_the_hosts_that_an_interface_reaches(monkeypatch):
    addresses = [InterfaceAddress(f"eth{n}", 4, number(f"10.{n}.0.2"), 24, True, False) for n in (1, 0)]
    default = unicast_route(parse_cidr("0.0.0.0/0"), "eth0")

    def attachments(route, peers=()):
        monkeypatch.setattr(scenes.rtnetlink, "route_to", lambda *_: route)
        return list(scenes._attachments(addresses, [route] if route else [], set(peers)))

    first, second = attachments(default)
    assert first == ETH0 and (second.interface, second.remote) == ("eth1", None)
    assert attachments(default, {REMOTE, NEIGHBOUR})[0].peers == (REMOTE + 1, NEIGHBOUR - 1)
    assert [link.remote for link in attachments(None)] == [None, None]
    assert attachments(None, {77})[0].remote == 77
    assert scenes._usable(addresses, {"eth0"}) == addresses[1:] and scenes._usable(addresses, set()) == addresses


def test_only_a_probe_that_has_reached_a_proxy_is_continued():
    link = LAYOUT.main
    flow = value.replace(FLOW, source=link.peer[4], destination=link.pod[4], interface=link.interface)
    probe = ProbeResult("probe", flow, "inbound-proxy", "inbound.ports", "inbound-proxy")

    def continued(*probes, layout=LAYOUT):
        found = of_host.intercepted_legs(spec(), probes, layout, partial(predict, spec()))
        return [(leg.flow.source, leg.needs_route) for leg in found]

    assert continued(probe, probe) == [(flow.source, True)]
    assert continued(probe, layout=replace(LAYOUT, links=(replace(link, neighbour={4: NEIGHBOUR}),))) == [
        (NEIGHBOUR, False)
    ]
    others = [
        replace(probe, flow=value.replace(flow, **change))
        for change in ({"transport": "udp"}, {"source": 7}, {"interface": "x"})
    ]
    assert continued(replace(probe, observed="dropped"), replace(probe, blocked_by="wall"), *others) == []


def test_the_legs_of_each_way_back(monkeypatch):
    def way_back(text):
        pod_spec = spec(f"inbound: {{ports: []}}\noutbound: {{cidrs: []}}\nrouting: {text}")
        intent = translate((pod_spec,), NO_FACTS)
        has_path = intent.return_path is not None
        subject = Subject("", intent, (4,), pod_spec, routing=pod_spec.routing, has_return_path=has_path)
        return of_return_path.way_back_legs(subject, scene(), LAYOUT)

    monkeypatch.setattr(of_return_path, "route_to", lambda *_: None)
    assert way_back("{}") == []
    found = way_back("{returnPath: true}")
    assert all(leg.flow.transparent and leg.kind is LegKind.RETURN_PATH for leg in found)
    assert {(leg.flow.interface, leg.flow.destination, leg.tests_only_source) for leg in found} == {
        ("eth0", NEIGHBOUR, False),
        ("eth0", NEIGHBOUR, True),
        ("mnprobe0", LAYOUT.main.peer[4], False),
        *(("lo", server, False) for server in (POD, LOCALHOST, LAYOUT.main.pod[4])),
    }
    found = way_back("{replyVia: [10.0.0.9], replyPorts: [80]}")
    assert {(leg.flow.transport, leg.flow.port, leg.reply_route.gateway) for leg in found} == {
        (transport, 80, "10.0.0.9") for transport in ("tcp", "udp")
    }
