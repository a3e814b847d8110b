from __future__ import annotations

import pytest
from hypothesis import given

from meshnet.core.compiler.pipeline import compile_spec, resolve
from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.errors import SpecError
from meshnet.core.model.facts import Facts
from meshnet.core.rules.extensions.verdicts import Jump
from meshnet.core.spec import fields
from tests.strategies import specs
from tests.unit.core.compiler.compiling import ids, ids_containing, program
from tests.unit.core.spec.helpers import load_spec

SERVER = parse_cidr("10.96.0.10")
FACTS = Facts(resolvers=(SERVER,))
CAPTURE_RESOLVERS = "dns: {capture: resolvers}\n"
FULL_SPEC = """
  sidecar: {uids: [1337, 1338], gids: [1337], mark: 0x77}
  inbound: {mode: MODE}
  outbound:
    excludePorts: [3306]
    excludeCidrs: [10.0.0.0/8]
    excludeGroups: [5]
    groups: [7, 8]
    ports: [8443]
    cidrs: [127.1.0.0/16, 192.0.2.0/24]
  dns: {capture: all}
  interfaces: {exclude: [eth9], guest: [tap0]}
  dropInvalid: true
"""
IDENTITIES = ["mark", "uid-1337", "uid-1338", "gid-1337"]


def known_paths(section_fields: tuple[fields.Field, ...] = fields.FIELDS, prefix: str = "") -> set[str]:
    paths = set()
    for field in section_fields:
        paths.add(prefix + field.key)
        if isinstance(field.shape, fields.Section):
            paths |= known_paths(field.shape.fields, f"{prefix}{field.key}.")
    return paths


def test_auto_families_come_from_the_namespace():
    assert resolve(load_spec(""), Facts(families=(4,)))[1] == (4,)
    assert resolve(load_spec("families: [ipv6]\n"), Facts(families=(4,)))[1] == (6,)


def test_empty_resolver_list_uses_resolv_conf():
    assert resolve(load_spec(CAPTURE_RESOLVERS), FACTS)[0].dns.resolvers == (SERVER,)


def test_listed_resolvers_win():
    spec = load_spec("dns: {capture: resolvers, resolvers: [10.0.0.2]}\n")
    assert resolve(spec, FACTS)[0] is spec


def test_missing_resolvers_error_names_the_file():
    with pytest.raises(SpecError) as caught:
        resolve(load_spec(CAPTURE_RESOLVERS), Facts(resolvers_from="/etc/other"))
    (line,) = caught.value.lines()
    assert line.startswith("dns.resolvers: ")
    assert "/etc/other" in line


def test_node_resolves_to_excluded_sources():
    spec = load_spec("inbound: {excludeSources: [node, 10.0.0.0/8]}\n")
    resolved, _ = resolve(spec, Facts(node=(SERVER,)))
    assert resolved.inbound.exclude_sources == (parse_cidr("10.0.0.0/8"), SERVER)
    with pytest.raises(SpecError, match="MESHNET_NODE_IPS"):
        resolve(spec, FACTS)


def test_capturing_all_dns_needs_no_resolvers():
    assert resolve(load_spec("dns: {capture: all}\n"), Facts())[0].dns.resolvers == ()


def test_rule_order_in_nat_output_with_redirect():
    compiled = program(FULL_SPEC.replace("MODE", "redirect"))
    assert ids(compiled, "nat", "MESHNET_OUT") == [
        "out.guard.eth9",
        "out.passthrough.bypass",
        "out.original-source.done",
        "out.exclude.ports",
        "out.exclude.cidrs",
        "out.exclude.groups",
        # all own-pod rules come before the sidecar's RETURN rules
        *(f"out.own-pod.{identity}" for identity in IDENTITIES),
        *(f"out.sidecar.{identity}" for identity in IDENTITIES),
        "out.groups.others",
        "out.dns.udp",
        "out.dns.tcp",
        "out.loopback.application",
        "out.loopback.capture",
        "out.loopback.direct",
        "out.capture.ports",
        "out.capture.cidrs",
    ]


def test_rule_order_in_mangle_with_tproxy():
    compiled = program(FULL_SPEC.replace("MODE", "tproxy"))
    assert ids(compiled, "mangle", "MESHNET_OUT") == [
        "out.guard.eth9",
        "out.passthrough.bypass",
        "out.original-source.save",
        "out.vm.request",
        "out.original-source.done",
        "out.original-source.restore",
        "out.own-pod.enter",
        "out.clash.reset",
    ]
    excluded = ["self.exclude.ports", "self.exclude.cidrs", "self.exclude.groups"]
    assert ids(compiled, "mangle", "MESHNET_SELF") == [
        *excluded,
        *(f"self.own-pod.{identity}" for identity in IDENTITIES),
    ]
    assert ids(compiled, "mangle", "MESHNET_PRE") == [
        "in.vm.reply",
        "in.guard.eth9",
        "in.guard.invalid",
        "in.guest.tap0-done",
        "in.tproxy.loopback",
        "in.early.capture",
        "in.tproxy.reply",
        "in.vm.client",
        "in.clash.unanswered",
        "in.tproxy.translated",
        "in.tproxy.enter",
    ]


def test_rule_order_in_raw():
    compiled = program(FULL_SPEC.replace("MODE", "redirect"))
    assert ids(compiled, "raw", "MESHNET_OUT") == [
        "out.clash.enter",
        "out.guard.eth9",
        # the proxy's replies must get their zone before the sidecar's RETURN rules
        "out.dns.answer-udp",
        *(f"out.dns.{identity}" for identity in IDENTITIES),
        "out.exclude.cidrs",
        "out.exclude.groups",
        "out.groups.others",
        "out.dns.direct-udp",
        "out.dns.query-udp",
    ]


@pytest.mark.slow
@given(specs())
def test_every_rule_has_a_valid_origin_and_target(spec):
    compiled = compile_spec(spec, FACTS)
    known = known_paths()
    chains = {(chain.table, chain.name) for chain in compiled.chains}
    for chain in compiled.chains:
        assert chain.rules
        for rule in chain.rules:
            assert rule.id.startswith(f"{chain.table}.")
            assert rule.origin.partition("[")[0] in known
            assert rule.family is None or rule.family in compiled.families
            if isinstance(rule.target, Jump):
                assert (chain.table, rule.target.chain) in chains
    assert {(entry.table, entry.rule.target.chain) for entry in compiled.entries} <= chains


@pytest.mark.slow
@given(specs())
def test_the_same_spec_gives_the_same_program(spec):
    assert compile_spec(spec, FACTS) == compile_spec(spec, FACTS)


@pytest.mark.parametrize("mode", ["redirect", "tproxy"])
def test_cidrs_get_one_rule_per_family(mode):
    compiled = program(f"  inbound: {{mode: {mode}}}\n  outbound: {{excludeCidrs: [10.0.0.0/8, '2001:db8::/32']}}\n")
    excluded = [rule for rule in compiled.rules() if rule.id == "nat.out.exclude.cidrs"]
    assert [rule.family for rule in excluded] == [4, 6]


def test_no_ipv6_rules_without_ipv6():
    compiled = program("outbound: {excludeCidrs: ['2001:db8::/32']}\n", Facts(families=(4,)))
    assert compiled.families == (4,)
    assert not [rule for rule in compiled.rules() if rule.family == 6]
    assert not ids_containing(compiled, "exclude.cidrs")
    assert not compiled.loopback_addresses


@pytest.mark.parametrize(
    "inbound",
    ["mode: none", "mode: redirect, ports: []", "mode: tproxy, ports: []"],
    ids=["none", "redirect", "tproxy"],
)
def test_inbound_disabled(inbound):
    compiled = program(f"  inbound: {{{inbound}}}\n")
    assert {entry.hook for entry in compiled.entries} == {"OUTPUT"}
    assert {chain.table for chain in compiled.chains} == {"nat"}
    assert not compiled.policy_rules
    assert not compiled.local_routes
    assert not compiled.loopback_addresses
    assert not ids_containing(compiled, "own-pod.uid")


def test_all_interception_disabled():
    compiled = program(
        "  inbound: {mode: none}\n  outbound: {mode: none}\n  interfaces: {exclude: [eth9], guest: [tap0]}\n"
    )
    assert [rule.id for rule in compiled.rules()] == ["nat.out.translation.keep"]
    assert [entry.rule.id for entry in compiled.entries] == ["nat.out.entry"]
