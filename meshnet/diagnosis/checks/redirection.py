"""Check that traffic is redirected to the proxy in both directions and families, and that exclusions are consistent."""

from __future__ import annotations

from shlex import quote

from meshnet.diagnosis.finding import Finding
from meshnet.diagnosis.mesh import detect_mesh
from meshnet.diagnosis.observed import is_intercepted
from meshnet.rules.extensions.interfaces import Interface
from meshnet.rules.extensions.verdicts import Accept, Drop, Jump, Return

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from meshnet.diagnosis.mesh import Mesh
    from meshnet.diagnosis.observed import ObservedPod
    from meshnet.model.cidr import Family


def check_redirection(pod: ObservedPod) -> Iterator[Finding]:
    """Yield findings about traffic that bypasses the proxy."""
    mesh = detect_mesh(pod)
    if mesh is None and not pod.proxies:
        return
    blocking = [finding for family in pod.families for finding in _check_earlier_rules(pod, family)]
    yield from blocking
    redirected = [family for family in pod.families if pod.interceptions(family)]
    if not redirected:
        if not blocking:
            yield _not_redirected_finding(pod, mesh)
        return
    for family in pod.families:
        if family not in redirected:
            yield Finding(
                "one-family",
                family,
                f"IPv{family} traffic isn't redirected, but IPv{redirected[0]} traffic is",
                (f"the pod has an IPv{family} address", "this traffic bypasses the proxy"),
                f"enable dual stack in the mesh (Istio: ISTIO_DUAL_STACK=true), or remove the IPv{family} address",
            )
        elif mesh is not None and not blocking:
            yield from _check_both_directions(pod, family, mesh)
        yield from _check_interface_exclusions(pod, family)


def _not_redirected_finding(pod: ObservedPod, mesh: Mesh | None) -> Finding:
    """Build the finding for a mesh pod in which no traffic is redirected."""
    evidence = f"{pod.proxies[0]} is running" if pod.proxies else f"{mesh.name if mesh else ''} rules are installed"
    caveats = [
        f"meshnet does not inspect table inet {name}, which may still redirect it" for name in pod.unparsed_tables
    ]
    return Finding(
        "not-redirected",
        None,
        "the pod belongs to a mesh, but no traffic is redirected to the proxy",
        (evidence, "all traffic bypasses the proxy", *caveats),
        "delete the pod so that it is recreated; if that doesn't help, check the logs of its init container or the "
        "node's CNI plugin",
        severity="error" if pod.proxies and not caveats else "warning",
    )


def _check_earlier_rules(pod: ObservedPod, family: Family) -> Iterator[Finding]:
    """Yield a finding for each rule in a built-in chain that stops packets before the jump to the mesh's chains."""
    context = pod.check_context(family)
    inbound = next((trace for _, trace in pod.trace_inbound(family)), None)
    for trace in (inbound, pod.trace_outbound(family)):
        if trace is None or is_intercepted(trace):
            continue
        for hop in trace.hops:
            table = context.rules.table(hop.table)
            chain = table.chain(hop.chain) if table is not None and hop.rule is not None else None
            if table is None or chain is None or hop.rule is None or table.base(chain) is None:
                continue
            later_jumps = [rule.target.chain for rule in chain.rules[hop.number :] if isinstance(rule.target, Jump)]
            is_interface_exclusion = hop.rule.matches and all(
                isinstance(match, Interface) for match in hop.rule.matches
            )
            if later_jumps and isinstance(hop.rule.target, Accept | Drop | Return) and not is_interface_exclusion:
                location = context.locate_rule(hop.table, hop.chain, hop.number)
                yield Finding(
                    "earlier-rule",
                    family,
                    f"a rule before the jump to {later_jumps[0]} stops traffic from reaching the proxy",
                    (
                        "this traffic bypasses the proxy"
                        if not isinstance(hop.rule.target, Drop)
                        else "this traffic is dropped",
                    ),
                    f"move the rule after the jump, or delete it: ip{'6' if family == 6 else ''}tables -t {hop.table} "
                    f"-D {hop.chain} {hop.number}",
                    location,
                )


def _check_both_directions(pod: ObservedPod, family: Family, mesh: Mesh) -> Iterator[Finding]:
    """Yield a finding if only one direction is redirected and the mesh has a chain that nothing jumps to."""
    directions = {redirect.direction for redirect in pod.interceptions(family)}
    if len(directions) == 2:
        return
    tables = pod.subject.ruleset(family).tables
    jump_targets = {
        rule.target.chain
        for table in tables
        for chain in table.chains
        for rule in chain.rules
        if isinstance(rule.target, Jump)
    }
    for table in tables:
        for chain in table.chains:
            selects_traffic = any(isinstance(rule.target, Jump) for rule in chain.rules) or len(chain.rules) > 1
            if (
                chain.name.startswith(mesh.prefix)
                and selects_traffic
                and chain.name not in jump_targets
                and not table.base(chain)
            ):
                direction = "outbound" if "inbound" in directions else "inbound"
                yield Finding(
                    "half-rules",
                    family,
                    f"{direction} traffic isn't redirected: nothing jumps to chain {chain.name} in table {table.name}",
                    (f"the chain has {len(chain.rules)} rules", f"{direction} traffic bypasses the proxy"),
                    "delete the pod so that it is recreated",
                )
                return


def _check_interface_exclusions(pod: ObservedPod, family: Family) -> Iterator[Finding]:
    """Yield a finding for each interface that is excluded in one table but still redirected in another."""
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
    for redirect in pod.interceptions(family):
        if redirect.inbound and redirect.link in excluded and excluded[redirect.link] != redirect.hop.table:
            table = redirect.hop.table
            yield Finding(
                "half-excluded",
                family,
                f"interface {redirect.link} is excluded in table {excluded[redirect.link]}, but not in {table}",
                (f"traffic that arrives on {redirect.link} is still redirected to port {redirect.port}",),
                f"ip{'6' if family == 6 else ''}tables -t {table} -I PREROUTING -i {quote(redirect.link)} -j RETURN",
            )
