"""Check that the rules exempt the proxy's user and group from interception, and that no application shares them."""

from __future__ import annotations

from collections.abc import Iterator

from meshnet.diagnosis.finding import Finding
from meshnet.diagnosis.observed import ObservedPod, is_intercepted
from meshnet.model.cidr import Family
from meshnet.model.sockets import Process
from meshnet.rules.extensions.owner import Owner
from meshnet.rules.extensions.verdicts import Return


def check_identities(pod: ObservedPod) -> Iterator[Finding]:
    """Yield a finding for each proxy that is redirected back to itself and each application that bypasses the proxy."""
    for family in pod.families:
        ordinary_connection = pod.trace_outbound(family)
        if ordinary_connection is None or not is_intercepted(ordinary_connection):
            continue
        for process in pod.proxies:
            # The rules may exempt the proxy by packet mark, so try every mark that it might use.
            marks = {socket.mark for socket in pod.sockets if socket.process == process}
            marks |= {listener.mark for listener in pod.envoy_listeners if listener.mark}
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
        for rule in pod.loaded_rules.ruleset(family).rules()
        for match in rule.matches
        if isinstance(match, Owner) and not match.negated and isinstance(rule.target, Return)
    ]
    return list(dict.fromkeys((match.field, first) for match in owners for first, _ in match.ranges))


def _matching_exemption(pod: ObservedPod, family: Family, process: Process) -> str:
    """Return the id that exempts ``process`` from interception, such as ``uid 1337``, or "" if it is not exempt."""
    process_ids = (("uid", process.uid), ("gid", process.gid), *(("gid", group) for group in process.groups))
    return next(
        (f"{field} {number}" for field, number in exempt_ids(pod, family) if (field, number) in process_ids), ""
    )


def _loop_finding(pod: ObservedPod, family: Family, process: Process) -> Finding:
    """Build the finding for a redirect loop caused by rules that exempt neither the proxy's uid nor its gid."""
    exempt = exempt_ids(pod, family)
    exempt_labels = [f"{field} {number}" for field, number in exempt]
    evidence = f"the rules exempt {' and '.join(exempt_labels)}" if exempt_labels else "no rule exempts the proxy"
    exempt_supplementary_gids = [
        number for field, number in exempt if field == "gid" and number in process.groups and number != process.gid
    ]
    if exempt_supplementary_gids:
        gid = exempt_supplementary_gids[0]
        evidence += f"; gid {gid} is a supplementary group of the proxy, and only the primary group counts"
    rule = pod.rule_context(family).choose_syntax(
        f"-t nat -I OUTPUT -m owner --uid-owner {process.uid} -j RETURN (in both iptables and ip6tables)",
        f"meta skuid {process.uid} return (before the redirect rules)",
    )
    return Finding(
        kind="loop",
        family=family,
        summary=f"redirect loop: outbound connections from the proxy {process} are redirected back to it",
        details=(evidence, "all outbound connections from the pod fail"),
        fix=f"run the proxy as {exempt_labels[0]}, or add this rule: {rule}"
        if exempt_labels
        else f"exempt the proxy with this rule: {rule}",
    )


def _bypass_finding(pod: ObservedPod, family: Family, process: Process) -> Finding:
    """Build the finding for an application that runs as the proxy's user or group."""
    return Finding(
        kind="bypass",
        family=family,
        summary=f"outbound connections from {process} aren't redirected to the proxy",
        details=(
            f"the rules treat any process with {_matching_exemption(pod, family, process)} as the proxy",
            "these connections bypass the mesh's encryption and policy",
        ),
        fix=f"run {process.name} as a user and group that the proxy does not use",
    )
