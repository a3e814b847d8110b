"""Find settings that are valid but unsafe or without effect, whichever proxy runs."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING

from meshnet.core.model.cidr import LOOPBACK, Cidr
from meshnet.core.model.spec import Spec
from meshnet.core.model.text import printable

if TYPE_CHECKING:
    from meshnet.core.model.host_spec import AnySpec

SUGGESTED_PASSTHROUGH = "192.0.2.6"
"""Reserved for documentation (RFC 5737), so no real host has it, and outside the private ranges that servers trust."""

SRC_VALID_MARK = ".src_valid_mark"
FWMARK_ACCEPT = ".tcp_fwmark_accept"


def has_loopback_passthrough(spec: Spec) -> bool:
    """Return whether the proxy has a source address in 127.0.0.0/8. The default for IPv6, ::6, is not loopback."""
    has_ipv4 = spec.families == "auto" or 4 in spec.families
    return has_ipv4 and LOOPBACK[4].covers(spec.passthrough.ipv4)


def local_client_warnings(spec: Spec) -> Iterator[str]:
    """Yield a warning if remote clients reach the application from a loopback address."""
    inbound = spec.inbound
    if inbound.original_source or not (inbound.active or inbound.udp_active):
        return
    if inbound.connect_to == "loopback":
        addresses = "127.0.0.1 or ::1"
        fix = "set inbound.originalSource to true, or remove inbound.connectTo"
    elif has_loopback_passthrough(spec):
        addresses = spec.passthrough.ipv4.address
        fix = f"set passthrough.ipv4 to an unused address such as {SUGGESTED_PASSTHROUGH}"
    else:
        return
    profile = "set profile to meshnet, and " if spec.profile == "istio" else ""
    yield (
        f"remote clients look local: the application sees them as {addresses}, which servers such as Redis trust; "
        f"{profile}{fix}"
    )


def root_sidecar_warnings(spec: Spec) -> Iterator[str]:
    """Yield a warning if the sidecar's ids include root's, which other processes are likely to have too."""
    if not (spec.outbound.active or spec.dns.capture != "off" or spec.outbound.otherwise == "reject"):
        return
    if 0 in spec.sidecar.uids:
        yield (
            "sidecar.uids has 0, so every root process counts as the proxy, and its outbound traffic is not "
            "intercepted; run the proxy with a user or group of its own, such as 1337, and list only that"
        )
    if 0 in spec.sidecar.gids:
        yield (
            "sidecar.gids has 0, so every process with the group root counts as the proxy, and its outbound traffic is "
            "not intercepted; run the proxy with a user or group of its own, such as 1337, and list only that"
        )


def mark_sysctl_warnings(spec: Spec, enabled: Iterable[str]) -> Iterator[str]:
    """Yield a warning if some of the enabled sysctls break traffic that the rules can't deliver without a mark."""
    inbound = spec.inbound
    fix = "set that to 0 in this network namespace"
    if spec.profile == "istio":
        if not (inbound.active and inbound.mode == "tproxy"):
            return
        traffic = "inbound connections in the istio profile's TPROXY mode"
        harmful: tuple[str, ...] = (SRC_VALID_MARK, FWMARK_ACCEPT)
        fix += ", or use the meshnet profile"
    elif spec.outbound.active and spec.outbound.mode == "tproxy" and spec.interfaces.all_guests:
        traffic = "the guests' connections in TPROXY mode"
        harmful = (SRC_VALID_MARK, FWMARK_ACCEPT)
    elif spec.has_return_path or (inbound.active and inbound.original_source and spec.interfaces.guest):
        traffic = "the IPv4 replies from a VM or another host to a proxy that keeps its client's address"
        harmful = (SRC_VALID_MARK,)
    else:
        return
    if settings := [f"{name}=1" for name in enabled if name.endswith(harmful)]:
        yield f"with the sysctl {printable(', '.join(settings), 300)}, the kernel loses {traffic}; {fix}"


def raw_header_warnings(spec: Spec, is_own: Callable[[Cidr], bool] = lambda _: False) -> Iterator[str]:
    """Yield a warning for each way in which a trusted sender's PROXY header passes the proxy."""
    inbound = spec.inbound
    if inbound.client_address != "proxy-protocol":
        return
    outcome = "so the application gets the raw PROXY header"
    local = (peer for peer in inbound.trusted_peers if LOOPBACK[peer.family].covers(peer) or is_own(peer))
    if peer := next(local, None):
        yield (
            f"inbound.trustedPeers has {peer}, but connections from this host are not intercepted, {outcome}; "
            "use `meshnet unwrap` for a sender on the same host"
        )
    if peer := next((peer for peer in inbound.trusted_peers if _is_excluded(spec, peer)), None):
        yield f"the trusted peer {peer} is in inbound.excludeSources, {outcome}; remove it from one of the two lists"
    if inbound.udp_active:
        yield (
            f"inbound.clientAddress applies only to TCP, {outcome} if a datagram has one; "
            "use `meshnet unwrap --udp` for those"
        )


def _is_excluded(spec: Spec, peer: Cidr) -> bool:
    return any(isinstance(cidr, Cidr) and cidr.covers(peer) for cidr in spec.inbound.exclude_sources)


def ineffective_warnings(spec: AnySpec) -> list[str]:
    """Return a warning, with its line, for each field whose value has no effect or not the one that it suggests."""
    from meshnet.core.spec import ineffective  # the sidecar and the per-pod programs need only the warnings above

    notes = ineffective.in_interception(spec) if isinstance(spec, Spec) else ineffective.in_host(spec)
    return [": ".join(filter(None, (spec.source.location(path), path, text))) for path, text in notes]
