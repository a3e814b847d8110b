"""A failure at any step is rolled back. After a kill at any step, the next run finishes or undoes the change."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from meshnet.kernel.netns import namespace_ref
from meshnet.model.errors import MeshnetError, ToolError
from meshnet.reconciler.session import Session
from tests.netns import foreign
from tests.netns.interrupted import killed_at, refuse, stopped_session
from tests.netns.snapshot import run, snapshot
from tests.netns.specs import pod_spec

if TYPE_CHECKING:
    from collections.abc import Callable

    from meshnet.kernel import ports
    from meshnet.kernel.netns import Namespace
    from meshnet.model.spec import Spec

    Work = Callable[[Session], Any]

BACKENDS = ("iptables-nft", "iptables-legacy", "libiptc", "nftables")
REDIRECT, TPROXY = pod_spec("redirect"), pod_spec("tproxy")
LOCALHOST = pod_spec("tproxy", ports="[80], connectTo: loopback")
CAPTURING_DNS = pod_spec("redirect", more="dns: {capture: all}\nrouting: {table: 200}\noutbound: {otherwise: reject}")


def to(desired: Spec) -> Work:
    return lambda session: session.apply(desired)


WORKS: dict[str, tuple[Work | None, Work, Work]] = {
    "the first apply": (None, to(LOCALHOST), lambda session: session.changes(LOCALHOST)),
    "redirect to tproxy": (to(CAPTURING_DNS), to(TPROXY), lambda session: session.changes(TPROXY)),
    "tproxy to redirect": (to(LOCALHOST), to(CAPTURING_DNS), lambda session: session.changes(CAPTURING_DNS)),
    "remove": (to(CAPTURING_DNS), lambda session: session.remove(), lambda session: session.removal_changes()),
}
"""Each case is (setup, action, check for pending changes)."""


def prepare(namespace: Namespace, backend: str, first: Work | None) -> None:
    if first is not None:
        with Session(namespace_ref(namespace.ref.text), backend) as session:
            first(session)


def insert_foreign_rules(namespace: Namespace, backend: str) -> None:
    """Insert foreign rules before meshnet's entries, so that a rollback has to restore their positions."""
    for family in (4, 6):
        text = "".join(
            f"*{table}\n" + "".join(f"-I {hook} 1 -p tcp --dport {port} -j ACCEPT\n" for port in (11, 12)) + "COMMIT\n"
            for table in ("mangle", "nat", "raw")
            for hook in ("PREROUTING", "OUTPUT")
        )
        foreign.restore(namespace, backend, family, text)


@pytest.mark.parametrize("after", [False, True], ids=["ahead", "after"])
@pytest.mark.parametrize("others", [False, True], ids=["alone", "beside others"])
@pytest.mark.parametrize("work", WORKS)
@pytest.mark.parametrize("backend", ["iptables-nft", "iptables-legacy", "nftables"])
def test_any_step_fails(namespace: Namespace, backend: str, work: str, others: bool, after: bool) -> None:
    """Fail before and after each step in turn. The last run has no failure and must succeed."""
    first, second, _ = WORKS[work]
    prepare(namespace, backend, first)
    if others:
        insert_foreign_rules(namespace, backend)
    before = snapshot(namespace)
    for at in range(100):
        with stopped_session(namespace, backend, at, refuse, after) as session:
            try:
                second(session)
            except ToolError as error:
                assert "all changes were rolled back" in error.message
                assert snapshot(namespace) == before, f"step {at} refused"
            else:
                break
    assert at > 2, "every step was tried"
    assert snapshot(namespace) != before


@pytest.mark.parametrize("finish", ["apply", "remove"])
@pytest.mark.parametrize("work", WORKS)
@pytest.mark.parametrize("backend", ["iptables-nft", "iptables-legacy", "nftables"])
def test_killed_at_any_step(scratch: Callable[[], Namespace], backend: str, work: str, finish: str) -> None:
    first, second, changes = WORKS[work]
    for at in range(100):
        namespace = scratch()
        foreign.restore(namespace, backend, 4, "*nat\n-A POSTROUTING -o eth9 -j MASQUERADE\nCOMMIT\n")
        before = snapshot(namespace)
        prepare(namespace, backend, first)
        if not killed_at(namespace, backend, at, second):
            break
        with Session(namespace_ref(namespace.ref.text), backend) as session:
            if finish == "apply":
                second(session)
                assert changes(session).empty, f"killed ahead of step {at}"
            session.remove()
        assert snapshot(namespace) == before, f"killed ahead of step {at}"
    assert at > 2


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("family", [4, 6])
def test_conflicting_foreign_route(namespace: Namespace, backend: str, family: int) -> None:
    """Table 133 already has a foreign route to the same destination, so the apply fails and is rolled back."""
    run(namespace, "ip", f"-{family}", "route", "add", "local", "default", "dev", "lo", "table", "133", "proto", "99")
    before = snapshot(namespace)
    with (
        Session(namespace_ref(namespace.ref.text), backend) as session,
        pytest.raises(MeshnetError) as error,
    ):
        session.apply(TPROXY)
    assert "routing.table" in error.value.hint
    assert "all changes were rolled back" in error.value.message
    assert snapshot(namespace) == before


@pytest.mark.parametrize("backend", BACKENDS)
def test_ipv6_switched_off(namespace: Namespace, backend: str) -> None:
    """With disable_ipv6, the address and route can't be added, so a spec that requires IPv6 fails entirely."""
    with namespace.entered(), open("/proc/sys/net/ipv6/conf/all/disable_ipv6", "w") as file:
        file.write("1")
    before = snapshot(namespace)
    with (
        Session(namespace_ref(namespace.ref.text), backend) as session,
        pytest.raises(MeshnetError) as error,
    ):
        session.apply(TPROXY)
    assert "all changes were rolled back" in error.value.message
    assert snapshot(namespace) == before


@pytest.mark.parametrize("first", ["nothing", "redirect"])
@pytest.mark.parametrize("families", [(4,), (6,), (4, 6)], ids=["IPv4", "IPv6", "both"])
@pytest.mark.parametrize("backend", ["iptables-nft", "iptables-legacy"])
def test_tool_rejects_one_family(namespace: Namespace, backend: str, families: tuple[int, ...], first: str) -> None:
    """If one family's second table is rejected, its first table and the whole other family are rolled back."""
    prepare(namespace, backend, to(CAPTURING_DNS) if first == "redirect" else None)
    insert_foreign_rules(namespace, backend)
    before = snapshot(namespace)
    with Session(namespace_ref(namespace.ref.text), backend) as session:
        real, spoiled = session.host.filters[backend, 4], set(families)

        def spoil(family: int, text: str, **more: bool) -> ports.Work[object]:
            if family in spoiled:
                spoiled.discard(family)
                text = text.replace("*nat\n", "*nat\n-A NO_SUCH_CHAIN -j RETURN\n")
            return real.begin_restore(family, text, **more)  # type: ignore[arg-type]

        class Spoiled:
            name = real.name
            begin_save = real.begin_save
            begin_restore = staticmethod(spoil)
            restore = real.restore
            delete_empty_table = real.delete_empty_table

        session.host.filters = {(backend, 4): Spoiled(), (backend, 6): Spoiled()}  # type: ignore[dict-item]
        with pytest.raises(ToolError, match="NO_SUCH_CHAIN") as error:
            session.apply(TPROXY)
        assert not spoiled and "all changes were rolled back" in error.value.message
    assert snapshot(namespace) == before
