"""The passes of the meshnet profile. Their order determines the rule order, and so the precedence, in every chain.

Exclusions come before interception and DNS capture. See docs/reference/traffic.md for the resulting order.
"""

from __future__ import annotations

from collections.abc import Callable

from meshnet.compiler.draft import Draft
from meshnet.compiler.passes import (
    dns,
    exclude,
    guard,
    guest_interfaces,
    identity,
    inbound,
    original_source,
    outbound,
    passthrough,
    routes,
)

PASSES: tuple[Callable[[Draft], None], ...] = (
    guard.enable_localnet_safely,
    guard.exclude_interfaces,
    guard.exclude_open_connections,
    guard.drop_invalid,
    guest_interfaces.add_jumps,
    passthrough.bypass,
    original_source.add_mark_rules,
    inbound.add_own_pod_jump,
    dns.assign_reply_zone,
    outbound.assign_sidecar_zone,
    dns.exclude_sidecar,
    exclude.add_outbound_exclusions,
    exclude.add_dns_exclusions,
    exclude.add_guest_exclusions,
    inbound.intercept_with_tproxy,
    inbound.intercept_with_redirect,
    inbound.redirect_own_pod,
    inbound.mark_own_pod,
    identity.exclude_sidecar,
    identity.skip_unlisted_groups,
    dns.assign_query_zone,
    dns.capture,
    dns.capture_guests,
    outbound.add_loopback_rules,
    outbound.intercept,
    outbound.intercept_guests,
    outbound.reject_remaining,
    routes.add_policy_routing,
)
