"""Check that the rules exempt the proxy's user and group from interception, and that no application shares them."""

from __future__ import annotations

from meshnet.diagnosis.finding import Finding
from meshnet.diagnosis.observed import is_intercepted
from meshnet.rules.extensions.owner import Owner
from meshnet.rules.extensions.verdicts import Return

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from meshnet.diagnosis.observed import ObservedPod
    from meshnet.model.cidr import Family
    from meshnet.model.sockets import Process


def check_identities(pod: ObservedPod) -> Iterator[Finding]:
    """Yield a finding for each proxy that is redirected back to itself and each application that bypasses the proxy."""
    for family in pod.families:
        baseline = pod.trace_outbound(family)
        if baseline is None or not is_intercepted(baseline):
            continue
        for process in pod.proxies:
            marks = {item.mark for item in pod.sockets if item.process == process}
            marks |= {item.mark for item in pod.envoy if item.mark}
            traces = [pod.trace_outbound_from(family, process, mark) for mark in {0, *marks}]
            if all(trace is not None and is_intercepted(trace) for trace in traces):
                yield _loop_finding(pod, family, process)
        for process in pod.applications:
            trace = pod.trace_outbound_from(family, process)
            if trace is not None and not is_intercepted(trace) and _matching_exemption(pod, family, process):
                yield _bypass_finding(pod, family, process)


def exempt_ids(pod: ObservedPod, family: Family) -> list[tuple[str, int]]:
    """Return the users and groups that are exempt from interception, as pairs such as ``("uid", 1337)``."""
    owners = [
        match
        for rule in pod.subject.ruleset(family).rules()
        for match in rule.matches
        if isinstance(match, Owner) and not match.negated and isinstance(rule.target, Return)
    ]
    return list(dict.fromkeys((match.field, first) for match in owners for first, _ in match.spans))


def _matching_exemption(pod: ObservedPod, family: Family, process: Process) -> str:
    """Return the id that exempts ``process`` from interception, such as ``uid 1337``, or "" if it is not exempt."""
    process_ids = (("uid", process.uid), ("gid", process.gid), *(("gid", group) for group in process.groups))
    return next(
        (f"{field} {number}" for field, number in exempt_ids(pod, family) if (field, number) in process_ids), ""
    )


def _loop_finding(pod: ObservedPod, family: Family, process: Process) -> Finding:
    """Build the finding for a proxy whose user and group are not exempt from interception."""
    exempt = exempt_ids(pod, family)
    names = [f"{field} {number}" for field, number in exempt]
    evidence = f"the rules exempt {' and '.join(names)}" if names else "no rule exempts the proxy"
    groups = [
        number for field, number in exempt if field == "gid" and number in process.groups and number != process.gid
    ]
    if groups:
        evidence += f"; {groups[0]} is only a supplementary group of the proxy, but the rules match the primary group"
    rule = pod.check_context(family).choose_syntax(
        f"-t nat -I OUTPUT -m owner --uid-owner {process.uid} -j RETURN (in both iptables and ip6tables)",
        f"meta skuid {process.uid} return (before the redirect rules)",
    )
    return Finding(
        "loop",
        family,
        f"redirect loop: outbound connections from the proxy {process} are redirected back to it",
        (evidence, "all outbound connections from the pod fail"),
        f"run the proxy as {names[0]}, or exempt it: {rule}" if names else f"exempt the proxy: {rule}",
    )


def _bypass_finding(pod: ObservedPod, family: Family, process: Process) -> Finding:
    """Build the finding for an application that runs as the proxy's user or group."""
    return Finding(
        "bypass",
        family,
        f"outbound connections from {process} aren't redirected to the proxy",
        (
            f"the rules exempt {_matching_exemption(pod, family, process)}, which is meant for the proxy",
            "these connections bypass the mesh's encryption and policy",
        ),
        f"run {process.name} as a user and group that the proxy does not use",
    )
