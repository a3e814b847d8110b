from __future__ import annotations

import pytest

from meshnet.core.compiler.pipeline import compile_spec
from meshnet.core.model.cidr import LOOPBACK, parse_cidr
from meshnet.core.model.facts import Facts
from meshnet.core.model.marks import Mark
from meshnet.core.model.plan import ChainText, EntryText, Observed, Plan, SetText, TableText
from meshnet.core.model.routing import LocalAddress, PolicyRule, Route
from meshnet.core.model.spec import Inbound, Spec, port
from meshnet.core.model.value import replace
from meshnet.core.reconciler.reconcile import reconcile, steps_for_empty_namespace, table_differences
from meshnet.core.render.plan import render
from tests.unit.core.reconciler.plans import REDIRECT, TPROXY

ADDRESS = LocalAddress(parse_cidr("::6"))
ROUTE = Route(parse_cidr("::6"), 133)


def table(*rules, name="A", entries=()):
    return TableText(4, "nat", (ChainText(name, rules),), entries)


def tables_in(steps):
    return [
        line[1:]
        for step in steps
        if step.tool == "restore" and step.family == 4
        for line in step.text.splitlines()
        if line[0] == "*"
    ]


@pytest.mark.parametrize(
    ("old", "new", "order"), [(TPROXY, REDIRECT, "nat mangle raw"), (REDIRECT, TPROXY, "mangle raw nat")]
)
def test_intercepting_table_is_written_first(old, new, order):
    assert tables_in(reconcile(new, Observed(old)).steps) == order.split()


def test_routing_is_added_first_and_deleted_last():
    steps = reconcile(TPROXY, Observed(REDIRECT)).steps
    verbs = [step.routing[0].verb if step.tool == "ip" else step.tool for step in steps]
    assert verbs == ["add", "add", "restore", "restore", "del", "del"]


def test_policy_rule_is_deleted_before_its_route():
    deletions = [step for step in reconcile(Plan(), Observed(TPROXY)).steps if step.tool == "ip"]
    assert [change.entry.ip_object for change in deletions[-1].routing] == ["rule", "addr", "route", "route"]


def test_a_new_ipv6_address_can_be_bound_at_once():
    (step,) = steps_for_empty_namespace(Plan(routing=(ADDRESS, ROUTE)))
    assert list(map(str, step.routing)) == [
        "ip -6 route add local ::6 dev lo table 133 proto 109",
        "ip -6 addr add ::6/128 dev lo nodad",
    ]


def test_existing_address_is_not_claimed():
    observed = Observed(loopback_addresses=frozenset({"::6/128"}))
    assert reconcile(Plan(routing=(ROUTE, ADDRESS)), observed).empty


def test_duplicate_policy_rule_is_deleted():
    rule = PolicyRule(4, Mark(1, 1), 5)
    (step,) = reconcile(Plan(routing=(rule,)), Observed(Plan(routing=(rule, rule)))).steps
    assert [(change.verb, change.entry) for change in step.routing] == [("del", rule)]


def test_istio_route_with_the_same_key_is_replaced():
    foreign = replace(ROUTE, protocol=3)
    result = reconcile(Plan(routing=(ROUTE,)), Observed(Plan(routing=(foreign,))))
    steps = [(change.verb, change.entry) for step in result.steps for change in step.routing]
    assert steps == [("replace", ROUTE), ("del", foreign)]
    assert [line[0] for line in result.differences] == ["+", "-"]


def test_empty_tables_are_deleted():
    """Apply deletes the tables it empties. Remove deletes all empty tables, which a killed run may have left."""
    unshared = frozenset({(4, "nat"), (4, "raw"), (4, "filter"), (6, "nat")})
    observed = Observed(Plan((on_nft(table()),), routing=(ROUTE,)), unshared)
    assert deleted_tables(Plan(routing=(ROUTE,)), observed) == [(4, ("nat",))]
    assert deleted_tables(Plan((on_nft(table()),)), observed) == []
    assert deleted_tables(Plan(), observed) == [(4, ("raw", "nat", "filter")), (6, ("nat",))]
    assert deleted_tables(Plan(), Observed(Plan((on_nft(table()),)))) == [], "the table also has foreign rules"


def on_nft(rules):
    return replace(rules, backend="iptables-nft")


def deleted_tables(plan, observed):
    return [(step.family, step.names) for step in reconcile(plan, observed).steps if step.tool == "drop"]


def test_rules_move_to_another_backend_before_routing_is_deleted():
    old = Plan((replace(table("-j B"), backend="iptables-legacy"),), routing=(ROUTE,))
    new = Plan((on_nft(table("-j B")),), routing=(replace(ROUTE, table=200),))
    result = reconcile(new, Observed(old))
    assert [(step.tool, step.backend) for step in result.steps] == [
        ("ip", ""),
        ("restore", "iptables-nft"),
        ("restore", "iptables-legacy"),
        ("ip", ""),
    ]
    assert result.differences[:4] == (
        "+ iptables-nft -t nat -N A",
        "+ iptables-nft -t nat -A A -j B",
        "- iptables-legacy -t nat -N A",
        "- iptables-legacy -t nat -A A -j B",
    )


def test_differences_are_lines_with_a_sign():
    assert table_differences(table("-j B", "-j C"), table("-j B", "-j D")) == ["- -A A -j D", "+ -A A -j C"]
    assert table_differences(table("-p tcp -m tcp --dport 1"), table("-p tcp --dport 1")) == []


def test_the_order_of_rules_matters():
    assert table_differences(table("-j B", "-j C"), table("-j C", "-j B"))


def test_duplicate_entry_is_deleted():
    entry = EntryText("OUTPUT", "-j A")
    assert table_differences(table(entries=(entry,)), table(entries=(entry, entry))) == ["- -A OUTPUT -j A"]


def entries(*pairs, hook="OUTPUT"):
    return tuple(EntryText(hook, rule, position) for position, rule in pairs)


def builtin_chain_lines(new, old):
    """Return the restore lines that affect built-in chains, in order."""
    before = Observed(Plan((old,)))
    steps = reconcile(Plan((new,)), before).steps
    return [line for step in steps for line in step.text.splitlines() if line[3:9] == "OUTPUT"]


def test_single_entry_is_kept_when_its_table_changes():
    old, new = table("-j RETURN", entries=entries((3, "-j A"))), table("-j ACCEPT", entries=entries((0, "-j A")))
    assert builtin_chain_lines(new, old) == []


def test_single_entry_moves_back_to_its_position():
    """This happens when rolling back from several entries that were appended after foreign rules."""
    old = table(entries=entries((4, "-o eth8 -j RETURN"), (5, "-j A")))
    assert builtin_chain_lines(table(entries=entries((1, "-j A"))), old) == [
        "-D OUTPUT -o eth8 -j RETURN",
        "-D OUTPUT -j A",
        "-I OUTPUT 1 -j A",
    ]


def test_several_entries_are_rewritten_in_order():
    old, new = table(entries=entries((1, "-j A"))), table(entries=entries((0, "-o eth8 -j RETURN"), (0, "-j A")))
    assert builtin_chain_lines(new, old) == ["-D OUTPUT -j A", "-A OUTPUT -o eth8 -j RETURN", "-A OUTPUT -j A"]
    # unless they all exist already, even with foreign rules between them
    current = table("-j RETURN", entries=entries((1, "-o eth8 -j RETURN"), (3, "-j A")))
    planned = table("-j ACCEPT", entries=entries((0, "-o eth8 -j RETURN"), (0, "-j A")))
    assert builtin_chain_lines(planned, current) == []


def test_rollback_restores_entry_positions():
    """Entries are inserted in ascending order, so that later insertions don't shift them."""
    old = table("-j RETURN", entries=entries((4, "-o eth8 -j RETURN"), (5, "-j A")))
    new = table("-j ACCEPT", entries=entries((3, "-j A"), (1, "-o eth8 -j RETURN")))
    assert builtin_chain_lines(new, old)[2:] == ["-I OUTPUT 1 -o eth8 -j RETURN", "-I OUTPUT 3 -j A"]


def test_every_copy_of_an_entry_is_deleted():
    old = table(entries=entries((1, "-j A"), (2, "-j A"), (3, "-j A")))
    assert builtin_chain_lines(table(entries=entries((0, "-j A"))), old) == [*["-D OUTPUT -j A"] * 3, "-A OUTPUT -j A"]
    assert builtin_chain_lines(table("-j RETURN"), old) == ["-D OUTPUT -j A"] * 3


def test_rewrite_writes_unchanged_tables():
    current = table("-j RETURN", entries=entries((1, "-j A")))
    planned, before = table("-j RETURN", entries=entries((0, "-j A"))), Observed(Plan((current,)))
    assert reconcile(Plan((planned,)), before).empty
    (step,) = reconcile(Plan((planned,)), before, rewrite=True).steps
    assert "-A A -j RETURN" in step.text
    assert "OUTPUT" not in step.text


def test_long_chain_is_diffed_as_a_whole():
    current = tuple(f"-p tcp -m tcp --dport {port} -j RETURN" for port in range(40000))
    lines = table_differences(table("-j B", "-j C"), table("-j B", *current))
    assert lines[0] == f"- -A A {current[0]}" and lines[-1] == "+ -A A -j C" and len(lines) == 40001


CIDR_SET = SetText("MESHNET_A", "hash:net", 4, ((0x0A000000, 8), (0xC0A80000, 16)))
PORT_SET = SetText("MESHNET_C", "bitmap:port", 0, ((80, 80), (8000, 8100)))


def set_changes(planned, current):
    result = reconcile(Plan(sets=planned), Observed(Plan(sets=current)))
    return [(step.tool, step.script) for step in result.steps], result.differences


def test_sets_in_sync():
    assert set_changes((CIDR_SET, PORT_SET), (PORT_SET, CIDR_SET)) == ([], ())


def test_sets_are_filled_before_the_rules_and_destroyed_after_them():
    old, new = Plan((table("-j B"),), sets=(CIDR_SET,)), Plan((table("-j C"),), sets=(PORT_SET,))
    result = reconcile(new, Observed(old))
    assert [step.tool for step in result.steps] == ["ipset", "restore", "ipset destroy"]
    assert result.steps[0].text.startswith("create -exist MESHNET_C ")
    assert result.steps[-1].script == "destroy MESHNET_A\n"
    assert result.differences[:2] == ("+ ipset MESHNET_C bitmap:port, 2 members", "- ipset MESHNET_A")


def test_modified_set_is_repaired_in_place():
    """The set can't be recreated while rules use it."""
    steps, differences = set_changes((CIDR_SET,), (replace(CIDR_SET, members=((0x0A000000, 8), (1, 32))),))
    assert steps == [("ipset", "del MESHNET_A 0.0.0.1/32\nadd MESHNET_A 192.168.0.0/16\n")]
    assert differences == ("+ ipset MESHNET_A: its members were changed",)


@pytest.mark.parametrize("overrides", [{"type": "hash:ip"}, {"family": 6}, {"type": "bitmap:port", "family": 0}])
def test_set_of_another_type_is_recreated(overrides):
    ((tool, text),), differences = set_changes((CIDR_SET,), (replace(CIDR_SET, **overrides),))
    assert tool == "ipset" and text.startswith("destroy MESHNET_A\ncreate -exist MESHNET_A hash:net family inet ")
    assert differences == ("+ ipset MESHNET_A hash:net, replacing a set of another type",)


def test_route_localnet_of_an_older_release_is_replaced_without_exposing_localhost():
    spec = Spec(inbound=Inbound(ports=(port(80),), connect_to="loopback"))
    plan = render(compile_spec(spec, Facts((4,))), "iptables-nft")
    assert [step.tool for step in reconcile(plan, Observed()).steps] == ["ip", "restore"]
    old_plan = replace(plan, routing=(*plan.routing[:-1], Route(LOOPBACK[4], 133)), route_localnet=True)
    old = Observed(managed=old_plan, route_localnet=True)
    add_rule, disable, delete_marker = reconcile(plan, old).steps
    assert "rule add from 127.0.0.0/8 iif lo" in add_rule.script and disable.script.endswith("=0\n")
    assert "route del local 127.0.0.0/8" in delete_marker.script
    assert [step.tool for step in reconcile(Plan(), old).steps] == ["sysctl", "restore", "ip"]
    assert [step.tool for step in reconcile(old_plan, Observed()).steps] == ["ip", "restore", "sysctl"]  # a rollback


def test_remove_destroys_the_last_ipset():
    installed = Plan(sets=(SetText("MESHNET_A", "hash:net", 4, ()),))
    assert reconcile(Plan(), Observed(installed)).differences == ("- ipset MESHNET_A",)
