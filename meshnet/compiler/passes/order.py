"""The passes of the meshnet profile. Their order determines the rule order, and so the precedence, in every chain.

Exclusions come before interception and DNS capture. See docs/reference/traffic.md for the resulting order.
"""

from __future__ import annotations

from collections.abc import Callable

from meshnet.compiler.draft import Draft
from meshnet.compiler.passes import (
    backend,
    dns,
    exclude,
    guard,
    guest_interfaces,
    identity,
    inbound,
    inbound_udp,
    original_source,
    outbound,
    outbound_tproxy,
    passthrough,
    port_clash,
    return_path,
    routes,
)

PASSES: tuple[Callable[[Draft], None], ...] = (
    guard.protect_localhost,
    port_clash.assign_zones,
    port_clash.limit_source_ports,
    return_path.mark_replies,
    backend.route_replies,
    guard.exclude_interfaces,
    guard.exclude_open_connections,
    guard.drop_invalid,
    guest_interfaces.add_tproxy_jumps,
    outbound_tproxy.deliver,
    guest_interfaces.add_jumps,
    return_path.assign_upstream_zone,
    passthrough.bypass,
    original_source.add_mark_rules,
    inbound_udp.mark_replies,
    passthrough.redirect_validation,
    inbound.add_own_pod_jump,
    dns.assign_reply_zone,
    inbound_udp.assign_zone,
    outbound.assign_sidecar_zone,
    dns.exclude_sidecar,
    exclude.add_outbound_exclusions,
    exclude.add_dns_exclusions,
    exclude.add_guest_exclusions,
    inbound_udp.intercept,
    inbound.intercept_with_tproxy,
    port_clash.change_destination,
    inbound.intercept_with_redirect,
    inbound.redirect_own_pod,
    inbound.mark_own_pod,
    identity.exclude_sidecar,
    identity.skip_other_services,
    identity.skip_unlisted_groups,
    dns.assign_query_zone,
    dns.capture,
    dns.capture_guests,
    outbound.add_loopback_rules,
    outbound.intercept,
    outbound.intercept_guests,
    outbound.reject_remaining,
    outbound_tproxy.replace_redirects,
    routes.add_policy_routing,
)
