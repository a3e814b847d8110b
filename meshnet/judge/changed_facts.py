"""Say which facts have changed since a pod's rules were written. None of them is a fault of the pod."""

from __future__ import annotations

from collections.abc import Iterator

from meshnet.core.kernel import debug
from meshnet.core.model.cidr import Cidr
from meshnet.core.model.errors import MeshnetError
from meshnet.core.model.spec import Spec
from meshnet.core.reconciler.session import CLASH_WARNING, Session


def report_changed_facts(session: Session, spec: Spec) -> tuple[str, ...]:
    """Return a note for each recorded fact that is different now, and add them to the session's notices."""
    assert session.recorded is not None
    if not session.recorded.has_clash_modules:
        session.warn(f"the last apply {CLASH_WARNING}")
    notes: tuple[str, ...] = ()
    with debug.suppress(MeshnetError):
        advice = "apply the spec again, or recreate the pod, to follow that"
        notes = tuple(f"{change}; {advice}" for change in _changes(session, spec))
    session.note(*notes)
    return notes


def _changes(session: Session, spec: Spec) -> Iterator[str]:
    then = session.recorded
    assert then is not None
    now = session.current_facts(spec)
    if then.node and now.node and set(then.node) != set(now.node):
        yield f"node was {_addresses(then.node)} when the rules were written, and is now {_addresses(now.node)}"
    if spec.families == "auto" and now.global_ipv6 and 6 not in then.families:
        yield "the pod has an IPv6 address, but its rules were written for IPv4 only"
    if then.resolvers and now.resolvers and set(then.resolvers) != set(now.resolvers):
        yield (
            f"the rules capture queries to {_addresses(then.resolvers)}, "
            f"but {now.resolvers_from} lists {_addresses(now.resolvers)}"
        )
    if now.avoids_marks and not then.avoids_marks:
        yield "a sysctl that breaks marked connections was turned on after the rules were written"
    current_uids = dict(now.uids)
    if any(current_uids.get(name, uid) != uid for name, uid in then.uids):
        yield "a user in outbound.users has another uid than when the rules were written"


def _addresses(cidrs: tuple[Cidr, ...]) -> str:
    return ", ".join(cidr.address for cidr in cidrs)
