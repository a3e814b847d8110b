"""Who is never captured on the way out: the sidecar itself, and who isn't in the groups that are."""

from __future__ import annotations

from meshnet.compiler.common import dns_captured, identities
from meshnet.compiler.draft import OUT, REFUSED
from meshnet.rules.extensions.mark import has_mark
from meshnet.rules.extensions.owner import group, not_owned_by
from meshnet.rules.extensions.verdicts import Jump, Return

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.compiler.draft import Draft
    from meshnet.rules.match import Match


def sidecar(draft: Draft) -> None:
    spec = draft.spec
    for step, origin, who in identities(spec):
        draft.add(("nat", OUT), f"out.sidecar.{step}", [who], Return(), origin)
    marks_own_pod = spec.inbound.mode == "tproxy" and spec.inbound.active and spec.inbound.own_pod
    if marks_own_pod and spec.sidecar.mark is not None:
        # Marking the call to the own pod took the bits by which this sidecar is known.
        own: list[Match] = [has_mark(spec.marks.outbound_mark)]
        draft.add(("nat", OUT), "out.sidecar.own-pod", own, Return(), "sidecar.mark")


def groups(draft: Draft) -> None:
    """With a list of groups, everybody else isn't captured, DNS included."""
    included = draft.spec.outbound.groups
    if included == "*":
        return
    matches: list[Match] = [not_owned_by(group(*included))] if included else []
    uncaptured = Jump(REFUSED, goto=True) if draft.spec.outbound.otherwise == "reject" else Return()
    draft.add(("nat", OUT), "out.groups.others", matches, uncaptured, "outbound.groups")
    if dns_captured(draft.spec):
        draft.add(("raw", OUT), "out.groups.others", matches, Return(), "outbound.groups")
