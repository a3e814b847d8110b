"""Interfaces that are left alone, and those behind which virtual machines live."""

from __future__ import annotations

from meshnet.compiler.common import listed
from meshnet.compiler.istio.chains import REDIRECT
from meshnet.rules.extensions.addresses import destination
from meshnet.rules.extensions.interfaces import Interface
from meshnet.rules.extensions.verdicts import Jump, Return

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.compiler.draft import Draft
    from meshnet.model.cidr import Family
    from meshnet.model.hooks import TableName
    from meshnet.rules.match import Match


def exclude(draft: Draft) -> None:
    names = draft.spec.interfaces.exclude
    if not names:
        return
    tables: tuple[TableName, ...] = ("nat", "mangle") if draft.spec.inbound.mode == "tproxy" else ("nat",)
    step, origin = listed(names, "interfaces.exclude")
    for table in tables:
        draft.enter(table, "PREROUTING", f"in.interface.{step}", [Interface("in", names)], Return(), origin)
        draft.enter(table, "OUTPUT", f"out.interface.{step}", [Interface("out", names)], Return(), origin)


def guests(draft: Draft) -> None:
    """The original puts each of these first, so the last one stands first: redirections ahead of returns."""
    names = draft.spec.interfaces.guest
    if not names:
        return
    step, origin = listed(names, "interfaces.guest")
    came = Interface("in", names[::-1])
    outbound = draft.spec.outbound
    captured: list[tuple[Family | None, list[Match]]] = []
    if outbound.mode == "none":
        pass
    elif outbound.cidrs == "*":
        captured = [(None, [])]
    else:
        blocks = [block for block in outbound.cidrs if block.family in draft.families]
        captured = [(block.family, [destination((block,))]) for block in blocks]
    for family, to in reversed(captured):
        matches: list[Match] = [came, *to]
        draft.enter("nat", "PREROUTING", f"in.guest.{step}", matches, Jump(REDIRECT), origin, family, first=True)
    draft.enter("nat", "PREROUTING", f"in.guest.{step}-done", [came], Return(), origin, first=True)
