"""What the stages of verify conclude from a pod's programs and from each other's findings."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from meshnet.api.verify_stages import (
    conclusions,
    connections,
    coverage,
    first_packets,
    known_differences,
    probes,
    programs,
    running,
)
from meshnet.api.verify_stages.proxy_facts import inbound_facts, outbound_facts
from meshnet.api.verify_stages.running import RunningPrograms
from meshnet.api.verify_stages.target import CannotRun, Target
from meshnet.core.compiler.earlier import LOCALHOST_GUARDS
from meshnet.core.kernel.netns import NamespaceRef
from meshnet.core.model import value
from meshnet.core.model.flow import Prediction
from meshnet.core.model.observed.network import Address, Link, NetworkConfig
from meshnet.core.model.observed.sockets import Connection
from meshnet.core.model.spec_origin import SpecOrigin
from meshnet.diagnosis.envoy import EnvoyListener
from meshnet.diagnosis.envoy_filters import FilterChain, ListenerFilters
from meshnet.diagnosis.mutual_tls import MutualTls, PortTls
from meshnet.diagnosis.observe.processes import Programs
from meshnet.diagnosis.observe.proxies import sidecar
from meshnet.probe.cases.subject import Subject
from meshnet.probe.connect.endpoints import ApplicationPort
from meshnet.probe.connect.outbound_verdict import OutboundFacts
from meshnet.probe.connect.request import ProxyFacts
from meshnet.probe.legs.leg import Leg, LegKind
from meshnet.probe.listen import ListenerConfig
from meshnet.probe.outcome_kind import OutcomeKind
from meshnet.probe.results import ProbeResult, Verification
from meshnet.probe.stage_results import (
    ConnectionResult,
    FaultKind,
    Path,
    ProgramFault,
    ReachResult,
    StageResult,
    Status,
    Step,
)
from tests.unit.probe.layouts import spec
from tests.unit.probe.scenes import (
    APPLICATION,
    FLOW,
    INBOUND,
    OUTBOUND,
    PASSTHROUGH,
    POD,
    PROXY,
    REMOTE,
    WEB,
    scene,
)

CHAIN = FilterChain(0, frozenset({4, 6}), False, False, False, False, passes_through=True, has_servers=False)
PLAIN = EnvoyListener(
    "in", "0.0.0.0", 15006, original_destination=True, passthrough=True, filters=ListenerFilters((CHAIN,))
)
KEEPING = replace(PLAIN, original_source=True, mark=1337)
OUTGOING = replace(PLAIN, port=15001)
PORTS = (ApplicationPort(80),)
HIDING = "inbound: {originalSource: false}"
PROBE = ProbeResult("probe", FLOW, "inbound-proxy", "inbound.ports", "inbound-proxy")
LOST = replace(PROBE, observed="dropped", leg="client to proxy", problem="it is lost", guess="a ghost")
PASSED = ConnectionResult(80, "10.0.0.2", "10.0.0.9", Status.PASSED, OutcomeKind.INBOUND_PROXY)
FAILED, SKIPPED = (replace(PASSED, status=status) for status in (Status.FAILED, Status.SKIPPED))
REACHED = ReachResult("db:1", Status.PASSED, Step.PROXY)


def target(text="", *configured, proxy=PROXY, open_connections=(), applications=(APPLICATION,), **fields):
    pod_spec = spec(text)
    defaults = {
        "spec": pod_spec,
        "scene": scene(),
        "subject": SimpleNamespace(families=(4,), interception=pod_spec, has_hosts=False, proxy_listeners=lambda: [1]),
        "programs": RunningPrograms((proxy,) if proxy else (), open_connections, configured, applications, ()),
        "network": NetworkConfig((Link("eth0", (Address(4, POD, 24),)),)),
        "namespace": SimpleNamespace(ref=NamespaceRef("name", "pod")),
        "observed": (SimpleNamespace(rules=()), SimpleNamespace(rule_numbers=None)),
        "origin": SpecOrigin.ARGUMENT,
        "has_foreign_rules": False,
    }
    return SimpleNamespace(**defaults | fields)


def with_chain(listener, **fields):
    return replace(listener, filters=ListenerFilters((replace(CHAIN, **fields),)))


def test_the_faults_of_running_programs(monkeypatch):
    def play_legs(_pod, _subject, _scene, choose, *_):
        """Only the mark 7 is carried by another rule."""
        return Verification(
            tuple(replace(PROBE if leg.flow.mark == 7 else LOST, flow=leg.flow) for leg in choose(None))
        )

    def connection(source, peer=POD, port=1, peer_port=8080, **fields):
        return Connection("tcp", 4, source, port, peer, peer_port, process=PROXY, **fields)

    monkeypatch.setattr(programs, "play_legs", play_legs)
    weak = replace(PROXY, net_admin=False)
    stranger = replace(PROXY, uid=5, gid=5)
    by_mark = f"{HIDING}\nsidecar: {{uids: [], gids: [], mark: 1024}}"
    accepted = connection(POD, REMOTE, 8080, 1)
    exempt = replace(APPLICATION, process=replace(WEB, gid=1337))
    for pod, expected in [
        (target("", KEEPING), ""),
        (target(), ""),
        (target("", PLAIN), "hidden-client inbound"),
        (target("", replace(PLAIN, program="nginx")), "hidden-client inbound"),
        (target("", PLAIN, replace(KEEPING, port=8080)), ""),
        (target("", with_chain(PLAIN, families=frozenset({6}))), ""),
        (target("", replace(KEEPING, mark=5)), "wrong-mark inbound"),
        (target("", replace(KEEPING, mark=7)), ""),
        (target("", replace(KEEPING, mark=0, has_socket_marks=True)), ""),
        (target("", replace(KEEPING, mark=5, program="nginx")), ""),
        (target("", KEEPING, proxy=weak), "no-capability inbound"),
        (target("", proxy=weak, open_connections=(connection(REMOTE, mark=1337),)), ""),
        (target("", KEEPING, open_connections=(connection(REMOTE),)), "wrong-mark None"),
        (target("", open_connections=(connection(REMOTE, state="syn-sent"), connection(REMOTE, mark=1337))), ""),
        (target("", open_connections=(connection(PASSTHROUGH), accepted)), "hidden-client None"),
        (target("", open_connections=(connection(PASSTHROUGH),)), ""),
        (target("", open_connections=(connection(PASSTHROUGH, peer_port=81), accepted)), ""),
        (target("", open_connections=(connection(PASSTHROUGH), connection(POD, POD, 8080, 1))), ""),
        (target(HIDING, PLAIN), "wrong-source inbound"),
        (target(HIDING, replace(PLAIN, source_addresses=("127.0.0.6", "::6"))), ""),
        (target(HIDING, replace(PLAIN, source_addresses=("127.0.0.5", "127.0.0.6"))), ""),
        (target(HIDING, replace(PLAIN, upstreams=(("127.0.0.1", 8080),))), ""),
        (target(proxy=stranger), "wrong-id outbound"),
        (target("outbound: {excludeGroups: [5]}", proxy=stranger), ""),
        (target("outbound: {groups: [6]}", proxy=stranger), ""),
        (target("outbound: {cidrs: []}", proxy=stranger, applications=(exempt,)), ""),
        (target(by_mark), ""),
        (target(by_mark, OUTGOING), "wrong-mark outbound"),
        (target(by_mark, replace(OUTGOING, has_socket_marks=True)), ""),
        (target(by_mark, OUTGOING, open_connections=(connection(POD, REMOTE, outgoing=True, mark=1024),)), ""),
        (target(by_mark, proxy=weak), "no-capability outbound"),
        (target(applications=(exempt,)), "bypass None"),
        (target(applications=(replace(APPLICATION, process=replace(WEB, uid=1337)),)), "bypass None"),
        (target("inbound: {excludePorts: [8080]}", applications=(exempt,)), ""),
    ]:
        faults = programs.examine_programs(pod, pod.spec).program_faults
        assert ", ".join(f"{fault.kind} {fault.path}" for fault in faults) == expected, pod.programs
    with pytest.raises(CannotRun):
        programs.examine_programs(target(proxy=None), spec())


def test_the_proxy_is_told_from_the_applications(monkeypatch):
    agent = replace(APPLICATION, port=15020, process=replace(WEB, pid=30, name="pilot-agent"))
    sockets = (
        OUTBOUND,
        INBOUND,
        replace(OUTBOUND, port=9901),
        APPLICATION,
        agent,
        replace(APPLICATION, transport="udp"),
    )
    asked = []
    monkeypatch.setattr(running, "read_programs", lambda _: Programs(sockets, (), (PROXY, WEB), ()))
    monkeypatch.setattr(running, "add_envoy", lambda found, *_: asked.extend(found.sockets) or found)
    monkeypatch.setattr(running, "add_proxy_configurations", lambda found: found)
    monkeypatch.setattr(sidecar, "read_listeners", lambda _: [PLAIN, replace(PLAIN, transport="udp")])
    assert running.read_running_programs(None, spec(), None) == RunningPrograms(
        (PROXY,), (), (PLAIN,), (APPLICATION,), ()
    )
    assert {sock.process for sock in asked} == {PROXY}


def test_what_a_configuration_says_about_clients():
    def tls(**fields):
        return replace(PLAIN, mutual_tls=MutualTls((PortTls(accepts_mutual_tls=True, **fields),)))

    known = {"is_known": True}
    for pod, expected in [
        (target(), {"needs_data": True}),
        (target(proxy=WEB), {}),
        (target("", PLAIN), known),
        (target("", replace(PLAIN, program="nginx")), {}),
        (target("", replace(PLAIN, program=sidecar.PROGRAM)), known | {"may_demand_tls": False}),
        (target("", tls(accepts_plain=False)), {"obstacle": "the proxy demands mutual TLS"}),
        (target("", tls()), known | {"may_demand_tls": False}),
        (target("", tls(waits_for_client=True)), known | {"may_demand_tls": False, "waits_for_mutual_tls": True}),
        (target("", replace(PLAIN, demands_header=True)), known),
        (target("", PLAIN, with_chain(replace(PLAIN, port=8080), has_policy=True)), known | {"has_policy": True}),
    ]:
        assert inbound_facts(pod, pod.spec, 8080) == ProxyFacts(frozenset({PROXY.pid}), **expected)

    def facts(listener, **fields):
        return inbound_facts(target("", listener, **fields), spec(), 8080)

    assert "PROXY header" in facts(replace(PLAIN, demands_header=True), origin=SpecOrigin.RULES).obstacle
    assert "as TCP" in facts(with_chain(PLAIN, is_http=True)).fix_for_waiting
    assert "turn off sniffer" in facts(replace(PLAIN, filters=ListenerFilters((), ("sniffer",)))).fix_for_waiting
    assert list(facts(with_chain(PLAIN, families=frozenset({4}))).defects) == [6]
    assert "original destination" in facts(replace(PLAIN, original_destination=False)).defects[4].summary


def test_what_a_configuration_says_about_servers():
    def facts(*configured):
        found = outbound_facts(target("", *configured), spec())
        return found.is_known, found.relays_anything, found.gateway, bool(found.defects)

    def relay(*server):
        return replace(
            with_chain(OUTGOING, passes_through=False, has_servers=True), upstreams=(server,) if server else ()
        )

    assert outbound_facts(target(), spec()) == OutboundFacts()
    assert outbound_facts(target("", with_chain(OUTGOING, port=80), PLAIN), spec()).ports_with_routes == {
        80,
        15001,
        15006,
    }
    assert facts(OUTGOING) == facts(replace(OUTGOING, program=sidecar.PROGRAM)) == (True, True, "", False)
    assert facts(relay("10.7.0.1", 80)) == (False, False, "10.7.0.1:80", False)
    assert facts(replace(relay("10.7.0.1", 80), program="nginx")) == (False, False, "10.7.0.1:80", False)
    assert facts(relay()) == (False, False, "one that it knows by name", False)
    assert facts(relay("10.0.0.2", 8080)) == (False, False, "", False)
    assert facts(relay("127.0.0.1", 81)) == (False, False, "", True)


def test_real_connections_overrule_only_their_own_path():
    faults = tuple(ProgramFault(FaultKind.WRONG_MARK, "", "", path) for path in (Path.INBOUND, Path.OUTBOUND))
    stages = (StageResult("programs", "", Status.FAILED), StageResult("probes", "", Status.FAILED))
    unreached = replace(REACHED, status=Status.FAILED)
    for attempts, destinations, left in [
        ((PASSED,), (), ["outbound"]),
        ((PASSED, FAILED), (REACHED,), ["inbound"]),
        (
            (SKIPPED, replace(PASSED, kind=OutcomeKind.DIRECT)),
            (replace(REACHED, step=Step.NETWORK),),
            ["inbound", "outbound"],
        ),
        ((PASSED,), (REACHED, unreached), ["outbound"]),
        ((PASSED,), (REACHED,), []),
    ]:
        found = Verification(program_faults=faults, stages=stages, attempts=attempts, destinations=destinations)
        result = conclusions.overrule_deductions(found)
        assert [fault.path for fault in result.program_faults] == left and len(result.notices) == 2 - len(left)
        assert [stage.status for stage in result.stages] == ["failed" if left else "passed", "failed"]


def test_a_failure_gets_a_cause_or_a_command_and_a_guess_only_without_a_cause(monkeypatch):
    monkeypatch.setattr(conclusions.links, "read_sysctl", lambda *_: "1")
    asks = "meshnet doctor --netns pod --from 203.0.113.16 --to 10.0.0.2:8080"
    watches = "meshnet doctor --netns pod --watch 10"
    over_ipv6 = replace(LOST, flow=value.replace(FLOW, family=6))
    for pod, findings, command, start, has_guess in [
        (target(), {}, "", "ok", False),
        (target(), {"probes": (LOST,)}, asks, "failed: traffic", True),
        (target(), {"probes": (replace(LOST, leg=""),)}, "meshnet doctor --netns pod", "failed: some", False),
        (target(), {"probes": (LOST,), "mismatch": "a rule"}, asks, "failed: traffic", False),
        (target(), {"probes": (LOST,), "rules_missing": ("id",)}, "", "failed: traffic", False),
        (target(scene=scene(is_loopback_down=True)), {"probes": (LOST,)}, "", "failed: lo is down", False),
        (target(), {"probes": (over_ipv6,)}, "", "failed: IPv6", False),
        (target(), {"mismatch": "a rule"}, "", "failed: a rule", False),
        (target(), {"attempts": (FAILED, replace(PASSED, fix="advice"))}, watches, "failed", False),
        (target(), {"attempts": (replace(FAILED, fix="mend"),)}, "", "failed", False),
        (target(), {"destinations": (replace(REACHED, status=Status.FAILED),)}, watches, "failed: the pod", False),
    ]:
        result = conclusions.add_advice(pod, Verification(**{"probes": (PROBE,)} | findings))
        text = result.text(verbose=False)
        assert (result.doctor_command, "perhaps a ghost" in text) == (command, has_guess) and text.startswith(start)


def test_which_connection_decides(monkeypatch):
    def stage(*results, ports=PORTS, text="dns: {capture: all}", reached=()):
        connector = SimpleNamespace(
            connect_to_port=lambda *_: results, call_out=lambda _: [PASSED], look_up=lambda: [PASSED]
        )
        monkeypatch.setattr(connections, "Connector", lambda *_: connector)
        monkeypatch.setattr(connections, "_reach", lambda *_: reached)
        pod = target(text, ports=ports, destinations=reached)
        result = connections.make_connections(pod, pod.spec)
        return [connection.status for connection in result.connections], len(result.attempts)

    assert stage(SKIPPED, PASSED) == (["passed"], 4)
    assert stage(PASSED, FAILED, text="outbound: {cidrs: []}") == (["failed"], 2)
    assert stage(ports=(), reached=(REACHED,)) == ([], 0)
    assert stage(SKIPPED, reached=(replace(REACHED, status=Status.FAILED),)) == (["skipped"], 3)
    for arguments in ({"results": SKIPPED}, {"results": PASSED, "reached": (replace(REACHED, status=Status.SKIPPED),)}):
        with pytest.raises(CannotRun):
            stage(arguments.pop("results"), **arguments)


def test_an_older_pod_is_not_probed_for_guards_that_it_never_had(monkeypatch):
    guard = replace(PROBE, spec_field="inbound.connectTo")
    monkeypatch.setattr(first_packets, "_probe_pod", lambda *_: (Verification((PROBE, guard)), True))
    for text, installed, expected in [
        ("", set(), (PROBE,)),
        ("", set(LOCALHOST_GUARDS), (PROBE, guard)),
        ("inbound: {connectTo: loopback, ports: [8080]}", set(), (PROBE, guard)),
    ]:
        assert first_packets.send_first_packets(target(text, installed_ids=installed)) == (Verification(expected), True)
    idle = target(installed_ids=set(), scene=scene(proxy_sockets=()))
    assert first_packets.send_first_packets(idle).result.has_stand_ins


def test_when_first_packets_are_traced(monkeypatch):
    def is_traced(text="", heard=PROBE, traced=PROBE, **fields):
        monkeypatch.setattr(first_packets, "verify_with_listeners", lambda *_, **__: Verification((heard,)))
        monkeypatch.setattr(first_packets, "_trace", lambda *_: (Verification((traced,), backend="traced"), []))
        options = {"scene": scene(proxy_sockets=()), "peer": None, "progress": None, "has_clash_rules": True}
        result, needed_replies = first_packets.send_first_packets(target(text, installed_ids=set(), **options | fields))
        assert needed_replies != bool(result.backend)
        return bool(result.backend)

    monkeypatch.setattr(first_packets, "find_program", lambda _: "nft")
    monkeypatch.setattr(first_packets.nft_table, "is_missing", lambda: False)
    assert not is_traced() and not is_traced(heard=LOST, traced=LOST)
    assert is_traced(scene=scene()) and is_traced("profile: istio") and is_traced(has_foreign_rules=True)
    assert is_traced(heard=LOST, traced=replace(LOST, blocked_by="wall"))
    monkeypatch.setattr(first_packets.nft_table, "is_missing", lambda: True)
    assert not is_traced("profile: istio")
    with pytest.raises(CannotRun, match="no nftables"):
        is_traced(scene=scene())


def test_a_stand_in_is_named_only_if_a_probe_used_it():
    stand_ins = [ListenerConfig("proxy", 4, "tcp", port) for port in (1, 2, 3)]
    sent = [
        replace(PROBE, port=1),
        replace(PROBE, port=2),
        replace(PROBE, port=2, flow=value.replace(FLOW, family=6)),
    ]
    assert [line.partition(",")[0] for line in first_packets._describe_stand_ins(stand_ins, sent)] == [
        "no proxy listens on port 1",
        "no proxy listens on port 2 for TCP over IPv4",
    ]


def test_what_another_mesh_may_do_differently():
    own_call = value.replace(FLOW, direction="out", source=POD, uid=1337)
    guest = value.replace(FLOW, interface="vm0")
    foreign = target("interfaces: {guest: [vm0]}", has_foreign_rules=True)
    for flow, predicted, is_excused in [
        (FLOW, "dns-proxy", True),
        (value.replace(FLOW, transport="udp"), "dns-proxy", False),
        (guest, "direct", True),
        (guest, "inbound-proxy", False),
        (FLOW, "direct", False),
        (own_call, "direct", True),
        (value.replace(own_call, uid=5), "direct", False),
        (value.replace(own_call, destination=REMOTE), "direct", False),
    ]:
        failure = Verification((replace(LOST, flow=flow, predicted=predicted),))
        result = known_differences.excuse_probes(foreign, failure, needed_replies=False)
        assert (not result.probes, bool(result.notices)) == (is_excused, is_excused)
        assert known_differences.excuse_probes(target(), failure, needed_replies=False) == failure
        legs = [
            Leg(kind, flow, Prediction(predicted, "")) for kind in (LegKind.PROXY_TO_SERVER, LegKind.CLIENT_TO_PROXY)
        ]
        assert known_differences.select_legs(foreign, legs) == legs[: 1 if is_excused else 2]


def test_only_probes_that_pass_unhindered_prove_rules(monkeypatch):
    def run_stage(first, legs):
        proof = Mock(unproven=tuple)
        monkeypatch.setattr(coverage, "Proof", lambda *_: proof)
        monkeypatch.setattr(probes, "send_first_packets", lambda _: (Verification(first), False))
        monkeypatch.setattr(probes, "probe_legs", lambda *_: Verification(legs))
        monkeypatch.setattr(probes, "_probe_later_packets", lambda *_: Verification(notices=("later",)))
        pod = target(session=Mock(untouched_rules=lambda _: ()), specs=(), counters_before=())
        pod.subject.intent = SimpleNamespace(sidecar=pod.spec, captures=())
        result = probes.send_probes(pod)
        assert result.probes == (*first, *legs)
        return proof.add_probes.call_args.args[0], result.notices

    for name in ("_check_settings", "_probe_clashes"):
        monkeypatch.setattr(probes, name, lambda _: Verification())
    monkeypatch.setattr(probes, "missed_clients", lambda *_: ())
    leg, outside = (replace(PROBE, leg=kind) for kind in (LegKind.CLIENT_TO_PROXY, LegKind.PROXY_TO_SERVER))
    blocked = replace(PROBE, blocked_by="wall")
    assert run_stage((PROBE, blocked), (leg, outside, LOST)) == ({PROBE: False, leg: True}, ("later",))
    assert run_stage((LOST,), ()) == ({}, ())
    with pytest.raises(CannotRun):
        run_stage((), ())


def test_a_running_pod_is_probed_only_in_the_families_that_it_uses(monkeypatch):
    def fitted(pod, *, has_hosts=False, is_foreign=False):
        found = Target.__new__(Target)
        vars(found).update(spec=spec(), pod_spec=spec(), scene=pod, has_foreign_rules=is_foreign, namespace=None)
        subject = found._fit_to_scene(Subject("", None, (4, 6), spec(), has_hosts))
        return subject.families, subject.backends

    monkeypatch.setattr("meshnet.host.health.proxies.read_applications", lambda *_: ())
    monkeypatch.setattr("meshnet.api.verify_stages.target.locate", lambda *_: ["backend"])
    idle = scene(proxy_sockets=())
    assert fitted(scene()) == fitted(idle, is_foreign=True) == ((4,), ())
    assert fitted(idle) == ((4, 6), ())
    assert fitted(scene(), has_hosts=True) == ((4, 6), ("backend",))
