from __future__ import annotations

import pytest

from meshnet.core.model.errors import InvalidValue
from meshnet.core.model.spec import Spec
from meshnet.lab.scenario import Application, ForeignRules, Scenario, Sidecar, Step, Variant
from meshnet.lab.testbed.topology import ADDRESSES

REQUEST = Step("a request", "request", "client")


def scenario(*variants):
    return Scenario("s", "about", "symptom", "fix", variants)


@pytest.mark.parametrize("family", [4, 6])
def test_address_name_resolves_per_family(family):
    assert REQUEST.expected(family) == ADDRESSES["client"][family]
    assert Step("x", "request", "client", "inbound").expected(family) == f"{ADDRESSES['client'][family]}, inbound"
    assert Step("x", "request", "refused").expected(family) == "refused"


def test_a_run_for_each_variant_backend_and_family():
    example = scenario(Variant("one", spec=Spec()), Variant("two", spec=Spec(), families=(6,), backends=("nftables",)))
    names = [run.name for run in example.runs]
    assert len(names) == len(set(names)) == 7
    assert names[0] == "one legacy ipv4" and names[-1] == "two nftables ipv6"


def test_run_names_omit_irrelevant_parts():
    assert [run.name for run in scenario(Variant(backends=("iptables-nft",))).runs] == ["ipv4", "ipv6"]
    foreign = Variant("uid 0", rules=ForeignRules(""), families=(4,), backends=("iptables-legacy",))
    assert [run.name for run in scenario(foreign).runs] == ["uid 0"]


def test_step_without_expectation_is_not_checked():
    (run,) = scenario(
        Variant(spec=Spec(), families=(4,), backends=("nftables",), steps=(REQUEST, Step("look", "request")))
    ).runs
    assert run.expected == {"a request": ADDRESSES["client"][4]}


def test_requirements():
    plain = Variant(sidecar=Sidecar("embedded"), application=Application("echo", uid=None))
    assert scenario(plain).requirements == frozenset()
    assert scenario(plain, Variant(application=Application("nginx"))).requirements == {
        "envoy",
        "nginx",
        "multiple-users",
    }
    assert scenario(
        Variant(sidecar=Sidecar("none", uid=7), application=Application("none", uid=None))
    ).requirements == {"multiple-users"}


def test_spec_and_rules_are_mutually_exclusive():
    with pytest.raises(InvalidValue, match="both a spec and rules"):
        Variant(spec=Spec(), rules=ForeignRules(""))


def test_duplicate_step_names_are_rejected():
    with pytest.raises(InvalidValue, match="duplicate step name"):
        Variant(spec=Spec(), steps=(REQUEST, Step("a request", "open")))
