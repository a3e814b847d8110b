"""Check that traffic is redirected to the proxy in both directions and families, and that exclusions are consistent."""

from __future__ import annotations

from collections.abc import Iterator
from shlex import quote

from meshnet.diagnosis.finding import Finding
from meshnet.diagnosis.mesh import Mesh, detect_mesh
from meshnet.diagnosis.observed import ObservedPod, is_intercepted
from meshnet.model.cidr import Family
from meshnet.rules.extensions.interfaces import Interface
from meshnet.rules.extensions.verdicts import Accept, Drop, Jump, Return

IPTABLES_COMMAND = {4: "iptables", 6: "ip6tables"}


def check_redirection(pod: ObservedPod) -> Iterator[Finding]:
    """Yield findings about traffic that bypasses the proxy."""
    mesh = detect_mesh(pod)
    if mesh is None and not pod.proxies:
        return
    # First look for rules that stop packets before they reach the mesh's chains.
    earlier_rule_findings = [finding for family in pod.families for finding in _check_earlier_rules(pod, family)]
    yield from earlier_rule_findings
    redirected_families = [family for family in pod.families if pod.interceptions(family)]
    if not redirected_families:
        if not earlier_rule_findings:
            yield _not_redirected_finding(pod, mesh)
        return
    for family in pod.families:
        if family not in redirected_families:
            yield Finding(
                kind="one-family",
                family=family,
                summary=f"IPv{family} traffic isn't redirected, but IPv{redirected_families[0]} traffic is",
                details=(f"the pod has an IPv{family} address", "this traffic bypasses the proxy"),
                fix=f"enable dual stack in the mesh (Istio: ISTIO_DUAL_STACK=true), or remove the IPv{family} address",
            )
        elif mesh is not None and not earlier_rule_findings:
            yield from _check_both_directions(pod, family, mesh)
        yield from _check_interface_exclusions(pod, family)


def _not_redirected_finding(pod: ObservedPod, mesh: Mesh | None) -> Finding:
    """Build the finding for a mesh pod in which no traffic is redirected."""
    evidence = f"{pod.proxies[0]} is running" if pod.proxies else f"{mesh.name if mesh else ''} rules are installed"
    caveats = [
        f"the nftables table 'inet {name}' was not checked and may redirect traffic" for name in pod.unparsed_tables
    ]
    return Finding(
        kind="not-redirected",
        family=None,
        summary="the pod belongs to a mesh, but no traffic is redirected to the proxy",
        details=(evidence, "all traffic bypasses the proxy", *caveats),
        fix="delete the pod so that it is recreated; if that doesn't help, check the logs of its init container or the "
        "node's CNI plugin",
        severity="error" if pod.proxies and not caveats else "warning",
    )


def _check_earlier_rules(pod: ObservedPod, family: Family) -> Iterator[Finding]:
    """Yield a finding for each ACCEPT, DROP or RETURN rule that keeps packets from reaching the mesh's chains.

    Only built-in chains are checked. A rule that matches only on interfaces counts as a deliberate exclusion.
    """
    context = pod.rule_context(family)
    inbound = next((trace for _, trace in pod.trace_inbound(family)), None)
    for trace in (inbound, pod.trace_outbound(family)):
        if trace is None or is_intercepted(trace):
            continue
        for hop in trace.hops:
            table = context.rules.table(hop.table)
            if table is None or hop.rule is None:
                continue
            chain = table.chain(hop.chain)
            if chain is None or table.base_chain_info(chain) is None:  # not a built-in chain
                continue
            later_jumps = [rule.target.chain for rule in chain.rules[hop.number :] if isinstance(rule.target, Jump)]
            is_interface_exclusion = hop.rule.matches and all(
                isinstance(match, Interface) for match in hop.rule.matches
            )
            if later_jumps and isinstance(hop.rule.target, Accept | Drop | Return) and not is_interface_exclusion:
                location = context.locate_rule(hop.table, hop.chain, hop.number)
                effect = "is dropped" if isinstance(hop.rule.target, Drop) else "bypasses the proxy"
                yield Finding(
                    kind="earlier-rule",
                    family=family,
                    summary=f"an earlier rule stops traffic from reaching chain {later_jumps[0]}",
                    details=(f"this traffic {effect}",),
                    fix=f"move the rule below the jump to {later_jumps[0]}, or delete it: "
                    f"{IPTABLES_COMMAND[family]} -t {hop.table} "
                    f"-D {hop.chain} {hop.number}",
                    culprit=location,
                )


def _check_both_directions(pod: ObservedPod, family: Family, mesh: Mesh) -> Iterator[Finding]:
    """Yield a finding if only one direction is redirected and the mesh has a chain that nothing jumps to."""
    directions = {redirect.direction for redirect in pod.interceptions(family)}
    if directions == {"inbound", "outbound"}:
        return
    tables = pod.loaded_rules.ruleset(family).tables
    jump_targets = {
        rule.target.chain
        for table in tables
        for chain in table.chains
        for rule in chain.rules
        if isinstance(rule.target, Jump)
    }
    for table in tables:
        for chain in table.chains:
            is_base_chain = bool(table.base_chain_info(chain))
            is_unused = chain.name not in jump_targets and not is_base_chain
            # Meshes create one-rule helper chains, such as ISTIO_IN_REDIRECT, even when they do not use them.
            is_helper = len(chain.rules) <= 1 and not any(isinstance(rule.target, Jump) for rule in chain.rules)
            if chain.name.startswith(mesh.prefix) and is_unused and not is_helper:
                direction = "outbound" if "inbound" in directions else "inbound"
                yield Finding(
                    kind="half-rules",
                    family=family,
                    summary=f"{direction} traffic isn't redirected: "
                    f"nothing jumps to chain {chain.name} in table {table.name}",
                    details=(
                        f"the chain's {len(chain.rules)} rules are never used",
                        f"{direction} traffic bypasses the proxy",
                    ),
                    fix="delete the pod so that it is recreated with a complete set of rules",
                )
                return


def _excluded_interfaces(pod: ObservedPod, family: Family) -> dict[str, str]:
    """Return {interface: table} for each rule of the form ``-i INTERFACE -j RETURN`` in a built-in chain."""
    tables_by_interface: dict[str, str] = {}
    for table in pod.loaded_rules.ruleset(family).tables:
        rules = [rule for chain in table.chains if table.base_chain_info(chain) for rule in chain.rules]
        for rule in rules:
            if isinstance(rule.target, Return) and len(rule.matches) == 1:
                (match,) = rule.matches
                if isinstance(match, Interface) and match.direction == "in" and not match.negated:
                    tables_by_interface |= dict.fromkeys(match.names, table.name)
    return tables_by_interface


def _check_interface_exclusions(pod: ObservedPod, family: Family) -> Iterator[Finding]:
    """Yield a finding for each interface that is excluded in one table but still redirected in another."""
    excluding_tables = _excluded_interfaces(pod, family)
    for redirect in pod.interceptions(family):
        interface = redirect.interface
        table = redirect.hop.table
        if redirect.inbound and interface in excluding_tables and excluding_tables[interface] != table:
            yield Finding(
                kind="half-excluded",
                family=family,
                summary=f"interface {interface} is excluded from interception in the "
                f"{excluding_tables[interface]} table, but not in the {table} table",
                details=(f"traffic that arrives on {interface} is still redirected to port {redirect.port}",),
                fix=f"{IPTABLES_COMMAND[family]} -t {table} -I PREROUTING -i {quote(interface)} -j RETURN",
            )
