"""Policy routing that delivers packets with the inbound mark locally, whatever their destination."""

from __future__ import annotations

from meshnet.core.compiler.common import replies_from_localhost
from meshnet.core.compiler.draft import Draft
from meshnet.core.compiler.passes.inbound_udp import EPHEMERAL_PORTS
from meshnet.core.model.cidr import LOOPBACK, Cidr
from meshnet.core.model.routing import ROUTABLE_PORTS, PolicyRule, Route
from meshnet.core.model.value import replace

LAST_ROUTABLE_PORT = ROUTABLE_PORTS[1]


def add_policy_routing(draft: Draft) -> None:
    """Add the policy rule and local route for each family, if TPROXY or a return path needs them."""
    spec = draft.spec
    path = draft.intent.return_path
    inbound = spec.inbound
    for_inbound = (inbound.active or inbound.udp_active) and (inbound.mode == "tproxy" or inbound.original_source)
    needed = {*(draft.families if for_inbound else ()), *(path.families if path else ())}
    for captures in draft.intent.captures:
        needed.update(captures.families if any(capture.action == "tproxy" for capture in captures.captures) else ())
    families = sorted(needed & {*draft.families, *draft.facts.families})  # a disabled family takes rules, but no routes
    priority = draft.facts.rule_priority
    for family in families:
        draft.local_routes.append(Route(Cidr(family, network=0, prefix=0), spec.routing.table))
        draft.policy_rules.append(PolicyRule(family, spec.marks.inbound_mark, spec.routing.table, priority))
    # The kernel refuses a reply from 127.0.0.1 to another host before any rule can mark it.
    from_localhost = PolicyRule(4, None, spec.routing.table, priority, source=LOOPBACK[4], incoming="lo")
    if 4 in families and replies_from_localhost(spec):
        draft.policy_rules.append(from_localhost)
    elif 4 in families and path and path.from_localhost:
        draft.policy_rules += _localhost_replies(from_localhost, draft.facts.routes_by_port)
    # In an IPv4-only container, a server on ::1 has no route to the IPv6 client that a PROXY header names. Without the
    # ports, the container's own connections to IPv6 hosts would reach localhost instead of failing.
    is_ipv4_only = draft.facts.global_ipv4 and not draft.facts.global_ipv6
    if 6 in families and is_ipv4_only and draft.intent.captures and path and path.from_localhost:
        servers = (1, EPHEMERAL_PORTS.first - 1)
        draft.policy_rules.append(replace(from_localhost, family=6, source=LOOPBACK[6], source_ports=servers))


def _localhost_replies(rule: PolicyRule, routes_by_port: bool) -> tuple[PolicyRule, ...]:
    """Return rules that leave alone the connections from 127.0.0.1 that Docker, podman and kube-proxy forward.

    A socket's own route lookup has ports. The lookups after DNAT and for the check of a reply's source have none,
    unless another program's policy rule needs them. Then the ephemeral range has to tell a client from a server.
    """
    if not routes_by_port:
        return replace(rule, source_ports=ROUTABLE_PORTS), replace(rule, ports=ROUTABLE_PORTS)
    first, last = EPHEMERAL_PORTS.first, EPHEMERAL_PORTS.last
    return (
        replace(rule, source_ports=(1, first - 1)),
        replace(rule, source_ports=(last + 1, LAST_ROUTABLE_PORT)),
        replace(rule, ports=(first, LAST_ROUTABLE_PORT)),
    )
