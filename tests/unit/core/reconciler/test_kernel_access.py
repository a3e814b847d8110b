from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from meshnet.core.kernel.netfilter.detect import FamilyState, VariantState
from meshnet.core.kernel.netlink.rtnetlink import RoutingState
from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.errors import ToolError
from meshnet.core.model.names import NFT_TABLE_COMMENT, ROUTE_PROTOCOL
from meshnet.core.model.plan import Step
from meshnet.core.model.routing import LocalAddress, RoutingChange
from meshnet.core.reconciler import kernel_access as module
from meshnet.core.reconciler.kernel_access import KernelAccess, parallel_groups
from tests.fake import FakeXtables
from tests.unit.core.kernel.fake_nft import fake_tables
from tests.unit.core.reconciler.memory import MemoryHost

if TYPE_CHECKING:
    from tests.unit.core.kernel.fake_nft import Tables

NAT = "*nat\n:MESHNET_A - [0:0]\n-A OUTPUT -j MESHNET_A\nCOMMIT\n"


def restore_step(text: str) -> Step:
    return Step("restore", 4, text, "iptables-nft")


@pytest.fixture
def host() -> MemoryHost:
    return MemoryHost("iptables-nft", "iptables-legacy")


def ipv4_dump(host: KernelAccess) -> str:
    return host.dump_iptables()["iptables-nft", 4]


def test_a_restore_goes_to_its_backend(host: MemoryHost) -> None:
    host.run_steps([restore_step(NAT)])
    assert {key for key, text in host.dump_iptables().items() if text} == {("iptables-nft", 4)}


def test_empty_tables_are_deleted(host: MemoryHost) -> None:
    host.run_steps([restore_step("*raw\nCOMMIT\n*nat\n-A OUTPUT -j ACCEPT\nCOMMIT\n")])
    host.run_steps([Step("drop", 4, backend="iptables-nft", names=("raw", "nat"))])
    assert "*raw" not in ipv4_dump(host) and "-A OUTPUT -j ACCEPT" in ipv4_dump(host)


def test_cached_output_is_used_only_once() -> None:
    adapters: Any = {("iptables-nft", family): FakeXtables() for family in (4, 6)}
    host = KernelAccess(adapters, {("iptables-nft", 4): NAT})
    assert host.dump_iptables() == {("iptables-nft", 4): NAT, ("iptables-nft", 6): ""}
    assert host.dump_iptables() == {("iptables-nft", 4): "", ("iptables-nft", 6): ""}


def test_failed_deletion_is_skipped(host: MemoryHost) -> None:
    """Another program deleted the rule first, or a crafted name made iptables-save print a rule that doesn't exist."""
    host.run_steps([restore_step(NAT)])
    lines = ["-D OUTPUT -j ACCEPT", "-D OUTPUT -j ACCEPT", "-X MESHNET_GONE", "-D OUTPUT -j MESHNET_A", "-X MESHNET_A"]
    host.run_steps([restore_step("\n".join(["*nat", *lines, "COMMIT", ""]))])
    assert "MESHNET_A" not in ipv4_dump(host)
    assert len(host.notices) == 3 and "-X MESHNET_GONE" in host.notices[-1].text


def test_any_other_failure_is_an_error(host: MemoryHost) -> None:
    with pytest.raises(ToolError, match="rejected line 2: -A OUTPUT"):
        host.run_steps([restore_step("*nat\n-D OUTPUT -j ACCEPT\n-A OUTPUT -j MESHNET_GONE\nCOMMIT\n")])


def test_too_many_failed_deletions_are_an_error(host: MemoryHost) -> None:
    text = "*nat\n" + "".join(f"-X MESHNET_{number}\n" for number in range(100)) + "COMMIT\n"
    with pytest.raises(ToolError, match="-X MESHNET_"):
        host.run_steps([restore_step(text)])


def test_tables_before_the_failed_line_are_written_once(host: MemoryHost) -> None:
    mangle = "*mangle\n-I OUTPUT 1 -j ACCEPT\nCOMMIT\n"
    host.run_steps([restore_step(f"{mangle}*nat\n-X MESHNET_GONE\n-A OUTPUT -j ACCEPT\nCOMMIT\n{mangle}")])
    assert ipv4_dump(host).count("-A OUTPUT -j ACCEPT") == 3


def test_steps_of_one_tool_for_different_families_run_in_parallel() -> None:
    steps = [Step(tool, family) for tool, family in (("ip", 4), ("ip", 6), ("restore", 6), ("ip", 4), ("drop", 4))]  # type: ignore[arg-type]
    one, two, three, four, five = steps
    assert parallel_groups((*steps, five)) == [[one, two], [three], [four], [five], [five]]


@pytest.fixture
def tables(monkeypatch: pytest.MonkeyPatch) -> Tables:
    return fake_tables(monkeypatch)


def test_managed_tables_are_recognised_by_comment_not_name(tables: Tables) -> None:
    tables |= dict.fromkeys(("filter", "meshnet2"), ("", ""))
    tables |= {name: (NFT_TABLE_COMMENT, f"table inet {name} {{\n}}\n") for name in ("meshnet", "pod")}
    managed, foreign = KernelAccess({}).read_nft()
    assert [observed.table.name for observed in managed] == ["meshnet", "pod"]
    assert foreign == {"filter", "meshnet2"}
    assert not any(observed.table.has_foreign_content for observed in managed)


def test_istio_tables_are_adopted_but_never_written(tables: Tables) -> None:
    tables |= {"filter": ("", ""), "istio-proxy-nat": ("", "table inet istio-proxy-nat {\n}\n")}
    host = KernelAccess({})
    assert host.read_nft() == ((), {"filter", "istio-proxy-nat"})
    host.adopting = True
    (managed,), foreign = host.read_nft()
    assert (managed.table.name, managed.table.has_foreign_content, foreign) == ("istio-proxy-nat", True, {"filter"})


@pytest.mark.parametrize(("adopting", "protocol"), [(False, ROUTE_PROTOCOL), (True, 0)])
def test_foreign_routing_is_read_only_when_adopting(
    monkeypatch: pytest.MonkeyPatch, adopting: bool, protocol: int
) -> None:
    monkeypatch.setattr(module.rtnetlink, "read_routing", lambda *args, **_: RoutingState(args))  # type: ignore[arg-type]
    host = KernelAccess({})
    host.adopting = adopting
    assert host.read_routing(6).rules == (6, protocol)


def test_each_step_goes_to_its_tool(monkeypatch: pytest.MonkeyPatch) -> None:
    from meshnet.core.kernel.netfilter import nft
    from meshnet.core.kernel.netlink import routes

    calls: list[object] = []

    class FinishedTask:
        def finish(self) -> None:
            pass

    def begin(text: str) -> FinishedTask:
        calls.append(text)
        return FinishedTask()

    for target, name in ((nft, "begin_apply"), (module.ipsets, "begin_restore")):
        monkeypatch.setattr(target, name, begin)
    for target, name in (
        (routes, "apply_changes"),
        (module.ipsets, "destroy"),
        (module.nft_table, "delete_inet_tables"),
    ):
        monkeypatch.setattr(target, name, lambda argument: calls.append(argument) or argument)
    change = RoutingChange("add", LocalAddress(parse_cidr("::6")))
    host = KernelAccess({})
    host.run_steps(
        [
            Step("ip", 6, routing=(change,)),
            Step("nft", "inet", "table"),
            Step("ipset", "inet", "create"),
            Step("ipset destroy", "inet", names=("kept",)),
            Step("drop", "inet", names=("old",)),
        ]
    )
    assert calls == [(change,), "table", "create", ("kept",), ("old",)]
    assert [one.text for one in host.notices] == ["cannot delete ipset kept: another program's rule still uses it"]


def test_only_a_table_that_nft_cannot_print_is_reported(tables):
    tables |= {"good": (NFT_TABLE_COMMENT, "table inet good {\n}\n"), "bad": (NFT_TABLE_COMMENT, "")}
    host = KernelAccess({})
    host.read_nft()
    assert host.unlisted_tables == ["table inet bad: nft cannot list this table"]


@pytest.mark.parametrize(("backend", "legacy_reader"), [("nftables", "iptables-legacy"), ("libiptc", "libiptc")])
def test_each_iptables_variant_is_read_exactly_once(monkeypatch, backend, legacy_reader):
    monkeypatch.setattr(module, "xtables_adapter", FakeXtables)
    state = FamilyState(4, (VariantState("nft", True), VariantState("legacy", True)))
    assert set(module.create_kernel_access(backend, (4,), (state,)).adapters) == {
        ("iptables-nft", 4),
        (legacy_reader, 4),
    }
