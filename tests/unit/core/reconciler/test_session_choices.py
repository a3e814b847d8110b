"""A session fits its backend and its plan to the machine, and says what it had to leave out."""

from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from meshnet.core.compiler.earlier import Release, compile_as
from meshnet.core.kernel import early_demux as sysctl
from meshnet.core.kernel import host_facts, modules, netns, node
from meshnet.core.kernel.netfilter import detect, ipsets
from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.errors import ToolError, UnsupportedError
from meshnet.core.model.facts import Facts
from meshnet.core.model.names import KERNEL_PROTOCOL
from meshnet.core.model.notice import Notice
from meshnet.core.model.plan import APPENDED, MIN_SET_ENTRIES
from meshnet.core.model.refusal_log import own_group
from meshnet.core.model.routing import Route, early_demux_marker
from meshnet.core.model.value import replace
from meshnet.core.reconciler import requirements
from meshnet.core.reconciler import session as module
from meshnet.core.reconciler.conntrack import older
from meshnet.core.reconciler.kernel_support import early_demux, fallback
from meshnet.core.reconciler.session import NO_IPV6_ROUTES, Session
from meshnet.core.reconciler.unreadable import UnknownStateError
from meshnet.core.render.plan import render
from meshnet.judge import answer
from tests.netns.rigging import specs
from tests.unit.core.compiler.short_hosts import LAN, TPROXY, host
from tests.unit.core.reconciler.memory import LimitedHost, MemoryHost

LEGACY = "iptables-legacy"
POD = specs.spec("")
OUTBOUND_ONLY = specs.spec("inbound: {mode: none}")
ISTIO = specs.spec("profile: istio")
GATEWAY = host(f"{LAN}, {TPROXY}")
FIREWALL = host(f"{LAN}, action: reject")
NODE = (parse_cidr("10.244.0.1"),)


@pytest.fixture
def machine(monkeypatch):
    """A machine in memory that prefers iptables-legacy. ``nft`` is the state of its iptables-nft."""
    state = SimpleNamespace(
        facts=Facts(families=(4,), rule_families=(4,)),
        kernels={LEGACY: MemoryHost(LEGACY), "iptables-nft": MemoryHost(), "nftables": MemoryHost()},
        nft=detect.VariantState("nft", True),
        has_ip6tables=True,
        linux=module.EARLY_DEMUX_FIX,
        has_systemd=False,
    )

    def inspect_iptables(while_waiting, find_default):
        while_waiting()
        default = "legacy" if find_default else ""
        ipv4 = (state.nft, detect.VariantState("legacy", True))
        ipv6 = tuple(detect.VariantState(name, state.has_ip6tables) for name in ("nft", "legacy"))
        return detect.FamilyState(4, ipv4, default), detect.FamilyState(6, ipv6, default)

    monkeypatch.setattr(netns, "missing_capabilities", lambda _: ())
    monkeypatch.setattr(modules, "culprits", lambda _: [])
    monkeypatch.setattr(detect, "inspect_iptables", inspect_iptables)
    monkeypatch.setattr(detect, "managed_tables", tuple)
    monkeypatch.setattr(host_facts, "with_host_facts", lambda facts, *_: replace(facts, uids=(("alice", 1000),)))
    monkeypatch.setattr(node, "with_node_addresses", lambda facts, *_: replace(facts, node=NODE))
    monkeypatch.setattr(requirements, "kernel_has_ipv6", lambda: True)
    monkeypatch.setattr(module, "gather_facts", lambda _: state.facts)
    monkeypatch.setattr(module, "linux_version", lambda: state.linux)
    monkeypatch.setattr(module, "runs_systemd", lambda: state.has_systemd)
    monkeypatch.setattr(fallback, "has_nft", lambda: False)
    for user in (module, fallback):
        monkeypatch.setattr(user, "create_kernel_access", lambda backend, *_: state.kernels[backend])
    return state


pytestmark = pytest.mark.usefixtures("machine")


def open_session(backend="auto", **options):
    return Session(netns.NamespaceRef(), backend, lock=False, **options)


def compiled(spec, backend="auto", **options):
    """Return the plan and the text of the notices."""
    with open_session(backend, **options) as session:
        return session.compile(spec), "\n".join(notice.text for notice in session.notices)


@pytest.mark.parametrize("is_current", [True, False])
def test_a_session_that_fails_to_start_releases_all_that_it_took(monkeypatch, is_current):
    resources = MagicMock()
    resources.namespace.is_current = is_current
    monkeypatch.setattr(netns, "open_namespace", lambda _: resources.namespace)
    monkeypatch.setattr(module, "NamespaceLock", lambda *_: resources.lock)
    monkeypatch.setattr(module, "Netlink", lambda *_: resources.node_socket)
    session = Session(netns.NamespaceRef(), on_facts=MagicMock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt), session:
        pass
    for context in (resources.lock, resources.namespace.entered()):
        assert context.__enter__.call_count == context.__exit__.call_count == 1
    assert resources.node_socket.__exit__.called != is_current
    assert resources.namespace.close.called
    assert session.lock_warning == resources.lock.warning


@pytest.mark.parametrize(("requested", "chosen"), [("auto", "nftables"), (LEGACY, LEGACY)])
def test_a_preference_replaces_only_the_automatic_choice(requested, chosen):
    with open_session(requested) as session:
        assert session.backend == LEGACY
        session.prefer_backend("nftables", "it has sets")
        assert (session.backend, session.families) == (chosen, (4, 6))


@pytest.mark.parametrize(("requested", "warnings"), [("auto", 0), (LEGACY, 1)])
def test_replacing_a_named_backend_is_worth_a_warning(requested, warnings):
    with open_session(requested) as session:
        session.replace_backend("nftables", "it has sets")
        assert (session.backend, len(session.notices)) == ("nftables", warnings)


def test_only_the_automatic_choice_falls_back_to_another_backend(machine, monkeypatch):
    monkeypatch.setattr("meshnet.core.kernel.modules.are_listed", lambda: True)
    machine.kernels[LEGACY] = LimitedHost("-m owner")
    monkeypatch.setattr(fallback, "find_refusals", lambda *args: ["no xt_owner"] if LEGACY in args else [])
    monkeypatch.setattr(fallback, "explained", lambda error, _, advice: ToolError(error.message, advice))
    with open_session(LEGACY) as session, pytest.raises(ToolError) as caught:
        session.apply(OUTBOUND_ONLY)
    assert "--backend iptables-nft" in caught.value.hint
    with open_session() as session:
        assert session.apply(OUTBOUND_ONLY).notices == ("using iptables-nft, because no xt_owner",)
    machine.nft = detect.VariantState("nft", False)
    with open_session() as session, pytest.raises(ToolError):
        session.apply(OUTBOUND_ONLY)


def test_a_kernel_that_cannot_log_still_rejects(machine, monkeypatch):
    monkeypatch.setattr(older, "keep_open_connections", lambda *_, **__: False)
    machine.facts = replace(machine.facts, log_groups=(own_group(FIREWALL.name),))
    machine.kernels[LEGACY] = LimitedHost("NFLOG")
    with open_session() as session:
        (warning,) = session.apply(FIREWALL).notices
    assert "missing from the events: " in warning and warning.rstrip(")").endswith("refused")
    assert "-j REJECT" in machine.kernels[LEGACY].fakes[LEGACY].save(4)


def test_rules_that_seem_missing_may_be_in_an_unreadable_backend(machine):
    machine.nft = detect.VariantState("nft", False, problem="not installed", has_unreadable_tables=True)
    with open_session() as session, pytest.raises(UnknownStateError):
        session.changes(OUTBOUND_ONLY)
    assert session.notices == []
    with open_session(LEGACY) as session:
        assert session.changes(OUTBOUND_ONLY).differences
        assert "old meshnet rules may still be active" in session.notices[0].text


def test_another_programs_hidden_table_does_not_prevent_a_diff(machine):
    machine.nft = detect.VariantState("nft", True, text="# Table `nat' is incompatible\n")
    with open_session("iptables-nft") as session:
        assert session.changes(OUTBOUND_ONLY).differences


def test_the_receipt_has_the_kernels_notices():
    with open_session() as session:
        session.kernel.notices.append(Notice("a set is in use"))
        assert session.remove().notices == ("a set is in use",)


def test_a_plan_that_names_the_node_serves_the_next_pod():
    reusable = []
    with open_session() as session:
        session.on_reusable_plan = reusable.append
        assert session.facts_of(POD).node == ()
        (notice,) = session.apply(specs.spec("inbound: {excludeSources: [node]}")).notices
        assert "10.244.0.1" in notice
    with open_session() as session:
        assert session.repeat(*reusable).notices == (notice,)


def test_a_host_spec_gets_its_users_looked_up():
    plan, _ = compiled(host("from: {users: [alice]}, action: reject"))
    assert any("--uid-owner 1000" in rule for rule in plan.rules())


@pytest.mark.parametrize(("spec", "may_choose"), [(POD, True), (GATEWAY, False)])
def test_only_a_pod_is_advised_to_do_without_ipv6(machine, spec, may_choose):
    machine.facts = Facts(global_ipv6=True)
    machine.has_ip6tables = False
    with pytest.raises(UnsupportedError, match="ip6tables is missing") as caught:
        compiled(spec)
    assert ("families: [ipv4]" in caught.value.hint) == may_choose


@pytest.mark.parametrize(
    ("spec", "kernel_has_ipv6", "enabled", "covered", "notice"),
    [
        (GATEWAY, True, (4, 6), {4, 6}, ""),
        (GATEWAY, True, (4,), {4, 6}, NO_IPV6_ROUTES),
        (FIREWALL, True, (4,), {4, 6}, ""),
        (GATEWAY, False, (4,), {4}, ""),
    ],
)
def test_a_host_gets_ipv6_rules_if_its_kernel_has_ipv6(
    machine, monkeypatch, spec, kernel_has_ipv6, enabled, covered, notice
):
    monkeypatch.setattr(requirements, "kernel_has_ipv6", lambda: kernel_has_ipv6)
    machine.facts = Facts(families=enabled)
    plan, notices = compiled(spec)
    assert ({table.family for table in plan.tables}, notices) == (covered, notice)


@pytest.mark.parametrize("insert_first", [True, False])
def test_the_istio_profile_adopts_istios_rules_and_appends_by_default(insert_first):
    with open_session(insert_first=insert_first) as session:
        plan = session.compile(ISTIO)
        assert session.kernel.adopting
        assert session.compile(ISTIO) is plan
    assert any(entry.position == APPENDED for table in plan.tables for entry in table.entries) != insert_first


@pytest.mark.parametrize(("has_systemd", "needs_next_hops"), [(False, True), (True, False), (True, True)])
def test_routes_are_protected_from_networkd(machine, monkeypatch, has_systemd, needs_next_hops):
    machine.has_systemd = has_systemd
    machine.facts = replace(machine.facts, reply_devices=((parse_cidr("10.0.1.1"), "eth0"),))
    monkeypatch.setattr(module, "needs_next_hops", lambda: needs_next_hops)
    plan, _ = compiled(specs.host("routing: {replyVia: [10.0.1.1], replyPorts: [80]}"))
    (route,) = (entry for entry in plan.routing if isinstance(entry, Route) and entry.gateway)
    assert (route.protocol == KERNEL_PROTOCOL) == has_systemd
    assert bool(route.next_hop) == (has_systemd and needs_next_hops)


@pytest.mark.parametrize(
    ("backend", "has_ipset", "is_slower"), [(LEGACY, True, False), (LEGACY, False, True), ("nftables", False, False)]
)
def test_a_long_list_works_without_ipset(monkeypatch, backend, has_ipset, is_slower):
    monkeypatch.setattr(ipsets, "is_installed", lambda: has_ipset)
    ports = list(range(1, 2 * MIN_SET_ENTRIES, 2))
    plan, notices = compiled(specs.spec(f"outbound: {{excludePorts: {ports}}}"), backend)
    assert bool(plan.sets) == has_ipset
    assert ("ipset is missing" in notices) == is_slower


@pytest.mark.parametrize(
    ("linux", "has_backport", "is_writable", "turns_it_off", "warning"),
    [
        ((6, 7), False, True, False, ""),
        ((6, 1), True, True, False, ""),
        ((6, 1), False, True, True, ""),
        ((6, 1), False, False, False, early_demux.WARNING),
    ],
)
def test_early_demux_goes_off_only_without_the_fix(
    machine, monkeypatch, linux, has_backport, is_writable, turns_it_off, warning
):
    machine.linux = linux
    monkeypatch.setattr(early_demux, "_has_fix", has_backport)
    monkeypatch.setattr(sysctl, "is_enabled", lambda: True)
    monkeypatch.setattr(sysctl, "is_writable", lambda: is_writable)
    plan, notices = compiled(specs.host("routing: {returnPath: true}"))
    assert (early_demux_marker() in plan.routing, notices) == (turns_it_off, warning)


@pytest.mark.parametrize(
    ("backend", "has_docker", "asks"), [("nftables", True, 1), ("nftables", False, 0), (LEGACY, True, 0)]
)
def test_rewriting_addresses_is_considered_only_where_it_helps(machine, monkeypatch, backend, has_docker, asks):
    questions = []
    monkeypatch.setattr(host_facts, "may_rewrite_addresses", questions.append)
    machine.facts = replace(machine.facts, has_docker_bridge=has_docker)
    compiled(OUTBOUND_ONLY, backend)
    assert len(questions) == asks


def test_a_plan_with_routes_is_not_repeated_under_systemd(machine):
    reusable = []
    with open_session() as session:
        session.on_reusable_plan = reusable.append
        session.apply(POD)
        machine.has_systemd = True
        assert session.repeat(*reusable) is None


def test_gvisor_is_not_searched_for_missing_modules(machine, monkeypatch):
    monkeypatch.setattr(module, "is_gvisor", lambda: True)
    monkeypatch.setattr(modules, "culprits", list)
    machine.kernels[LEGACY] = LimitedHost("-m owner")
    with open_session() as session, pytest.raises(ToolError, match=r"^refused"):
        session.apply(OUTBOUND_ONLY)


def test_a_pod_from_0_2_0_is_recognised_on_a_kernel_without_the_demux_fix(machine, monkeypatch):
    machine.linux = (6, 1)
    monkeypatch.setattr(early_demux, "_has_fix", False)
    monkeypatch.setattr(sysctl, "is_enabled", lambda: True)
    monkeypatch.setattr(sysctl, "is_writable", lambda: True)
    monkeypatch.setattr(answer, "has_other_rules", lambda *_: False)
    spec = specs.spec("inbound: {mode: redirect}\ndns: {capture: all}")
    with open_session() as session:
        session.apply_plan(render(compile_as(Release.V0_2, (spec,), machine.facts), LEGACY))
        assert answer.judge(session, spec).follows
