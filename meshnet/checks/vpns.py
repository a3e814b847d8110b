"""Warn about the lookups that a Tailscale exit node makes for its clients."""

from __future__ import annotations

from collections.abc import Iterator

from meshnet.core.kernel.netlink.interfaces import read_interfaces
from meshnet.core.model.captures import Addresses, Selector
from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.names import matches_interface
from meshnet.host.combined_specs import CombinedSpecs

TAILSCALE_PREFIX = "tailscale"
TAILNET = Addresses.of(map(parse_cidr, ("100.64.0.0/10", "fd7a:115c:a1e0::/48")))


def exit_node_warnings(combined: CombinedSpecs) -> Iterator[str]:
    """Yield a warning for each new spec with rules for the names of a tailnet's peers.

    A client sends its queries to the exit node's tailscaled over HTTP, so no DNS packet arrives on the interface.
    """
    for spec in combined.new_hosts:
        if not spec.uses_own_proxy:
            continue
        links = [link.name for link in read_interfaces() if link.name.startswith(TAILSCALE_PREFIX)]
        regions = combined.policy.proxies[spec.name].regions()
        if any(group.uses_names and _selects_peers(selector, links) for selector, group in regions):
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
