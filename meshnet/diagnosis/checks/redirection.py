"""Whether traffic is redirected at all: in both families, by every interface, and by all rules of the mesh."""

from __future__ import annotations

from shlex import quote

from meshnet.diagnosis.finding import Finding
from meshnet.diagnosis.mesh import mesh_of
from meshnet.diagnosis.observed import is_captured
from meshnet.rules.extensions.interfaces import Interface
from meshnet.rules.extensions.verdicts import Accept, Drop, Jump, Return

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from meshnet.diagnosis.mesh import Mesh
    from meshnet.diagnosis.observed import ObservedPod
    from meshnet.model.cidr import Family


def redirection(pod: ObservedPod) -> Iterator[Finding]:
    """Yield findings about traffic that bypasses the proxy."""
    mesh = mesh_of(pod)
    if mesh is None and not pod.proxies:
        return
    earlier = [finding for family in pod.families for finding in _earlier_rules(pod, family)]
    yield from earlier
    redirected = [family for family in pod.families if pod.interceptions(family)]
    if not redirected:
        if not earlier:
            yield _nothing(pod, mesh)
        return
    for family in pod.families:
        if family not in redirected:
            yield Finding(
                "one-family",
                family,
                f"IPv{family} traffic isn't redirected, and IPv{redirected[0]} traffic is",
                (f"the pod has an IPv{family} address", "this traffic bypasses the proxy"),
                f"set the mesh up for both families (Istio: ISTIO_DUAL_STACK=true), or remove the IPv{family} address",
            )
        elif mesh is not None and not earlier:
            yield from _half_a_rule_set(pod, family, mesh)
        yield from _half_excluded(pod, family)


def _nothing(pod: ObservedPod, mesh: Mesh | None) -> Finding:
    evidence = f"{pod.proxies[0]} is running" if pod.proxies else f"the rules of {mesh.name if mesh else ''} are there"
    unread = [f"unless table inet {name} redirects it, which meshnet doesn't read" for name in pod.unread]
    return Finding(
        "not-redirected",
        None,
        "the pod belongs to a mesh, and no traffic is redirected to the proxy",
        (evidence, "all traffic bypasses the proxy", *unread),
        "delete the pod, so that it is set up again; if that doesn't help, see the logs of its init container or the "
        "node's CNI plugin",
        severity="error" if pod.proxies and not unread else "warning",
    )


def _earlier_rules(pod: ObservedPod, family: Family) -> Iterator[Finding]:
    """Yield rules in a built-in chain that keep packets from a later jump to the mesh's chains."""
    patient = pod.patient(family)
    inbound = next((trace for _, trace in pod.inbound(family)), None)
    for trace in (inbound, pod.outbound(family)):
        for hop in () if trace is None or is_captured(trace) else trace.hops:
            table = patient.rules.table(hop.table)
            chain = table.chain(hop.chain) if table is not None and hop.rule is not None else None
            if table is None or chain is None or hop.rule is None or table.base(chain) is None:
                continue
            later = [rule.target.chain for rule in chain.rules[hop.number :] if isinstance(rule.target, Jump)]
            excludes = hop.rule.matches and all(isinstance(match, Interface) for match in hop.rule.matches)
            if later and isinstance(hop.rule.target, Accept | Drop | Return) and not excludes:
                at = patient.place(hop.table, hop.chain, hop.number)
                yield Finding(
                    "earlier-rule",
                    family,
                    f"a rule before the jump to {later[0]} keeps traffic from the proxy",
                    ("this traffic bypasses the proxy" if not isinstance(hop.rule.target, Drop) else "it is dropped",),
                    f"delete it, or move it after the jump: ip{'6' if family == 6 else ''}tables -t {hop.table} "
                    f"-D {hop.chain} {hop.number}",
                    at,
                )


def _half_a_rule_set(pod: ObservedPod, family: Family, mesh: Mesh) -> Iterator[Finding]:
    """Yield the direction that isn't redirected although the mesh has rules for it that nothing leads to."""
    ways = {call.inbound for call in pod.interceptions(family)}
    if len(ways) == 2:
        return
    tables = pod.subject.ruleset(family).tables
    called = {
        rule.target.chain
        for table in tables
        for chain in table.chains
        for rule in chain.rules
        if isinstance(rule.target, Jump)
    }
    for table in tables:
        for chain in table.chains:
            leading = any(isinstance(rule.target, Jump) for rule in chain.rules) or len(chain.rules) > 1
            if chain.name.startswith(mesh.prefix) and leading and chain.name not in called and not table.base(chain):
                way = "outbound" if True in ways else "inbound"
                yield Finding(
                    "half-rules",
                    family,
                    f"{way} traffic isn't redirected: no rule leads to chain {chain.name} of {table.name}",
                    (f"the chain has {len(chain.rules)} rules", f"{way} traffic bypasses the proxy"),
                    "delete the pod, so that it is set up again",
                )
                return


def _half_excluded(pod: ObservedPod, family: Family) -> Iterator[Finding]:
    """Yield interfaces that one table excludes, and whose traffic another one redirects."""
    excluded = {
        name: table.name
        for table in pod.subject.ruleset(family).tables
        for chain in table.chains
        if table.base(chain)
        for rule in chain.rules
        if isinstance(rule.target, Return) and len(rule.matches) == 1
        for match in rule.matches
        if isinstance(match, Interface) and match.direction == "in" and not match.negated
        for name in match.names
    }
    for call in pod.interceptions(family):
        if call.inbound and call.link in excluded and excluded[call.link] != call.hop.table:
            table = call.hop.table
            yield Finding(
                "half-excluded",
                family,
                f"interface {call.link} is excluded in table {excluded[call.link]}, but not in {table}",
                (f"traffic that comes in by {call.link} is still redirected to port {call.port}",),
                f"ip{'6' if family == 6 else ''}tables -t {table} -I PREROUTING -i {quote(call.link)} -j RETURN",
            )
