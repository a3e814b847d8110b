"""The passes of the meshnet profile. Their order determines the rule order, and so the precedence, in every chain.

Exclusions come before interception and DNS capture. See docs/reference/traffic.md for the resulting order.
"""

from __future__ import annotations

from collections.abc import Callable

from meshnet.core.compiler.draft import Draft
from meshnet.core.compiler.passes import (
    dns,
    exclude,
    guard,
    guest_interfaces,
    identity,
    inbound,
    inbound_udp,
    outbound,
    passthrough,
    port_clash,
    return_path,
    routes,
)


def _compile_captures(draft: Draft) -> None:
    if draft.intent.captures:  # a pod has none, and needn't load this code
        from meshnet.core.compiler.passes.captures import compile_captures

        compile_captures(draft)


def _seal_pod(draft: Draft) -> None:
    if draft.spec.outbound.otherwise == "reject" and draft.facts.has_exit:
        from meshnet.core.compiler.passes.seal import seal_pod

        seal_pod(draft)


def _route_tunnel_replies(draft: Draft) -> None:
    if draft.intent.reply_interfaces:
        from meshnet.core.compiler.passes.tunnels import route_replies

        route_replies(draft)


def _route_backend_replies(draft: Draft) -> None:
    if draft.intent.backend:
        from meshnet.core.compiler.passes.backend import route_replies

        route_replies(draft)


def _refuse_closed_ports(draft: Draft) -> None:
    if draft.spec.inbound.refuses_closed_ports:
        from meshnet.core.compiler.passes.closed_ports import refuse_closed_ports

        refuse_closed_ports(draft)


PASSES: tuple[Callable[[Draft], None], ...] = (
    # These also apply to excluded interfaces.
    guard.protect_localhost,
    port_clash.assign_zones,
    port_clash.limit_source_ports,
    _route_tunnel_replies,
    return_path.mark_replies,
    return_path.mark_guest_replies,
    _route_backend_replies,
    _compile_captures,
    _seal_pod,
    guest_interfaces.add_jump_before_exclusions,
    # Packets that are never intercepted.
    guard.exclude_interfaces,
    guard.drop_invalid,
    # Guests, and the sidecar's connections within its pod.
    guest_interfaces.add_jumps,
    return_path.finish_early,
    passthrough.bypass,
    return_path.mark_application_replies,
    passthrough.redirect_validation,
    inbound.add_own_pod_jump,
    # Conntrack zones that no outbound exclusion may skip.
    dns.assign_reply_zone,
    inbound_udp.assign_zone,
    outbound.assign_sidecar_zone,
    dns.exclude_sidecar,
    # The spec's outbound exclusions.
    exclude.add_outbound_exclusions,
    exclude.add_dns_exclusions,
    exclude.add_guest_exclusions,
    # Inbound traffic. It includes own-pod connections, so the sidecar is excluded only afterwards.
    inbound_udp.intercept,
    _refuse_closed_ports,
    inbound.intercept_with_tproxy,
    port_clash.change_destination,
    inbound.intercept_with_redirect,
    inbound.redirect_own_pod,
    inbound.mark_own_pod,
    # Outbound traffic: the remaining exclusions, then DNS, then everything else.
    exclude.add_late_cidr_exclusions,
    identity.exclude_sidecar,
    identity.skip_unlisted_groups,
    dns.assign_query_zone,
    dns.capture,
    dns.capture_guests,
    exclude.add_cidr_exclusions_after_dns,
    outbound.add_loopback_rules,
    outbound.intercept,
    outbound.intercept_guests,
    outbound.reject_remaining,
    routes.add_policy_routing,
)
