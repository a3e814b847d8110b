from __future__ import annotations

import pytest

from meshnet.core.kernel import modules, netns
from meshnet.core.kernel.netfilter import detect
from meshnet.core.model.errors import PermissionMissing, ToolError, UnsupportedError
from meshnet.core.model.facts import Facts
from meshnet.core.model.plan import Plan, TableText
from meshnet.core.reconciler import session as module
from meshnet.core.reconciler.kernel_support import fallback
from meshnet.core.reconciler.read_record import read_record
from meshnet.core.reconciler.session import CLASH_WARNING, Session, xtables_adapter
from meshnet.core.reconciler.unreadable import UnknownStateError, iptables_problems
from tests.unit.core.reconciler.memory import LimitedHost
from tests.unit.core.reconciler.plans import PLANS
from tests.unit.core.spec.helpers import load_spec

POD = load_spec("")


@pytest.fixture
def new_session(monkeypatch):
    """Return a function that makes a session on a namespace in memory. ``dump`` has fields of a VariantState."""
    monkeypatch.setattr(netns, "missing_capabilities", lambda _: ())
    monkeypatch.setattr(modules, "culprits", lambda _: [])
    monkeypatch.setattr(fallback, "ALTERNATIVES", ())
    monkeypatch.setattr(module, "linux_version", lambda: module.EARLY_DEMUX_FIX)
    monkeypatch.setattr(module, "runs_systemd", lambda: False)

    def new_session(refused_text="nothing", has_ip6tables=True, global_ipv6=False, **dump):
        def inspect_iptables(while_waiting, find_default):
            while_waiting()
            return (
                detect.FamilyState(4, (detect.VariantState("legacy", True, **dump),)),
                detect.FamilyState(6, (detect.VariantState("legacy", has_ip6tables),)),
            )

        monkeypatch.setattr(detect, "inspect_iptables", inspect_iptables)
        monkeypatch.setattr(module, "gather_facts", lambda _: Facts(global_ipv6=global_ipv6))
        monkeypatch.setattr(module, "create_kernel_access", lambda *_: LimitedHost(refused_text))
        return Session(netns.NamespaceRef(), "iptables-legacy", lock=False)

    return new_session


def test_adapter_matches_the_requested_backend():
    assert xtables_adapter("iptables-nft").name == "iptables-nft"
    assert xtables_adapter("iptables-legacy").name == "iptables-legacy"


def test_a_missing_capability_is_named(monkeypatch):
    monkeypatch.setattr(netns, "missing_capabilities", lambda required: required)
    with pytest.raises(PermissionMissing, match=r"needs CAP_NET_ADMIN$"):
        Session(netns.NamespaceRef())
    with pytest.raises(PermissionMissing, match="needs CAP_NET_ADMIN and CAP_SYS_ADMIN"):
        Session(netns.NamespaceRef("path", "/proc/self/ns/net"))


@pytest.mark.parametrize("fault", [{"has_ip6tables": False}, {"refused_text": "::6"}])
def test_ipv6_is_skipped_only_without_a_global_address(new_session, fault):
    with new_session(**fault) as session:
        (notice,) = session.apply(POD).notices
        assert notice.startswith("skipped IPv6: ")
        assert {table.family for table in session.installed_plan().tables} == {4}
    with new_session(**fault, global_ipv6=True) as session:
        with pytest.raises((UnsupportedError, ToolError)):
            session.apply(POD)
        assert session.installed_plan() == Plan()


def test_a_kernel_without_zones_gets_the_other_rules_and_a_warning(new_session):
    reusable = []
    with new_session("-j CT") as session:
        session.on_reusable_plan = reusable.append
        session.apply(POD)
        assert not read_record(session.installed_plan()).facts.has_clash_modules
    (notice,) = session.notices
    assert notice.is_warning and notice.text.startswith(CLASH_WARNING)
    assert reusable == []


@pytest.mark.parametrize(
    ("next_pod", "fits"), [({}, True), ({"has_ip6tables": False}, False), ({"refused_text": "TPROXY"}, False)]
)
def test_a_plan_is_repeated_only_where_it_fits(new_session, next_pod, fits):
    reusable = []
    with new_session() as session:
        session.on_reusable_plan = reusable.append
        session.apply(POD)
        first_rules = session.installed_plan()
    with new_session(**next_pod) as session:
        assert (session.repeat(*reusable) is not None) == fits
        assert session.installed_plan() == (first_rules if fits else Plan())


def test_only_the_istio_profile_is_refused_in_ambient_mode(new_session):
    with new_session(text=f":{module.names.AMBIENT_POD_CHAIN} - [0:0]") as session:
        assert session.compile(POD).tables
        with pytest.raises(UnsupportedError, match="ambient mode"):
            session.compile(load_spec("profile: istio"))


def test_unreadable_rules_are_not_reported_as_missing(new_session):
    with new_session(problem="it crashed") as session, pytest.raises(UnknownStateError, match="save failed"):
        session.changes(POD)


@pytest.mark.parametrize(
    ("backend", "chains", "options", "is_problem"),
    [
        ("iptables-nft", "", {"any_backend": False}, True),
        ("iptables-legacy", "", {"any_backend": False}, False),
        ("iptables-legacy", "", {"any_backend": True}, True),
        ("iptables-nft", "", {"any_backend": False, "only_own": True}, False),
        ("iptables-nft", ":ISTIO_OUTPUT - [0:0]", {"any_backend": False, "only_own": True}, True),
    ],
)
def test_when_a_hidden_table_matters(backend, chains, options, is_problem):
    dump = detect.VariantState("nft", True, text=f"# Table `nat' is incompatible\n{chains}")
    problems = iptables_problems([detect.FamilyState(4, (dump,))], PLANS[backend, "redirect"], **options)
    assert ("iptables-nft-save cannot list table nat" in problems) == is_problem


def test_libiptc_stands_in_only_for_a_broken_legacy_tool():
    dumps = tuple(detect.VariantState(variant, True, problem="it crashed") for variant in ("nft", "legacy"))
    plan = Plan((TableText(4, "nat", (), (), "libiptc"),))
    assert list(iptables_problems([detect.FamilyState(4, dumps)], plan, any_backend=False)) == [
        "iptables-nft-save failed"
    ]
