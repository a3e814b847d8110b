"""Recognise an edit that gets its answer from another server, or by another way, than the rules intend."""

from __future__ import annotations

from meshnet.core.rules.extensions.connmark import RestoreMark, SetConnectionMark
from meshnet.core.rules.extensions.mark import SetMark
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.extensions.verdicts import Accept, Return
from meshnet.core.rules.packet import Lookup
from meshnet.core.rules.trace import Hop, Trace
from meshnet.diagnosis.conversations.answers import Answer, answer
from meshnet.diagnosis.conversations.capture_rules import capturing_hop, destination_nat, hops_with, source_nat
from meshnet.diagnosis.conversations.system import System
from meshnet.diagnosis.doctor.fixes.commands import Edit, delete_rule

MARKS = SetMark | SetConnectionMark | RestoreMark


def diverts(system: System, edit: Edit, before: Answer, after: Answer, *, must_capture: bool) -> bool:
    """Return whether an edit takes a request away from where the rules were sending it.

    ``must_capture``: the fault is that the request misses its proxy, so the edit may bring it there.
    """
    if before.recaptured and not edit.deletes:
        return False  # the request may be the proxy's own, which an exemption is meant to take out of its loop
    requests = [(before.first, after.first)]
    if before.onward and after.onward and not before.recaptured:
        requests.append((before.onward[0], after.onward[0]))
    for old, new in requests:
        if destination_nat(old) and (old.destination, old.port) != (new.destination, new.port):
            return True
        is_for_proxy = capturing_hop(new) and (must_capture or capturing_hop(old))
        if edit.deletes and not is_for_proxy and (_loses_nat(edit, old, new) or _loses_route(system, edit, old, new)):
            return True
    return False


def _loses_nat(edit: Edit, old: Trace, new: Trace) -> bool:
    """Return whether a request loses its exemption from DNAT, or the source address that its replies need."""
    if destination_nat(new) and not destination_nat(old):
        return bool(hops_with(edit.deleted, MARKS | Accept | Return))
    return bool(new.link and source_nat(old) and not source_nat(new))


def _loses_route(system: System, edit: Edit, old: Trace, new: Trace) -> bool:
    """Return whether a request leaves the interface that was chosen for it, or the route that its mark chose."""
    if not (old.lookups and new.lookups):
        return bool(hops_with(edit.deleted, MARKS))
    route = _route(system, old.lookups[-1])
    if route == _route(edit.system, new.lookups[-1]):
        return False
    destination, source, _, arrival, departure, uid, transport = old.lookups[-1]
    if route != _route(system, (destination, source, 0, arrival, departure, uid, transport)):
        return True
    kind, link, _ = route
    return kind == "unicast" and link != new.link and not system.bypassed_link(destination, link)


def _route(system: System, lookup: Lookup) -> tuple[str, str, int | None]:
    route = system.routing.find(*lookup)
    return (route.kind, route.link, route.gateway) if route else ("", "", None)


def exception_skips_steering(system: System, failure: Answer, blocker: Hop) -> bool:
    """Return whether accepting a packet before its blocker would skip a later mark or NAT rule that matches it."""
    if blocker.rule is None or blocker.table == "filter":
        return False
    unblocked = answer(delete_rule(system, blocker).system, failure.question)
    passed = [hop.rule for hop in failure.last.hops]
    hops = (hop for trace in unblocked.traces[len(failure.traces) - 1 :][:1] for hop in trace.hops)
    steering = hops_with(hops, MARKS | Translate | Tproxy)
    place = (blocker.table, blocker.hook)
    later = (hop for hop in steering if (hop.table, hop.hook) == place and hop.rule not in passed)
    return any(hop.chain == blocker.chain or not _is_other_base_chain(system, hop) for hop in later)


def _is_other_base_chain(system: System, hop: Hop) -> bool:
    """In nftables, an accept doesn't skip another base chain of the same table."""
    return any((table.name, chain.name) == (hop.table, hop.chain) and chain.base for table, chain in system.chains)
