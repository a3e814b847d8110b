"""Warn about the lookups that a Tailscale exit node makes for its clients, and about a VPN's own connections."""

from __future__ import annotations

from collections.abc import Iterator

from meshnet.core.kernel.host_facts import vpn_marks
from meshnet.core.kernel.netlink.interfaces import read_interfaces
from meshnet.core.model.captures import Addresses, Selector
from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.flow import Flow
from meshnet.core.model.names import matches_interface
from meshnet.host.combined_specs import CombinedSpecs

TAILSCALE_PREFIX = "tailscale"
TAILNET = Addresses.of(map(parse_cidr, ("100.64.0.0/10", "fd7a:115c:a1e0::/48")))
ANY_NETWORK = {4: parse_cidr("203.0.113.0/24"), 6: parse_cidr("2001:db8::/64")}


def vpn_mark_warnings(combined: CombinedSpecs) -> Iterator[str]:
    """Yield a warning for each VPN whose own connections a new Interception gives to its proxy.

    Only a Host exempts them, because a pod's rules must not depend on which program applied them.
    """
    spec = combined.new_interception
    if spec is None:
        return
    for mark in vpn_marks():
        predictions = map(combined.predict, _marked_flows(combined, mark.number))
        if any(result.disposition == "outbound-proxy" and result.spec not in combined.hosts for result in predictions):
            yield (
                f"{spec.name} intercepts the connections that a VPN marks with {mark.number:#x} to keep them out of "
                "its tunnel. The proxy connects without that mark, so they may enter the tunnel. To fix that, use "
                "kind: Host, which exempts them, or exempt root with `outbound.excludeUsers: [{uids: [0]}]`"
            )


def _marked_flows(combined: CombinedSpecs, mark: int) -> Iterator[Flow]:
    for family in combined.families:
        first = ANY_NETWORK[family].network
        yield Flow(
            "out", family, "tcp", first + 1, first + 2, port=443, interface="", uid=0, gid=0, mark=mark, cgroup=""
        )


def exit_node_warnings(combined: CombinedSpecs) -> Iterator[str]:
    """Yield a warning for each new spec with rules for the names of a tailnet's peers.

    A client sends its queries to the exit node's tailscaled over HTTP, so no DNS packet arrives on the interface.
    """
    for spec in combined.new_hosts:
        if not spec.uses_own_proxy:
            continue
        links = [link.name for link in read_interfaces() if link.name.startswith(TAILSCALE_PREFIX)]
        groups = (group for group in combined.policy.proxies[spec.name].groups() if group.uses_names)
        if any(_selects_peers(selector, links) for group in groups for selector in group.selectors):
            yield (
                f"if this host is a Tailscale exit node, tailscaled looks up its clients' names past {spec.name}. "
                "Every name then reaches the resolver (a DNS leak), denied names stay reachable, and allowed names "
                "are blocked. On each client, run `tailscale set --accept-dns=false`, and use a public name server"
            )


def _selects_peers(selector: Selector, links: list[str]) -> bool:
    if selector.direction != "in" or selector.macs:
        return False
    if selector.sources is not None and TAILNET - selector.sources == TAILNET:
        return False
    patterns = selector.interfaces or ("+",)
    is_named = any(pattern.startswith(TAILSCALE_PREFIX) for pattern in patterns)
    return is_named or any(matches_interface(patterns, link) for link in links)
