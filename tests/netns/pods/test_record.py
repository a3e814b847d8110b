"""A pod's record in the kernel: what it tells the commands, and what a forged or damaged one can't do."""

import socket

import pytest

import meshnet
from meshnet.core.model.plan import without_record
from meshnet.core.reconciler import record
from meshnet.core.reconciler.read_record import read_record
from meshnet.core.reconciler.session import Session
from meshnet.judge.answer import Answer, judge
from meshnet.probe.listen import Listeners, listener_configs
from tests.netns.rigging.commands import MESHNET
from tests.netns.rigging.commands import meshnet as command
from tests.netns.rigging.records import with_rules_of
from tests.netns.rigging.shell import run
from tests.netns.rigging.specs import spec
from tests.running import run_command

pytestmark = [pytest.mark.slow, pytest.mark.root]

every_backend = pytest.mark.parametrize("backend", ["iptables-nft", "iptables-legacy", "nftables"])
DEFAULT = spec("families: [ipv4]")
EXCLUDING = spec("families: [ipv4]\noutbound: {excludePorts: [5432]}")


def write(pod, wanted, backend="iptables-nft"):
    """Write the rules as the per-pod programs do, without a store."""
    with Session(pod.pod.ref, backend) as session:
        session.apply(wanted)


def swap_rules(pod, other, backend="iptables-nft"):
    with Session(pod.pod.ref, backend) as session:
        session.apply_plan(with_rules_of(session.installed_plan(), session.compile(other)))


@every_backend
def test_a_lost_exclusion_shows_without_a_file_and_doctor_restores_it(pod, backend):
    write(pod, EXCLUDING, backend)
    with Session(pod.pod.ref) as session:
        installed = session.installed_plan()
    assert read_record(installed).matches(installed)
    swap_rules(pod, DEFAULT, backend)
    assert not meshnet.status(netns=pod.name).ok
    assert ".exclude.ports" in meshnet.diff(netns=pod.name).mismatch
    (finding,) = (finding for finding in meshnet.doctor(netns=pod.name) if finding.kind == "lost-rules")
    (fix,) = finding.commands
    run_command(["sh", "-c", fix.replace("| meshnet", f"| {' '.join(MESHNET)}")], check=True)
    assert not meshnet.diff(EXCLUDING, netns=pod.name).differences


def test_a_record_never_overrides_a_file(pod):
    write(pod, DEFAULT)
    swap_rules(pod, EXCLUDING)
    result = meshnet.verify(DEFAULT, netns=pod.name)
    assert not result.ok
    assert ":5432/tcp" in result.answer


def test_a_damaged_record_is_ignored_and_the_rules_still_count(pod):
    write(pod, EXCLUDING)
    run(pod.pod, "iptables-nft", "-t", "nat", "-D", "MESHNET_RECORD", "3")
    changes = meshnet.diff(netns=pod.name)
    assert not changes
    assert changes.warnings == ("ignoring the pod's record, because it is damaged",)


def test_another_release_is_not_blamed_for_its_own_rules(pod, monkeypatch):
    with monkeypatch.context() as patch, Session(pod.pod.ref, "iptables-nft") as session:
        patch.setattr(record, "__version__", "7.0.0")
        plan = record.with_record(without_record(session.compile(EXCLUDING)), (DEFAULT,), session.facts_of(DEFAULT))
        session.apply_plan(plan)
    with Session(pod.pod.ref) as session:
        judgement = judge(session, DEFAULT)
    assert judgement.answer is Answer.UNKNOWN
    assert "release 7.0.0" in judgement.reason


def test_a_lost_rule_is_one_message(pod):
    write(pod, spec())
    run(pod.pod, "iptables-nft", "-t", "mangle", "-D", "MESHNET_DIVERT", "2")
    verified = command("verify", "--netns", pod.name)
    failures = [line for line in verified.out.splitlines() if line.startswith("failed")]
    assert failures == ["failed: the kernel has lost the rule mangle.in.tproxy.accept; recreate the pod"]
    compared = command("diff", "--netns", pod.name)
    assert (compared.code, compared.out.count("\n"), compared.err, verified.err) == (1, 1, "", "")


def test_a_lost_rule_that_probes_notice_is_one_message(pod):
    write(pod, DEFAULT)
    run(pod.pod, "ip", "rule", "del", "lookup", "133")
    first, second, *others = meshnet.verify(netns=pod.name).text(verbose=False).splitlines()
    assert first.startswith("failed: traffic does not get through")
    assert second.strip().startswith("the kernel has lost `ip -4 rule")
    assert not [line for line in others if line.startswith("failed") or "has lost" in line]


def test_status_names_a_pod_whose_state_is_unknown(pod):
    write(pod, DEFAULT)
    run(pod.pod, "iptables-nft", "-t", "nat", "-I", "OUTPUT", "-m", "dscp", "--dscp", "4", "-j", "ACCEPT")
    status = meshnet.status(netns=pod.name)
    assert status.unknown
    assert str(status).startswith("a pod (Interception, read from its record): unknown")


def test_doctor_accepts_a_family_that_an_inet_table_leaves_out(pod):
    write(pod, DEFAULT, "nftables")
    assert not [finding for finding in meshnet.doctor(netns=pod.name) if finding.family == 6]


@pytest.mark.parametrize(
    "settings",
    [
        "outbound: {mode: none}",
        pytest.param("inbound: {ports: []}\noutbound: {cidrs: []}", marks=pytest.mark.long),
        pytest.param("interfaces: {exclude: [eth0]}", marks=pytest.mark.long),
        pytest.param("profile: istio\ninbound: {mode: redirect, ports: []}", marks=pytest.mark.long),
    ],
    ids=["one-direction", "nothing", "interface", "istio"],
)
def test_doctor_accepts_a_listener_that_the_spec_leaves_idle(pod, settings):
    write(pod, spec(f"families: [ipv4]\n{settings}"))
    with pod.pod.entered():
        listeners = Listeners(listener_configs(DEFAULT, 4, [("tcp", 8080)]))
    with listeners:
        findings = meshnet.doctor(netns=pod.name)
    assert {finding.kind for finding in findings} <= {"loop"}, str(findings)


@pytest.mark.parametrize(
    "settings",
    [
        "profile: istio\ninbound: {mode: redirect, originalSource: false}\noutbound: {excludeCidrs: [0.0.0.0/0]}",
        "inbound: {refuseClosedPorts: true}",
    ],
    ids=["istio-exclusion", "closed-ports"],
)
def test_doctor_has_no_finding_for_what_the_spec_asks(pod, settings):
    wanted = spec(f"families: [ipv4]\n{settings}")
    write(pod, wanted)
    with pod.pod.entered():
        debug_port = socket.create_server(("127.0.0.1", 6060))
        listeners = Listeners(listener_configs(wanted, 4, [("tcp", 8080)]))
    with debug_port, listeners:
        findings = meshnet.doctor(netns=pod.name)
    # The listeners are root's, and so no proper proxy.
    assert {finding.kind for finding in findings} <= {"loop"}, str(findings)


@pytest.mark.parametrize("has_record", [True, False])
def test_a_changed_node_address_is_no_fault(pod, monkeypatch, has_record):
    wanted = spec("families: [ipv4]\ninbound: {mode: redirect, excludeSources: [node]}")
    monkeypatch.setenv("MESHNET_NODE_IPS", "192.0.2.7")
    with Session(pod.pod.ref, "iptables-nft") as session:
        plan = session.compile(wanted)
        session.apply_plan(plan if has_record else without_record(plan))
    monkeypatch.setenv("MESHNET_NODE_IPS", "192.0.2.8")
    changes = meshnet.diff(wanted, netns=pod.name)
    assert changes.differences
    assert changes.follows
    assert any("node was 192.0.2.7" in notice for notice in changes.notices) == has_record


@pytest.mark.long
@every_backend
def test_one_entry_of_a_long_list_is_found(pod, backend):
    cidrs = [f"172.{16 + number // 120}.{number % 120 * 2}.0/24" for number in range(1900)]
    wanted = spec(f"families: [ipv4]\noutbound: {{excludeCidrs: [{', '.join(cidrs[:777] + cidrs[778:])}]}}")
    write(pod, spec(f"families: [ipv4]\noutbound: {{excludeCidrs: [{', '.join(cidrs)}]}}"), backend)
    assert cidrs[777].removesuffix("0/24") in meshnet.verify(wanted, netns=pod.name).mismatch
