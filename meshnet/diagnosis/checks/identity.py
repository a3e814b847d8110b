"""Whether rules let the proxy's own calls go, and nobody else's."""

from __future__ import annotations

from meshnet.diagnosis.finding import Finding
from meshnet.diagnosis.observed import is_captured
from meshnet.rules.extensions.owner import Owner
from meshnet.rules.extensions.verdicts import Return

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from meshnet.diagnosis.observed import ObservedPod
    from meshnet.model.cidr import Family
    from meshnet.model.sockets import Process


def identities(pod: ObservedPod) -> Iterator[Finding]:
    """Yield a finding for each proxy whose calls come back to it, and each application that bypasses the proxy."""
    for family in pod.families:
        anybody = pod.outbound(family)
        if anybody is None or not is_captured(anybody):
            continue
        for process in pod.proxies:
            marks = {item.mark for item in pod.sockets if item.process == process}
            marks |= {item.mark for item in pod.envoy if item.mark}
            traces = [pod.outbound_of(family, process, mark) for mark in {0, *marks}]
            if all(trace is not None and is_captured(trace) for trace in traces):
                yield _loop(pod, family, process)
        for process in pod.applications:
            trace = pod.outbound_of(family, process)
            if trace is not None and not is_captured(trace) and _exempting(pod, family, process):
                yield _bypass(pod, family, process)


def exempted(pod: ObservedPod, family: Family) -> list[tuple[str, int]]:
    """Return the users and groups whose packets rules don't redirect, as (``uid`` or ``gid``, number)."""
    owners = [
        match
        for rule in pod.subject.ruleset(family).rules()
        for match in rule.matches
        if isinstance(match, Owner) and not match.negated and isinstance(rule.target, Return)
    ]
    return list(dict.fromkeys((match.field, first) for match in owners for first, _ in match.spans))


def _exempting(pod: ObservedPod, family: Family, process: Process) -> str:
    """The identity that has a process exempted: ``uid 1337``."""
    own = (("uid", process.uid), ("gid", process.gid), *(("gid", group) for group in process.groups))
    return next((f"{field} {number}" for field, number in exempted(pod, family) if (field, number) in own), "")


def _loop(pod: ObservedPod, family: Family, process: Process) -> Finding:
    known = exempted(pod, family)
    names = [f"{field} {number}" for field, number in known]
    evidence = f"the rules exempt {' and '.join(names)}" if names else "no rule exempts the proxy"
    groups = [
        number for field, number in known if field == "gid" and number in process.groups and number != process.gid
    ]
    if groups:
        evidence += f"; {groups[0]} is only a supplementary group of the proxy, and the rules look at its main group"
    rule = pod.patient(family).in_words(
        f"-t nat -I OUTPUT -m owner --uid-owner {process.uid} -j RETURN, with iptables and ip6tables",
        f"meta skuid {process.uid} return, before the rules that redirect",
    )
    return Finding(
        "loop",
        family,
        f"redirect loop: outbound calls of the proxy {process} are redirected back to it",
        (evidence, "calls from the pod to any server fail"),
        f"run the proxy as {names[0]}, or exempt it: {rule}" if names else f"exempt it: {rule}",
    )


def _bypass(pod: ObservedPod, family: Family, process: Process) -> Finding:
    return Finding(
        "bypass",
        family,
        f"outbound calls of {process} aren't redirected to the proxy",
        (
            f"the rules exempt {_exempting(pod, family, process)}, which is meant for the proxy",
            "these calls leave without the mesh's encryption and policy",
        ),
        f"run {process.name} as another user and group than the proxy",
    )
