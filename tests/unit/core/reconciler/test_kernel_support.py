"""After a failed change, trials name what the kernel lacks, and leave nothing behind."""

import pytest

from meshnet.core.kernel import modules
from meshnet.core.kernel.netfilter import ipsets
from meshnet.core.model.errors import BusyError, ToolError, UnsupportedError
from meshnet.core.model.facts import Facts
from meshnet.core.model.features import LONG_LISTS
from meshnet.core.model.plan import MIN_SET_ENTRIES, Plan
from meshnet.core.model.rule_id import RuleId
from meshnet.core.reconciler.kernel_support import fallback
from meshnet.core.reconciler.kernel_support import refusals as refusals_module
from meshnet.core.reconciler.kernel_support.fallback import refuses_clash_rules
from meshnet.core.reconciler.kernel_support.gvisor import render_for_gvisor
from meshnet.core.reconciler.kernel_support.refusals import explained, find_refusals
from meshnet.core.rules.extensions.ports import Port
from meshnet.core.rules.extensions.protocol import TCP
from meshnet.core.rules.extensions.verdicts import Return
from meshnet.core.rules.program import Program, SpecChain, SpecRule
from tests.unit.core.compiler.compiling import program
from tests.unit.core.reconciler.memory import LimitedHost, MemoryHost

BACKEND = "iptables-legacy"


def unload(monkeypatch, *unloaded):
    monkeypatch.setattr(modules, "are_listed", lambda: True)
    monkeypatch.setattr(modules, "culprits", lambda names: [name for name in names if name in unloaded])


@pytest.mark.parametrize(
    ("refused_text", "blamed"),
    [
        ("-j TPROXY", ["xt_TPROXY"]),
        ("-m owner", ["xt_owner"]),
        ("*raw", ["ip6table_raw"]),
        ("COMMIT", ["ip_tables"]),
        ("-m socket", []),  # its module is loaded
        ("nothing", []),
    ],
)
def test_a_module_is_blamed_only_if_it_is_unloaded_and_its_trial_fails(monkeypatch, refused_text, blamed):
    unload(monkeypatch, "xt_TPROXY", "xt_owner", "ip6table_raw", "ip_tables")
    host = LimitedHost(refused_text)
    refusals = find_refusals(host, program(), BACKEND)
    assert [name for refusal in refusals for name in refusal.modules] == blamed
    assert host.observe().managed == Plan()


def test_nothing_is_tried_without_a_suspect(monkeypatch):
    unload(monkeypatch, "ip6table_raw")
    host = MemoryHost(BACKEND)
    assert find_refusals(host, program("families: [ipv4]"), BACKEND) == ()
    assert host.started_steps == []


def test_the_error_names_the_module_and_the_remedy(monkeypatch):
    unload(monkeypatch, "xt_TPROXY")
    original = ToolError("refused")
    error = explained(original, find_refusals(LimitedHost("-j TPROXY"), program(), BACKEND), "or use another")
    assert error.message == "the iptables-legacy backend needs the kernel module xt_TPROXY for TPROXY"
    assert "modprobe -a xt_TPROXY" in error.hint
    assert error.hint.endswith("or use another")
    assert explained(original, ()) is original


@pytest.mark.parametrize(
    ("refused_text", "error_type", "has_rules", "is_refused"),
    [
        ("-j CT", ToolError, True, True),
        ("-j CT", BusyError, True, False),
        ("-j TPROXY", ToolError, True, False),
        ("-j CT", ToolError, False, False),
    ],
)
def test_only_their_own_failure_costs_a_pod_the_clash_rules(refused_text, error_type, has_rules, is_refused):
    host = LimitedHost(refused_text, error_type)
    assert refuses_clash_rules(host, program(facts=Facts(has_clash_modules=has_rules)), BACKEND) == is_refused
    assert host.observe().managed == Plan()


def test_gvisor_gets_only_what_it_can_load():
    fields = "inbound: {mode: redirect, originalSource: false}\noutbound: {excludePorts: [25, 587]}"
    plan = render_for_gvisor(program(fields, Facts(has_clash_modules=False)), BACKEND, traced=False)
    text = "\n".join(plan.rules())
    for needed in ("--dport 25 ", "--dport 587 ", "--to-ports 15001", "--to-ports 15006"):
        assert needed in text
    for lacking in ("comment", "multiport", "--tcp-flags", "! --dport"):
        assert lacking not in text


@pytest.mark.parametrize(
    ("refusing", "has_nft", "alternative"),
    [
        ([BACKEND], True, "nftables"),
        ([BACKEND], False, "iptables-nft"),
        ([BACKEND, "nftables"], True, "iptables-nft"),
        ([BACKEND, "nftables", "iptables-nft"], True, None),
        ([], True, None),
    ],
)
def test_another_backend_needs_its_tools_and_its_modules(monkeypatch, refusing, has_nft, alternative):
    monkeypatch.setattr(
        fallback, "find_refusals", lambda _kernel, _program, name, *_: ["no"] if name in refusing else []
    )
    monkeypatch.setattr(fallback, "has_nft", lambda: has_nft)
    monkeypatch.setattr(fallback, "create_kernel_access", lambda *_: MemoryHost())
    assert fallback.Failure(ToolError("refused"), MemoryHost(), program(), BACKEND, ()).alternative == alternative


@pytest.mark.parametrize(
    ("linux", "nft", "lacking"),
    [((5, 9), "0.9.7", ["Linux 5.10 or later"]), ((5, 10), "0.9.6", ["nft 0.9.7 or later"]), ((5, 10), "0.9.7", [])],
)
def test_only_a_version_that_is_too_old_is_blamed(monkeypatch, linux, nft, lacking):
    unload(monkeypatch)
    monkeypatch.setattr(refusals_module, "linux_version", lambda: linux)
    monkeypatch.setattr(refusals_module, "run_task", lambda _: nft)
    refusals = find_refusals(LimitedHost(""), program("inbound: {mode: none}"), "nftables")
    assert [version for refusal in refusals for version in refusal.versions] == lacking


def test_a_long_list_is_tried_as_an_ipset_except_on_gvisor(monkeypatch):
    unload(monkeypatch, *LONG_LISTS.iptables.modules.split())
    monkeypatch.setattr(ipsets, "is_installed", lambda: True)
    cidrs = [f"10.0.{number}.1" for number in range(MIN_SET_ENTRIES)]
    compiled = program(f"families: [ipv4]\ninbound: {{mode: none}}\noutbound: {{excludeCidrs: {cidrs}}}")
    assert [refusal.feature for refusal in find_refusals(LimitedHost("create "), compiled, BACKEND)] == [LONG_LISTS]
    assert render_for_gvisor(compiled, BACKEND, traced=False).sets == ()


def test_gvisor_gets_the_passthrough_address_without_a_marker_route():
    plan = render_for_gvisor(program("inbound: {mode: redirect, originalSource: false}"), BACKEND, traced=False)
    assert [entry.ip_object for entry in plan.routing] == ["addr"]


def test_a_backend_that_cannot_express_the_rules_is_no_alternative(monkeypatch):
    def refuse(*_):
        raise UnsupportedError(["no such match"])

    monkeypatch.setattr(fallback, "find_refusals", lambda *args: ["no"] if BACKEND in args else [])
    monkeypatch.setattr(fallback, "render", refuse)
    assert fallback.Failure(ToolError("refused"), MemoryHost(), program(), BACKEND, ()).alternative is None


def test_gvisor_gets_the_ranges_around_a_negated_port():
    rule = SpecRule(RuleId("nat.out.x"), (TCP, Port("destination", ((53, 53),), negated=True)), Return(), "")
    plan = render_for_gvisor(Program("a", (4,), (SpecChain("nat", "MESHNET_A", (rule,)),)), BACKEND, traced=False)
    assert list(plan.rules()) == [f"-p tcp -m tcp --dport {ports} -j RETURN" for ports in ("0:52", "54:65535")]
