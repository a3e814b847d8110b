"""A default that a spec doesn't use causes no error."""

import re

import pytest
from hypothesis import Phase, given, settings

import meshnet
from meshnet.core.compiler.pipeline import compile_spec, translate
from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.facts import Facts
from meshnet.core.model.value import replace
from meshnet.core.spec.check import used_marks
from meshnet.core.spec.document import to_brief_document, to_document
from meshnet.core.spec.load import load_data
from tests.netns.rigging.specs import host, spec
from tests.strategies import specs

FACTS = Facts(resolvers=(parse_cidr("10.0.0.10"), parse_cidr("fd00::10")), node=(parse_cidr("10.9.9.9"),))


@pytest.mark.parametrize(
    "text",
    [
        "marks: {inbound: 0x1000, outbound: 0x2000, mask: 0x3000}\noutbound: {users: [1000]}",
        "marks: {inbound: 0x1000, mask: 0x1000}\ninbound: {mode: redirect}",
        "marks: {inbound: 1338}\ninbound: {mode: redirect}",
        "marks: {mask: 0x80}\nsidecar: {mark: 0x80}\ninbound: {mode: redirect, originalSource: false}",
        "sidecar: {mark: 1337}\ninbound: {mode: none}",
        "sidecar: {uids: [], gids: []}\noutbound: {cidrs: []}",
        "outbound: {port: 15008}",
        "profile: istio\ninbound: {mode: redirect}",
    ],
)
def test_the_spec_compiles_and_its_dumps_load(text):
    loaded = spec(text)
    assert meshnet.compile(loaded).rules
    for document in (to_document(loaded, complete=True), to_brief_document(loaded)):
        assert load_data(document, "dump") == loaded


def test_a_used_default_gets_a_value_that_works():
    with pytest.raises(meshnet.SpecError) as caught:
        spec("marks: {mask: 0x50000}\noutbound: {mode: tproxy}")
    advice = re.findall(r"marks\.(\w+): the rules need this mark.* to (0x\w+)", "\n".join(caught.value.problems))
    assert advice == [("inbound", "0x10000"), ("outbound", "0x40000"), ("connection", "0x50000")]
    assert load_data({"marks": {"mask": 0x50000, **dict(advice)}, "outbound": {"mode": "tproxy"}}, "spec")


def test_a_host_uses_the_default_that_the_pod_leaves_free():
    with pytest.raises(meshnet.SpecError, match=r"sidecar\.mark"):
        translate((spec("sidecar: {mark: 1337}\ninbound: {mode: none}"), host("name: lan")), FACTS)


@pytest.mark.slow
@settings(max_examples=60, phases=[Phase.generate])
@given(specs())
def test_no_rule_depends_on_an_unused_mark(drawn):
    unused = {"inbound", "outbound", "connection"} - used_marks(drawn)
    changed = replace(drawn, marks=replace(drawn.marks, **dict.fromkeys(unused, 0)))
    assert compile_spec(changed, FACTS) == compile_spec(drawn, FACTS)
