"""Policy routing that delivers packets with the inbound mark locally, whatever their destination.

The routes allow for this behaviour of the kernel:

- OUTPUT sees the interface of the first route lookup, even after a mark has rerouted the packet. POSTROUTING sees the
  final one.
- A packet that re-enters on ``lo`` keeps its route, mark and conntrack entry. It skips routing, validation and nat.
- The reverse path check ignores ports, unless a policy rule that selects them applies to an interface other than
  ``lo``.
- IPv6 accepts a datagram from outside whose source is one of the host's own addresses.
- NAT can't make ``::1`` reachable from another interface. A socket can bind ``::6`` only once it is added to ``lo``.
- The kernel deletes the first policy rule that matches the request, so ``fwmark 1`` can delete ``fwmark 1 iif eth0``.
  NLM_F_ECHO reports which one it was.
- meshnet's policy rule precedes those of multi-network plugins (512 and up) and VRFs (1000), which would route a reply
  away.
- IPv4 routes are deleted with their link's last address, unless they use a nexthop object. That is deleted with the
  link's carrier.

meshnet uses three marks, all within ``marks.mask``:

- ``marks.inbound`` means "deliver locally". A policy rule sends packets with this mark to ``routing.table``, where
  every destination is local.
- ``marks.connection`` remembers the connections that ``outbound.mode: tproxy`` or ``routing.replyMacs`` has selected.
  As a packet mark, it identifies a SYN that ``inbound.refuseClosedPorts`` refuses.
- ``marks.outbound`` identifies own-pod connections in TPROXY mode. As a connection mark, it identifies the inbound
  connections that TPROXY took, and the outbound ones that ``otherwise: reject`` blocks.
"""

from __future__ import annotations

from meshnet.core.compiler.common import replies_from_localhost
from meshnet.core.compiler.draft import Draft
from meshnet.core.compiler.passes.inbound_udp import EPHEMERAL_PORTS
from meshnet.core.model.cidr import LOOPBACK, Cidr, Family
from meshnet.core.model.routing import ROUTABLE_PORTS, PolicyRule, Route
from meshnet.core.model.value import replace

LAST_ROUTABLE_PORT = ROUTABLE_PORTS[1]


def add_policy_routing(draft: Draft) -> None:
    """Add the policy rule and local route for each family, if TPROXY or a return path needs them."""
    table = draft.spec.routing.table
    families = _routed_families(draft)
    for family in families:
        draft.local_routes.append(Route(Cidr(family, network=0, prefix=0), table))
        draft.policy_rules.append(PolicyRule(family, draft.spec.marks.inbound_mark, table, draft.facts.rule_priority))
    if 4 in families:
        _route_ipv4_localhost(draft)
    if 6 in families:
        _route_ipv6_localhost(draft)


def _routed_families(draft: Draft) -> list[Family]:
    """Return the families in which marked packets must be delivered locally."""
    inbound = draft.spec.inbound
    families: set[Family] = set()
    intercepts_inbound = inbound.active or inbound.udp_active
    if intercepts_inbound and (inbound.mode == "tproxy" or inbound.original_source):
        families.update(draft.families)
    if path := draft.intent.return_path:
        families.update(path.families)
    for captures in draft.intent.captures:
        if any(capture.action == "tproxy" for capture in captures.captures):
            families.update(captures.families)
    enabled_families = {*draft.families, *draft.facts.families}  # a disabled family takes rules, but no routes
    return sorted(families & enabled_families)


def _route_ipv4_localhost(draft: Draft) -> None:
    """Deliver replies from 127.0.0.1 locally. The kernel would refuse them before any rule can mark them."""
    path = draft.intent.return_path
    rule = _from_localhost(draft, 4)
    if replies_from_localhost(draft.spec):
        draft.policy_rules.append(rule)
    elif draft.spec.inbound.may_have_localhost_endpoints or (path and path.from_localhost):
        draft.policy_rules += _localhost_replies(rule, draft.facts.routes_by_port)


def _route_ipv6_localhost(draft: Draft) -> None:
    """In an IPv4-only container, give a server on ::1 a route to the IPv6 client that a PROXY header names."""
    path = draft.intent.return_path
    is_ipv4_only = draft.facts.global_ipv4 and not draft.facts.global_ipv6
    if is_ipv4_only and draft.intent.captures and path and path.from_localhost:
        # Without the ports, the container's own connections to IPv6 hosts would reach localhost instead of failing.
        server_ports = (1, EPHEMERAL_PORTS.first - 1)
        draft.policy_rules.append(replace(_from_localhost(draft, 6), source_ports=server_ports))


def _from_localhost(draft: Draft, family: Family) -> PolicyRule:
    table = draft.spec.routing.table
    return PolicyRule(family, None, table, draft.facts.rule_priority, source=LOOPBACK[family], incoming="lo")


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
