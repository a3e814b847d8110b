"""A pod's record in the kernel: what it tells the commands, and what a forged or damaged one can't do."""

import pytest

import meshnet
from meshnet.core.model.plan import without_record
from meshnet.core.reconciler import record
from meshnet.core.reconciler.session import Session
from meshnet.diagnosis.observe.agreement.judge import Answer, judge
from tests.netns.rigging.commands import MESHNET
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
        assert session.use_record().matches(session.installed_plan())
    swap_rules(pod, DEFAULT, backend)
    assert not meshnet.status(netns=pod.name).ok
    assert ".exclude.ports" in meshnet.diff(netns=pod.name).mismatch
    (finding,) = (finding for finding in meshnet.doctor(netns=pod.name) if finding.kind == "lost-rules")
    (command,) = finding.commands
    run_command(["sh", "-c", command.replace("| meshnet", f"| {' '.join(MESHNET)}")], check=True)
    assert not meshnet.diff(EXCLUDING, netns=pod.name).differences


def test_a_record_never_overrides_a_file(pod):
    write(pod, DEFAULT)
    swap_rules(pod, EXCLUDING)
    result = meshnet.verify(DEFAULT, netns=pod.name)
    assert not result.ok
    assert ":5432/tcp" in result.answer


@pytest.mark.parametrize(
    ("backend", "hook", "rule", "is_bypass"),
    [
        ("iptables-nft", "filter hook output priority -300", "tcp dport 5432 notrack", True),
        ("nftables", "nat hook output priority -150", "tcp dport 5432 dnat to 10.77.0.1:5433", True),
        ("nftables", "nat hook output priority -50", "tcp dport 5432 dnat to 10.77.0.1:5433", False),
    ],
    ids=["notrack", "earlier-nat", "later-nat"],
)
def test_verify_names_a_foreign_rule_that_defeats_the_spec(pod, backend, hook, rule, is_bypass):
    write(pod, DEFAULT, backend)
    run(pod.pod, "nft", "-f", "-", text=f"table ip other {{\nchain out {{\ntype {hook}\n{rule}\n}}\n}}\n")
    result = meshnet.verify(DEFAULT, netns=pod.name)
    assert result.ok != is_bypass, result
    assert (":5432/tcp" in result.answer and "ip other out:1" in result.answer) == is_bypass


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
