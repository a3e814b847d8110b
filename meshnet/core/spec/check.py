"""Cross-field validation of a Spec. Each check yields Conflicts, and all checks run even if one fails."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from meshnet.core.model.cidr import LOOPBACK, Cidr
from meshnet.core.model.marks import FULL_MASK
from meshnet.core.model.names import CONNECTION_MARK, INBOUND_MARK, OUTBOUND_MARK, TUNNEL_PORT, matches_interface
from meshnet.core.model.ports import PortRange
from meshnet.core.model.spec import Spec
from meshnet.core.spec.conflict import Conflict as Conflict

DEFAULT_MARKS = {"marks.inbound": INBOUND_MARK, "marks.outbound": OUTBOUND_MARK, "marks.connection": CONNECTION_MARK}


def find_conflicts(spec: Spec, *, check_lengths: bool = True, check_host_fields: bool = True) -> list[Conflict]:
    """Return all conflicts between the fields of a spec. If any lists are too long, report only those."""
    # Enforce the length limits first, because some of the other checks take quadratic time.
    if check_lengths:
        from meshnet.core.spec.lengths import find_long_lists

        if too_long := find_long_lists(spec):
            return too_long
    conflicts = [conflict for check in CHECKS for conflict in check(spec)]
    if check_host_fields:
        from meshnet.core.spec.check_hosts import HOST_CHECKS

        conflicts += [conflict for check in HOST_CHECKS for conflict in check(spec)]
    return conflicts


def _check_sidecar_identity(spec: Spec) -> Iterator[Conflict]:
    """Require a sidecar uid, gid or mark if outbound or DNS traffic is intercepted."""
    if spec.sidecar.has_identity:
        return
    enabled_fields: dict[str, str] = {}
    has_outbound_rules = spec.outbound.active or spec.outbound.otherwise == "reject" or spec.profile == "istio"
    if spec.outbound.mode != "none" and has_outbound_rules:
        enabled_fields["outbound.mode"] = spec.outbound.mode
    if spec.dns.capture != "off":
        enabled_fields["dns.capture"] = spec.dns.capture
    if spec.inbound.udp_active:
        enabled_fields["inbound.udpPort"] = str(spec.inbound.udp_port)
    if enabled_fields:
        reason = " and ".join(f"{path} is {setting}" for path, setting in enabled_fields.items())
        yield Conflict(
            "sidecar",
            f"a uid, gid or mark is required when {reason}",
            "set the proxy's uid (such as 1337) so that its own traffic is not redirected",
            involved=("sidecar.uids", "sidecar.gids", "sidecar.mark", *enabled_fields),
        )


def _check_inbound_port_range(spec: Spec) -> Iterator[Conflict]:
    """Allow a port range in ``inbound.port`` only in redirect mode."""
    if spec.inbound.port.is_single or spec.inbound.mode == "redirect":
        return
    yield Conflict(
        "inbound.port",
        f"mode {spec.inbound.mode} does not support a port range ({spec.inbound.port})",
        f"use a single port, such as {spec.inbound.port.first}, or set inbound.mode to redirect",
        involved=("inbound.port", "inbound.mode"),
    )


def _check_connect_to(spec: Spec) -> Iterator[Conflict]:
    """Require an explicit port list if the proxy forwards inbound connections to localhost."""
    if spec.inbound.connect_to == "loopback" and spec.inbound.active and spec.inbound.ports == "*":
        yield Conflict(
            "inbound.connectTo",
            '"loopback" with inbound.ports set to "*" would expose every localhost-only service',
            "list the application's ports in inbound.ports, such as [8080]",
            involved=("inbound.connectTo", "inbound.mode", "inbound.ports"),
        )


def _check_closed_ports(spec: Spec) -> Iterator[Conflict]:
    """Allow ``refuseClosedPorts`` only if the application's listener is on the address that the client connects to."""
    if not spec.inbound.refuses_closed_ports:
        return
    path = "inbound.refuseClosedPorts"
    if spec.inbound.connect_to == "loopback":
        yield Conflict(
            path,
            "cannot see a listener on localhost, so with inbound.connectTo set to loopback it would refuse open ports",
            "remove this field, or let the application listen on the pod's address and remove inbound.connectTo",
            involved=(path, "inbound.connectTo"),
        )
    for other, guests in (
        ("interfaces.guest", spec.interfaces.guest),
        ("interfaces.networks", spec.interfaces.networks),
    ):
        if guests:
            message = f"cannot see a listener in a VM or a nested container, so with {other} it would refuse open ports"
            yield Conflict(path, message, "remove this field", involved=(path, other))


def used_marks(spec: Spec) -> set[str]:
    """Return the keys of ``marks`` whose values appear in the spec's rules."""
    inbound = spec.inbound
    keys = set()
    if (inbound.active or inbound.udp_active) and (inbound.mode == "tproxy" or inbound.original_source):
        keys.add("inbound")
    if inbound.mode == "tproxy" and (inbound.active or spec.profile == "istio"):
        keys.update(("inbound", "outbound"))
    if spec.outbound.mode == "tproxy":
        keys.update(("inbound", "connection"))
    if spec.outbound.otherwise == "reject":
        keys.add("outbound")
    if spec.has_return_path:
        keys.add("inbound")
    if spec.routing.reply_macs or inbound.refuses_closed_ports:
        keys.add("connection")
    return keys


def _check_marks(spec: Spec) -> Iterator[Conflict]:
    """Require the marks to fit in ``marks.mask`` and to differ from each other, except for unused defaults."""
    mask = spec.marks.mask
    marks = _marks_to_check(spec)
    spare_numbers = (number for number in spec.marks.spare_numbers() if number != spec.sidecar.mark)
    for path, mark in marks.items():
        if not mark & ~mask & FULL_MASK:
            continue
        message = f"mark {mark:#x} has bits outside marks.mask"
        hint = f"use only bits from {mask:#x}, or widen the mask to {(mask | mark) & FULL_MASK:#x}"
        if mark == DEFAULT_MARKS.get(path):
            message = f"the rules need this mark, and its default {mark:#x} has bits outside marks.mask"
            spare = next(spare_numbers, None)
            hint = f"set it, for example to {spare:#x}" if spare else "add a bit to the mask, and set the mark to it"
        yield Conflict(path, message, hint, involved=(path, "marks.mask"))
    fitting = [(path, mark) for path, mark in marks.items() if not mark & ~mask]
    for index, (path, mark) in enumerate(fitting):
        for other_path, other_mark in fitting[:index]:
            if mark == other_mark:
                message = f"mark {mark:#x} is the same as {other_path} once marks.mask is applied"
                yield Conflict(path, message, "use a different mark", involved=(path, other_path, "marks.mask"))


def _marks_to_check(spec: Spec) -> dict[str, int]:
    """Return the marks that must be valid, by the path of their field."""
    used_keys = used_marks(spec)
    marks = {}
    for key, mark in (("inbound", spec.marks.inbound), ("outbound", spec.marks.outbound)):
        if key in used_keys or mark != DEFAULT_MARKS[f"marks.{key}"]:
            marks[f"marks.{key}"] = mark
    if spec.sidecar.mark is not None:
        marks["sidecar.mark"] = spec.sidecar.mark
    if "connection" in used_keys:
        marks["marks.connection"] = spec.marks.connection
    return marks


def _tunnel_listener(spec: Spec) -> int | None:
    """Return the port on which the proxy accepts tunnels, if any. Only Istio's proxy listens on the default."""
    inbound = spec.inbound
    is_for_istio = spec.profile == "istio" or inbound.has_istio_proxy
    if inbound.active and (is_for_istio or inbound.tunnel_port != TUNNEL_PORT):
        return inbound.tunnel_port
    return None


def _check_listener_ports(spec: Spec) -> Iterator[Conflict]:
    """Report proxy listeners that share a port. One would fail to start or receive the other's traffic."""
    # Each listener is (field path, port, paths of the fields that enable the listener).
    listeners: list[tuple[str, PortRange | int, tuple[str, ...]]] = []
    if spec.inbound.active:
        listeners.append(("inbound.port", spec.inbound.port, ("inbound.mode", "inbound.ports")))
        # An inbound port range may include the tunnel port, as the usual 15006-15009 does. That is harmless, because
        # tunnel traffic is excluded before the redirect.
        if (tunnel_port := _tunnel_listener(spec)) and spec.inbound.port.is_single:
            listeners.append(("inbound.tunnelPort", tunnel_port, ("inbound.mode",)))
    if spec.outbound.active:
        listeners.append(("outbound.port", spec.outbound.port, ("outbound.mode", "outbound.cidrs")))
        if spec.outbound.udp_port not in (None, spec.outbound.port):  # TCP and UDP may share a port number
            listeners.append(("outbound.udpPort", spec.outbound.udp_port, ("outbound.mode", "outbound.cidrs")))
    if spec.dns.capture != "off":
        listeners.append(("dns.port", spec.dns.port, ("dns.capture",)))
    for index, (path, port, enabled_by) in enumerate(listeners):
        for other_path, other_port, other_enabled_by in listeners[:index]:
            if _ports_overlap(port, other_port):
                involved = (path, *enabled_by, other_path, *other_enabled_by)
                yield Conflict(
                    path, f"port {port} is already used by {other_path}", "use a different port", involved=involved
                )


def _ports_overlap(left: PortRange | int, right: PortRange | int) -> bool:
    """Return whether two ports or port ranges have a port in common."""
    left_first, left_last = (left, left) if isinstance(left, int) else (left.first, left.last)
    right_first, right_last = (right, right) if isinstance(right, int) else (right.first, right.last)
    return left_first <= right_last and right_first <= left_last


def _check_client_address(spec: Spec) -> Iterator[Conflict]:
    """Require ``clientAddress`` and ``trustedPeers`` to be set together, so that clients cannot spoof addresses."""
    inbound = spec.inbound
    fields = ("inbound.clientAddress", "inbound.trustedPeers")
    if inbound.client_address == "connection":
        if inbound.trusted_peers:
            message = 'has no effect when inbound.clientAddress is "connection"'
            yield Conflict(
                "inbound.trustedPeers",
                message,
                "set clientAddress to proxy-protocol or x-forwarded-for",
                involved=fields,
            )
        return
    if not inbound.trusted_peers:
        message = f"{inbound.client_address} requires at least one trusted peer"
        yield Conflict(
            "inbound.clientAddress",
            message,
            "list the load balancer's addresses in inbound.trustedPeers",
            involved=fields,
        )
    if not inbound.active:
        message = f"cannot use {inbound.client_address} while inbound interception is off"
        involved = ("inbound.clientAddress", "inbound.mode", "inbound.ports")
        yield Conflict(
            "inbound.clientAddress",
            message,
            "remove this field, or set inbound.mode and inbound.ports",
            involved=involved,
        )
    for index, cidr in enumerate(inbound.trusted_peers):
        if cidr.covers_all:
            message = f"trusting {cidr} would let any client spoof its address"
            yield Conflict(
                f"inbound.trustedPeers[{index}]",
                message,
                "list only the load balancer's addresses",
                involved=("inbound.trustedPeers",),
            )


def _check_loopback_ports(spec: Spec) -> Iterator[Conflict]:
    """Reject the proxy's own ports in ``outbound.loopbackPorts``. Intercepting them would create a loop."""
    proxy_ports = {
        "inbound.port": spec.inbound.port if spec.inbound.active else None,
        "inbound.tunnelPort": _tunnel_listener(spec),
        "outbound.port": spec.outbound.port if spec.outbound.active else None,
        "outbound.udpPort": spec.outbound.udp_port,
        "dns.port": spec.dns.port if spec.dns.capture != "off" else None,
    }
    for index, intercepted_range in enumerate(spec.outbound.loopback_ports):
        for path, proxy_port in proxy_ports.items():
            if proxy_port is not None and _ports_overlap(intercepted_range, proxy_port):
                message = f"{intercepted_range} overlaps {proxy_port} ({path}), so the proxy would connect to itself"
                involved = ("outbound.loopbackPorts", path)
                yield Conflict(
                    f"outbound.loopbackPorts[{index}]",
                    message,
                    f"remove {proxy_port} from outbound.loopbackPorts",
                    involved=involved,
                )


def _check_interfaces(spec: Spec) -> Iterator[Conflict]:
    """Report interfaces with conflicting settings, such as one that is in both ``exclude`` and ``guest``."""
    interfaces = spec.interfaces
    guests = [(f"interfaces.guest[{index}]", name) for index, name in enumerate(interfaces.guest)]
    networks = [
        (f"interfaces.networks[{index}].interface", network.interface)
        for index, network in enumerate(interfaces.networks)
    ]
    # In Istio's rules, such an interface is a guest's for incoming traffic, and excluded for outgoing traffic.
    not_excludable = networks if spec.has_guests_before_exclusions else (*guests, *networks)
    for path, name in not_excludable:
        for excluded in interfaces.exclude:
            if matches_interface([excluded], name):
                yield Conflict(
                    path,
                    f"interface is also in interfaces.exclude ({excluded})",
                    "remove it from one of the two lists",
                    involved=(_strip_index(path), "interfaces.exclude"),
                )
    for index, (path, name) in enumerate(networks):
        for other_path, other_name in (*guests, *networks[:index]):
            if matches_interface([other_name], name) or matches_interface([name], other_name):
                message = f"the entry {other_name} in {_strip_index(other_path)} matches the same interface"
                yield Conflict(
                    path,
                    message,
                    "list each interface only once",
                    involved=(_strip_index(path), _strip_index(other_path)),
                )


def _check_reject_with_guests(spec: Spec) -> Iterator[Conflict]:
    """Disallow ``otherwise: reject`` together with guest interfaces (those of VMs or nested containers).

    The reject rules are in OUTPUT, so they would miss guest traffic, which passes through FORWARD.
    """
    if spec.outbound.otherwise == "reject" and spec.interfaces.all_guests:
        field = "interfaces.guest" if spec.interfaces.guest else "interfaces.networks"
        message = f'"reject" does not work for traffic from guest interface {spec.interfaces.all_guests[0]}'
        yield Conflict(
            "outbound.otherwise", message, f'use "direct", or remove {field}', involved=("outbound.otherwise", field)
        )


def _check_networks(spec: Spec) -> Iterator[Conflict]:
    """Require each ``interfaces.networks`` entry to have at most one CIDR per family, and no /0."""
    for index, network in enumerate(spec.interfaces.networks):
        first_by_family: dict[int, Cidr] = {}
        for cidr_index, cidr in enumerate(network.cidrs):
            path = f"interfaces.networks[{index}].cidrs[{cidr_index}]"
            if cidr.covers_all:
                message = f"{cidr} covers every address, so all traffic from this interface would be treated as inbound"
                yield Conflict(
                    path, message, "use the CIDR of the interface's subnet", involved=("interfaces.networks",)
                )
            if cidr.family in first_by_family:  # the generated rule uses "! -d CIDR", which takes only one CIDR
                message = f"more than one IPv{cidr.family} CIDR ({first_by_family[cidr.family]} and {cidr})"
                yield Conflict(path, message, "use a single CIDR that covers both", involved=("interfaces.networks",))
            first_by_family.setdefault(cidr.family, cidr)


def _strip_index(path: str) -> str:
    """Cut a field path at its first list index: ``inbound.ports[2]`` becomes ``inbound.ports``."""
    return path.partition("[")[0]


def _check_ineffective_cidrs(spec: Spec) -> Iterator[Conflict]:
    """Report ``outbound.cidrs`` entries that are never intercepted: excluded CIDRs and loopback addresses."""
    if spec.outbound.cidrs == "*" or spec.profile == "istio":  # istio-iptables accepts such entries
        return
    is_for_guests_too = spec.inbound.has_istio_proxy and spec.interfaces.guest  # whom no exclusion covers
    excluded = frozenset(() if is_for_guests_too else spec.outbound.exclude_cidrs)
    loopback = spec.outbound.loopback_cidr
    for index, cidr in enumerate(spec.outbound.cidrs):
        path = f"outbound.cidrs[{index}]"
        if cidr in excluded:
            message = f"{cidr} is also in excludeCidrs, which takes precedence"
            yield Conflict(
                path,
                message,
                "remove it from one of the two lists",
                involved=("outbound.cidrs", "outbound.excludeCidrs"),
            )
        if loopback.covers(cidr):
            message = f"{cidr} is inside loopbackCidr {loopback}, which is not intercepted"
            hint = "remove the entry, or narrow loopbackCidr"
            yield Conflict(path, message, hint, involved=("outbound.cidrs", "outbound.loopbackCidr"))
        elif LOOPBACK[6].covers(cidr):
            message = f"{cidr} is the IPv6 loopback address, which is not allowed in this list"
            yield Conflict(path, message, "remove the entry", involved=("outbound.cidrs",))


def _check_families(spec: Spec) -> Iterator[Conflict]:
    """Report addresses whose family is not enabled in ``families``."""
    if spec.families == "auto" or spec.profile == "istio":  # Istio uses the same lists for IPv4 and IPv6 pods
        return
    cidrs_by_path: dict[str, Sequence[Cidr | str]] = {
        "inbound.excludeSources": spec.inbound.exclude_sources,
        "inbound.trustedPeers": spec.inbound.trusted_peers,
        "outbound.cidrs": () if spec.outbound.cidrs == "*" else spec.outbound.cidrs,
        "outbound.excludeCidrs": spec.outbound.exclude_cidrs,
        "dns.resolvers": spec.dns.resolvers,
        "routing.replyVia": spec.routing.reply_via,
        **{
            f"interfaces.networks[{index}].cidrs": network.cidrs
            for index, network in enumerate(spec.interfaces.networks)
        },
    }
    for path, cidrs in cidrs_by_path.items():
        for index, cidr in enumerate(cidrs):
            if isinstance(cidr, str):  # the keyword "node", which has no family
                continue
            if cidr.family not in spec.families:
                entry = cidr.address if path in ("dns.resolvers", "routing.replyVia") else cidr
                message = f'{entry} is IPv{cidr.family}, but the "families" field does not include ipv{cidr.family}'
                hint = f'remove the entry, or add ipv{cidr.family} to "families"'
                yield Conflict(f"{path}[{index}]", message, hint, involved=(_strip_index(path), "families"))


PROFILE_HINT = "remove this field, or set profile to meshnet"


def command_line_hint(conflict: Conflict) -> str:
    """Return the conflict's hint, worded for a spec that was built from command-line flags."""
    if conflict.hint == PROFILE_HINT:
        return "remove this option, or use --profile meshnet (MESHNET_PROFILE)"
    return conflict.hint


def _check_istio_profile(spec: Spec) -> Iterator[Conflict]:
    """Report settings that the istio profile cannot implement, so that they are not silently ignored."""
    if spec.profile != "istio":
        return
    hint = PROFILE_HINT
    needs_route_localnet = spec.inbound.connect_to == "loopback" and spec.inbound.original_source
    unsupported = (
        ("sidecar.mark", spec.sidecar.mark is not None, "identifies the sidecar only by uid and gid"),
        ("inbound.excludeSources", bool(spec.inbound.exclude_sources), "does not match on client addresses"),
        ("inbound.ownPod", not spec.inbound.own_pod, "always intercepts the sidecar's connections to its own pod"),
        ("inbound.connectTo", needs_route_localnet, "cannot route replies from 127.0.0.1 when originalSource is true"),
        ("inbound.refuseClosedPorts", spec.inbound.refuse_closed_ports, "lets the proxy accept every connection"),
        ("outbound.udpPort", spec.outbound.udp_port is not None, "intercepts UDP only for DNS"),
        ("outbound.otherwise", spec.outbound.otherwise != "direct", "never rejects traffic"),
        ("outbound.excludeUsers", bool(spec.outbound.exclude_users), "excludes only the sidecar's user"),
        ("outbound.loopbackPorts", bool(spec.outbound.loopback_ports), "does not match loopback traffic by port"),
        ("passthrough.ipv4", not LOOPBACK[4].covers(spec.passthrough.ipv4), "needs an address in 127.0.0.0/8"),
        ("interfaces.networks", bool(spec.interfaces.networks), "has no per-interface networks"),
        ("inbound.udpPort", spec.inbound.udp_port is not None, "intercepts UDP only for DNS"),
        ("outbound.mode", spec.outbound.mode == "tproxy", "intercepts outbound traffic only with REDIRECT"),
        ("outbound.users", spec.outbound.users != "*", "selects processes only by group"),
        ("outbound.cgroups", spec.outbound.cgroups != "*", "selects processes only by group"),
        ("outbound.originalSource", spec.outbound.original_source, "has no return path for outbound traffic"),
        ("routing.returnPath", spec.routing.return_path, "has no return path without interception"),
        ("routing.replyVia", bool(spec.routing.reply_via), "has no rules for backend servers"),
    )
    for path, is_set, reason in unsupported:
        if is_set:
            yield Conflict(
                path, f"not supported by the istio profile, which {reason}", hint, involved=(path, "profile")
            )
    if spec.inbound.original_source and spec.inbound.mode == "redirect":
        message = "the istio profile preserves the client's address only in tproxy mode"
        hint = "set inbound.mode to tproxy, or set this field to false, or use the meshnet profile"
        yield Conflict(
            "inbound.originalSource", message, hint, involved=("inbound.originalSource", "inbound.mode", "profile")
        )


CHECKS = (
    _check_sidecar_identity,
    _check_inbound_port_range,
    _check_connect_to,
    _check_closed_ports,
    _check_marks,
    _check_listener_ports,
    _check_loopback_ports,
    _check_client_address,
    _check_interfaces,
    _check_reject_with_guests,
    _check_networks,
    _check_ineffective_cidrs,
    _check_families,
    _check_istio_profile,
)
