import pytest
from hypothesis import assume, given

from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.facts import Facts
from meshnet.core.model.nft import NftTable
from meshnet.core.model.plan import Plan, TableText, without_record
from meshnet.core.model.text import is_quotable
from meshnet.core.model.value import replace
from meshnet.core.reconciler.read_record import RecordError, read_record
from meshnet.core.reconciler.record import MAX_LINE_LENGTH, pod_spec, with_record
from tests import strategies
from tests.netns.rigging.specs import spec

FACTS = Facts(node=(parse_cidr("10.0.0.7"),), resolvers=(parse_cidr("fd00::53"),), uids=(("alice", 1000),))
IPTABLES = Plan((TableText(4, "nat", (), ()),))
NFTABLES = Plan(nft=(NftTable("meshnet", (), ()),))


def recorded(text, facts=FACTS):
    return with_record(IPTABLES, (spec(text),), facts)


def with_lines(plan, change):
    (table,) = plan.tables
    (chain,) = table.chains
    return Plan((replace(table, chains=(replace(chain, rules=tuple(change(chain.rules))),)),))


@pytest.mark.parametrize("plan", [IPTABLES, NFTABLES], ids=["iptables", "nftables"])
@given(drawn=strategies.specs())
def test_a_spec_is_read_back(plan, drawn):
    assume(pod_spec((drawn,)) and drawn.profile == "meshnet")
    written = with_record(plan, (drawn,), FACTS)
    record = read_record(written)
    assert replace(record.load_spec(), name=drawn.name) == drawn
    assert record.describes(drawn)
    comments = [rule.split('"')[1] for rule in written.rules()]
    assert all(len(comment) <= MAX_LINE_LENGTH and is_quotable(comment) for comment in comments)


def test_only_the_facts_that_the_spec_uses_are_recorded():
    plain = read_record(recorded("")).facts
    assert (plain.node, plain.resolvers, plain.uids) == ((), (), ())
    text = "inbound: {excludeSources: [node]}\ndns: {capture: resolvers}\noutbound: {users: [alice]}"
    facts = read_record(recorded(text)).facts
    assert (facts.node, facts.resolvers, facts.uids) == (FACTS.node, FACTS.resolvers, FACTS.uids)


def test_a_long_value_and_odd_names_survive():
    text = f"outbound: {{cgroups: [{'a' * 100}/{'b' * 100}]}}\ninterfaces: {{exclude: ['12', 'null']}}"
    assert read_record(recorded(text)).load_spec() == spec(text)


def test_a_long_spec_leaves_its_digest():
    text = f"outbound: {{excludePorts: {list(range(20000, 24000, 2))}}}"
    plan = recorded(text)
    assert len(list(plan.rules())) == 2
    assert read_record(plan).describes(spec(text))
    with pytest.raises(RecordError, match="only the digest"):
        read_record(plan).load_spec()


@pytest.mark.parametrize("text", ["profile: istio", "routing: {returnPath: true}"])
def test_the_istio_profile_and_hosts_get_none(text):
    assert recorded(text) == IPTABLES


def test_without_record_leaves_the_rules():
    assert without_record(with_record(NFTABLES, (spec(),), FACTS)) == NFTABLES


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda rules: rules[:-1], "damaged"),
        (lambda rules: rules[1:], "damaged"),
        (lambda _: (), "damaged"),
        (lambda rules: (*rules, "-j ACCEPT"), "damaged"),
        (lambda rules: (rule.replace("5432", "5433") for rule in rules), "damaged"),
        (lambda rules: (rule.replace("record=1", "record=2") for rule in rules), "another format"),
        (lambda rules: rules * 100, "more than 200 lines"),
    ],
)
def test_a_bad_record_gives_a_reason(change, reason):
    with pytest.raises(RecordError, match=reason):
        read_record(with_lines(recorded("outbound: {excludePorts: [5432]}"), change))


def test_a_forged_node_cannot_be_a_network():
    forged = recorded("inbound: {excludeSources: [node]}", Facts(node=(parse_cidr("0.0.0.0/0"),)))
    with pytest.raises(RecordError, match="damaged"):
        read_record(forged)
