"""What the specs of a namespace require together."""

import pytest

from meshnet.core.compiler.pipeline import compile_specs
from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.facts import Facts
from meshnet.core.model.observed.containers import ContainerLink, NamedSender
from meshnet.core.reconciler import requirements
from meshnet.core.reconciler.requirements import with_remembered
from tests.unit.core.compiler.short_hosts import LAN, TPROXY, host
from tests.unit.core.spec.helpers import load_spec

POD = load_spec("")
ROUTER = host(f"{LAN}, {TPROXY}")


@pytest.mark.parametrize(
    ("spec", "facts", "need"),
    [
        (POD, Facts(), "optional"),
        (POD, Facts(global_ipv6=True), "required"),
        (POD, Facts(families=(4,)), "none"),
        (load_spec("families: [ipv4]"), Facts(global_ipv6=True), "none"),
        (load_spec("families: [ipv6]"), Facts(families=(4,)), "required"),
        (ROUTER, Facts(families=(4,)), "optional"),
        (ROUTER, Facts(rule_families=(4,)), "none"),
    ],
)
def test_need_for_ipv6(spec, facts, need):
    assert requirements.ipv6_need([spec], facts) == need


def test_ipv4_only_applies_to_both_kinds_of_spec():
    assert requirements.ipv4_only(Facts()) == Facts(families=(4,), rule_families=(4,))


def test_only_sidecars():
    assert requirements.only_sidecars([POD])
    assert not requirements.only_sidecars([POD, ROUTER])
    assert not requirements.only_sidecars([load_spec("outbound: {mode: tproxy}")])


@pytest.mark.parametrize(
    ("spec", "changes_ports"),
    [
        (POD, False),
        (load_spec("inbound: {mode: redirect}"), True),
        (load_spec("profile: istio\ninbound: {mode: redirect, originalSource: false}"), False),
        (load_spec("routing: {returnPath: true}"), True),
        (host(f"{LAN}, action: redirect, port: 1"), True),
        (host(f"{LAN}, transport: udp, action: redirect, port: 1"), False),
    ],
)
def test_where_nat_changes_arriving_ports(spec, changes_ports):
    assert requirements.changes_arriving_ports([spec], compile_specs([spec], Facts())) == changes_ports


def test_remembered_facts_take_precedence():
    old = (parse_cidr("10.0.0.1"),)
    new = (parse_cidr("10.0.0.2"),)
    facts = Facts(uids=(("alice", 1), ("bob", 2)), resolvers=new, node=new)
    merged = requirements.with_remembered(facts, Facts(uids=(("alice", 3),), resolvers=old))
    assert merged == Facts(uids=(("alice", 3), ("bob", 2)), resolvers=old, node=new)


def test_a_container_keeps_its_addresses_while_its_engine_is_down():
    links = (ContainerLink("docker", "docker0", "02:00:00:00:00:60"),)
    now = Facts(containers=(NamedSender("web", unanswered=(("docker", "timed out"),)), NamedSender("new")))
    facts = with_remembered(now, Facts(containers=(NamedSender("web", links),)))
    assert [container.links for container in facts.containers] == [links, ()]
