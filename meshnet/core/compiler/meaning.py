"""Predict what a spec does with a flow (the first packet of a connection), without generating rules.

A Prediction holds the expected result and the spec field responsible for it. "direct" means not intercepted. ``meshnet
verify`` compares predictions with what the kernel really does. This module deliberately shares no code with the
compiler passes, so that it can catch their bugs.

A flow in the state INVALID or UNTRACKED is a single packet without a conntrack entry. It is predicted only where the
seal decides: under ``Host`` specs, and for the local senders of a spec with ``outbound.otherwise: reject``.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from functools import partial
from itertools import takewhile
from operator import is_not

from meshnet.core.model.captures import Capture, CaptureList, Destinations, Fork, Selector, SenderTree
from meshnet.core.model.cidr import LINK_LOCAL, LOCALHOST, LOOPBACK, MULTICAST, Cidr, Family
from meshnet.core.model.flow import Flow, Prediction
from meshnet.core.model.intent import Intent
from meshnet.core.model.names import SIDECAR_AGENT_PORTS
from meshnet.core.model.ports import PortRange
from meshnet.core.model.ranges import Ranges
from meshnet.core.model.spec import Passthrough, Spec
from meshnet.core.model.value import replace

NOT_CAPTURED = Prediction("direct", "rules")
WITHOUT_ENTRY = ("INVALID", "UNTRACKED")


def predict(spec: Spec, flow: Flow) -> Prediction:
    """Return the expected result for a flow. The spec must already have been through ``pipeline.resolve``."""
    first_packet = _predict_first_packet(spec, flow)
    if flow.state == "INVALID" and flow.direction == "in" and spec.drop_invalid:
        return Prediction("dropped", "dropInvalid")
    is_sealed = spec.outbound.otherwise == "reject" and flow.direction == "out"
    is_selected = first_packet.disposition in ("outbound-proxy", "dns-proxy", "rejected")
    if flow.state in WITHOUT_ENTRY and is_sealed and is_selected:
        return Prediction("dropped", first_packet.reason)
    return first_packet


def _predict_first_packet(spec: Spec, flow: Flow) -> Prediction:
    if flow.direction == "in" and any(
        LOOPBACK[flow.family].contains(flow.family, address) for address in (flow.source, flow.destination)
    ):
        # External packets with a loopback address are dropped, by the kernel or by a rule.
        return Prediction("dropped", "inbound.connectTo")
    if _leaks_passthrough(spec, flow):
        return Prediction("dropped", f"passthrough.ipv{flow.family}")
    if spec.has_guests_before_exclusions and _is_from_guest(spec, flow):
        return _predict_guest(spec, flow)
    for index, name in enumerate(spec.interfaces.exclude):
        if _interface_matches(name, flow.interface):
            return Prediction("direct", f"interfaces.exclude[{index}]")
    return _predict_incoming(spec, flow) if flow.direction == "in" else _predict_outgoing(spec, flow)


def predict_intent(intent: Intent, flow: Flow) -> Prediction:
    """Return the expected result for a flow under all specs of a namespace."""
    by_sidecar = predict(intent.sidecar, flow) if flow.family in intent.sidecar_families else NOT_CAPTURED
    if by_sidecar.disposition == "dropped":
        return by_sidecar
    lists = [spec for spec in intent.captures if flow.family in spec.families]
    if flow.state in WITHOUT_ENTRY:
        return _predict_without_entry(lists, flow) or (NOT_CAPTURED if lists else by_sidecar)
    decisions = _decisions(lists, flow)
    for name, capture in decisions:
        if capture.action == "reject":
            return Prediction("rejected", capture.origin, name)
    for spec in lists:
        if (proxy := _first_match(spec.proxy, flow)) and by_sidecar.disposition == "direct":
            return Prediction("direct", proxy.origin, spec.name)
    for name, capture in decisions:
        if capture.action == "forward":
            address = next(cidr.network for cidr in capture.addresses if cidr.family == flow.family)
            hairpin = capture.hairpin is not None and _in_ranges(capture.hairpin.ranges(flow.family), flow.source)
            return Prediction("redirected", capture.origin, name, capture.port or flow.port, address, hairpin)
        if capture.is_proxied and not any(_first_match(spec.proxy, flow) for spec in lists):
            return Prediction(capture.role, capture.origin, name, leaf_of(capture.listeners or capture.port, flow))
    if by_sidecar.disposition != "direct" or not intent.captures:
        return by_sidecar
    return next((Prediction("direct", capture.origin, name) for name, capture in decisions), NOT_CAPTURED)


def _decisions(lists: list[CaptureList], flow: Flow) -> list[tuple[str, Capture]]:
    """Return the capture that decides in each spec. Arriving traffic gets an exit only if no proxy takes it first."""
    unrouted = [_first_match((*spec.proxy, *spec.captures), flow) for spec in lists]
    proxy = next((capture for capture in unrouted if capture and capture.is_proxied), None)
    decisions = []
    for spec, capture in zip(lists, unrouted, strict=True):
        earlier = takewhile(partial(is_not, capture), spec.captures) if capture and capture.action == "reject" else ()
        exemptions = [capture for capture in earlier if capture.selector.exits and selects(capture.selector, flow)]
        if not (proxy and proxy.is_own_proxy):  # which looks at the route itself
            exemptions = [exemption for exemption in exemptions if not proxy and _has_exit(exemption.selector, flow)]
        if capture:
            decisions.append((spec.name, next(iter(exemptions), capture)))
    return decisions


def _has_exit(selector: Selector, flow: Flow) -> bool:
    return flow.forwarded and any(_interface_matches(name, flow.exit) for name in selector.exits or ())


def _predict_without_entry(lists: list[CaptureList], flow: Flow) -> Prediction | None:
    """Such a packet can't be proxied, rejected or forwarded. The seal drops it instead of the first two."""
    # A segment that arrives for this host can't leave it, and may belong to one of its sockets.
    is_own = flow.direction == "in" and not flow.forwarded
    is_exempt = is_own and (flow.state == "INVALID" or (flow.family, flow.transport) == (6, "icmp"))
    is_from_proxy = any(_first_match(spec.proxy, flow) for spec in lists)
    direct = None
    for spec in lists:
        capture = _first_match((*spec.proxy, *spec.captures), flow)
        if capture is None or not spec.is_sealed:
            continue
        is_bound = capture.is_bound and any(map(_takes_local_traffic, spec.captures))
        needs_entry = is_bound or capture.action == "reject" or (capture.is_proxied and not is_from_proxy)
        if needs_entry and not is_exempt:
            return Prediction("dropped", capture.origin, spec.name)
        direct = direct or Prediction("direct", capture.origin, spec.name)
    return direct


def _takes_local_traffic(capture: Capture) -> bool:
    return capture.selector.direction == "out" and capture.action != "direct"


def _first_match(captures: Iterable[Capture], flow: Flow) -> Capture | None:
    matching = (capture for capture in captures if not capture.selector.exits and selects(capture.selector, flow))
    return next(matching, None)


def selects(selector: Selector, flow: Flow) -> bool:
    if selector.direction != flow.direction or (flow.direction, flow.interface) == ("in", "lo"):
        return False
    return _is_sender(selector, flow) and _is_traffic(selector, flow) and _is_in_tree(selector, flow)


def _is_sender(selector: Selector, flow: Flow) -> bool:
    interfaces = selector.interfaces
    return (
        (selector.macs is None or flow.mac in selector.macs)
        and (selector.sources is None or _in_ranges(selector.sources.ranges(flow.family), flow.source))
        and (interfaces is None or any(_interface_matches(name, flow.interface) for name in interfaces))
        and (selector.users is None or _in_ranges(selector.users, flow.uid))
        and (selector.groups is None or _in_ranges(selector.groups, flow.gid))
        and (selector.cgroups is None or any(f"{flow.cgroup}/".startswith(f"{path}/") for path in selector.cgroups))
        and (selector.marks is None or any(mark.matches(flow.mark) for mark in selector.marks))
    )


def _is_traffic(selector: Selector, flow: Flow) -> bool:
    return (
        (selector.transports is None or flow.transport in selector.transports)
        and (selector.ports is None or _in_ranges(selector.ports, flow.port))
        and (selector.destinations is None or _is_destination(selector.destinations, flow))
    )


def _is_in_tree(selector: Selector, flow: Flow) -> bool:
    if selector.among and leaf_of(selector.among.tree, flow) != selector.among.leaf:
        return False
    return not any(_is_sender(excluded, flow) for excluded in selector.unless or ())


def leaf_of(tree: SenderTree, flow: Flow) -> int:
    """Return the number that a tree gives the sender of a flow."""
    while isinstance(tree, Fork):
        tree = next((subtree for selector, subtree in tree.branches if _is_sender(selector, flow)), tree.otherwise)
    return tree


def _is_destination(destinations: Destinations, flow: Flow) -> bool:
    if _in_ranges(destinations.listed.ranges(flow.family), flow.destination):
        return True
    if (flow.family, flow.destination) == (4, 0xFFFFFFFF):
        return destinations.broadcast
    if MULTICAST[flow.family].contains(flow.family, flow.destination):
        return False
    is_own = flow.interface == "lo" if flow.direction == "out" else not flow.forwarded
    if is_own:
        return destinations.own
    return flow.family in destinations.remote and not LINK_LOCAL[flow.family].contains(flow.family, flow.destination)


def _in_ranges(ranges: Ranges, number: int | None) -> bool:
    if number is None:
        return False
    position = bisect_right(ranges, (number + 1,))
    return position > 0 and number <= ranges[position - 1][1]


def _leaks_passthrough(spec: Spec, flow: Flow) -> bool:
    """Return whether a passthrough address that could be another host's appears on an interface other than ``lo``."""
    address = spec.passthrough.for_family(flow.family)
    if LOOPBACK[flow.family].covers(address) or address == Passthrough().ipv6 or flow.interface == "lo":
        return False
    addresses = (flow.source, flow.destination) if flow.direction == "in" else (flow.source,)
    return spec.inbound.uses_passthrough and address.network in addresses


def _predict_incoming(spec: Spec, flow: Flow) -> Prediction:
    """Predict the result for a flow that enters the pod.

    Guests are VMs or containers behind one of the pod's interfaces. Their traffic usually follows the outbound rules.
    """
    if _is_from_guest(spec, flow):
        return _predict_guest(spec, flow)
    for network in spec.interfaces.networks:
        cidrs = [cidr for cidr in network.cidrs if cidr.family == flow.family]
        if not cidrs or not _interface_matches(network.interface, flow.interface):
            continue
        if not _contains_address(cidrs, flow.family, flow.destination):
            return _predict_guest(spec, flow)
        # This guest is connecting to its own subnet. DNS capture still applies, but other traffic counts as inbound.
        is_excluded = _predict_exclusion(spec, flow) is not None
        if flow.transport == "udp" and not is_excluded and (dns_prediction := _predict_dns(spec, flow)):
            return dns_prediction
    if flow.transport == "udp":
        return _predict_inbound_udp(spec, flow)
    prediction = _predict_inbound_proxy(spec, flow)
    is_refused = spec.inbound.refuse_closed_ports and flow.to_closed_port and not flow.forwarded
    if is_refused and prediction.disposition == "inbound-proxy":
        return Prediction("rejected", "inbound.refuseClosedPorts")
    return prediction


def _is_from_guest(spec: Spec, flow: Flow) -> bool:
    return flow.direction == "in" and any(_interface_matches(name, flow.interface) for name in spec.interfaces.guest)


def _predict_guest(spec: Spec, flow: Flow) -> Prediction:
    if spec.inbound.has_istio_proxy:  # only outbound.cidrs counts
        spec = replace(spec, outbound=replace(spec.outbound, ports=()))
    elif prediction := _predict_exclusion(spec, flow) or _predict_dns(spec, flow):
        return prediction
    if spec.outbound.mode == "tproxy" and not flow.forwarded:  # one of the gateway's own services
        return Prediction("direct", "outbound.mode")
    return _predict_outbound_proxy(spec, flow)


def _predict_inbound_udp(spec: Spec, flow: Flow) -> Prediction:
    inbound = spec.inbound
    if inbound.mode == "none" or inbound.udp_port is None:
        return Prediction("direct", "inbound.mode")
    if flow.forwarded or _is_for_a_group(flow):
        return Prediction("direct", "inbound.udpPort")
    if _contains_address(inbound.excluded_cidrs, flow.family, flow.source):
        return Prediction("direct", "inbound.excludeSources")
    if _contains_port(inbound.exclude_ports, flow.port):
        return Prediction("direct", "inbound.excludePorts")
    intercepted = inbound.udp_ports == "*" or _contains_port(inbound.udp_ports, flow.port)
    return Prediction("inbound-proxy" if intercepted else "direct", "inbound.udpPorts")


def _predict_other_service(spec: Spec, flow: Flow) -> Prediction | None:
    """Return a "direct" prediction if ``outbound.users`` or ``outbound.cgroups`` doesn't select the sender."""
    users, cgroups = spec.outbound.users, spec.outbound.cgroups
    if users != "*" and not any(
        flow.uid is not None and not isinstance(ids, str) and ids.covers(flow.uid) for ids in users
    ):
        return Prediction("direct", "outbound.users")
    parts = (flow.cgroup or "").split("/")
    if cgroups != "*" and not any("/".join(parts[:depth]) in cgroups for depth in range(1, len(parts) + 1)):
        return Prediction("direct", "outbound.cgroups")
    return None


def _is_for_a_group(flow: Flow) -> bool:
    is_broadcast = flow.family == 4 and flow.destination == 0xFFFFFFFF
    return flow.transport == "udp" and (is_broadcast or MULTICAST[flow.family].contains(flow.family, flow.destination))


def _predict_outgoing(spec: Spec, flow: Flow) -> Prediction:
    """Predict the result for a flow that a process in the pod sends."""
    # The sidecar connects to the application from the passthrough address, such as 127.0.0.6.
    passthrough_source = spec.passthrough.for_family(flow.family)
    intercepts_inbound = spec.inbound.mode != "none" and spec.inbound.ports != ()
    has_passthrough = spec.inbound.uses_passthrough
    if has_passthrough and flow.interface == "lo" and passthrough_source.contains(flow.family, flow.source):
        return Prediction("direct", f"passthrough.ipv{flow.family}")
    if (
        intercepts_inbound
        and spec.inbound.original_source
        and flow.transport == "tcp"
        and _has_mark(spec, flow, spec.marks.inbound)
    ):
        return Prediction("direct", "inbound.originalSource")
    if _is_istio_validation(spec, flow):
        return Prediction("inbound-proxy", "inbound.validationPort")
    sidecar_field = _matching_sidecar_field(spec, flow)  # such as sidecar.uids, if the sender is the sidecar
    is_to_own_pod = flow.interface == "lo" and not LOOPBACK[flow.family].contains(flow.family, flow.destination)
    if sidecar_field and is_to_own_pod and spec.inbound.redirects_own_pod_like_istio:
        return _predict_own_pod_exclusion(spec, flow) or _predict_istio_own_pod(spec, flow)
    if sidecar_field and is_to_own_pod and intercepts_inbound and spec.inbound.own_pod:
        return _predict_own_pod_exclusion(spec, flow) or _predict_inbound_proxy(spec, flow)
    if spec.inbound.has_istio_proxy and spec.outbound.otherwise == "direct" and _predict_dns(spec, flow):
        spec = replace(spec, outbound=replace(spec.outbound, exclude_cidrs=()))
    if excluded := _predict_exclusion(spec, flow):
        return excluded
    if sidecar_field:
        return Prediction("direct", sidecar_field)
    return _predict_other_service(spec, flow) or _predict_application(spec, flow)


def _predict_own_pod_exclusion(spec: Spec, flow: Flow) -> Prediction | None:
    """Apply the exclusions to an own-pod connection. Fewer of them count for Istio's proxy."""
    if spec.inbound.has_istio_proxy:
        ports = spec.outbound.exclude_ports if spec.inbound.mode == "redirect" else ()
        spec = replace(spec, outbound=replace(spec.outbound, exclude_cidrs=(), exclude_ports=ports))
    return _predict_exclusion(spec, flow)


def _predict_istio_own_pod(spec: Spec, flow: Flow) -> Prediction:
    """Predict an own-pod connection of Istio's proxy in REDIRECT mode. The inbound lists count only for its ports."""
    if flow.port == 53 and spec.dns.capture != "off":
        return Prediction("direct", "dns.capture")
    as_inbound = _predict_inbound_proxy(spec, flow)
    is_to_application = flow.transport == "tcp" and flow.port not in (spec.inbound.tunnel_port, *SIDECAR_AGENT_PORTS)
    if is_to_application and as_inbound.disposition == "direct":
        return Prediction("inbound-proxy", "inbound.ownPod")
    return as_inbound


def _predict_application(spec: Spec, flow: Flow) -> Prediction:
    """Predict the result for a local flow that no exclusion covers."""
    if spec.outbound.groups != "*" and flow.gid not in spec.outbound.groups:
        return _predict_rejection(spec, flow) or Prediction("direct", "outbound.groups")
    if dns_prediction := _predict_dns(spec, flow):
        return dns_prediction
    if flow.interface == "lo":
        return _predict_loopback(spec, flow)
    prediction = _predict_outbound_proxy(spec, flow)
    if prediction.disposition == "outbound-proxy":
        return prediction
    return _predict_rejection(spec, flow) or prediction


def _is_istio_validation(spec: Spec, flow: Flow) -> bool:
    """Return whether the flow is the test connection of Istio's istio-validation container."""
    is_sidecar = flow.uid in spec.sidecar.uids or flow.gid in spec.sidecar.gids
    is_to_target = Passthrough().for_family(flow.family).contains(flow.family, flow.destination)
    return is_sidecar and is_to_target and (flow.transport, flow.port) == ("tcp", spec.inbound.validation_port)


def _predict_rejection(spec: Spec, flow: Flow) -> Prediction | None:
    """Apply ``outbound.otherwise``, the spec's policy for flows that are not intercepted.

    Returns a "rejected" prediction, or None if the flow is allowed. Traffic on ``lo`` is always allowed.
    """
    if spec.outbound.otherwise == "direct" or flow.interface == "lo":
        return None
    return Prediction("rejected", "outbound.otherwise")


def _predict_inbound_proxy(spec: Spec, flow: Flow) -> Prediction:
    """Predict whether the inbound listener intercepts a flow."""
    inbound = spec.inbound
    if flow.transport != "tcp" or inbound.mode == "none":
        return Prediction("direct", "inbound.mode")
    if _contains_address(inbound.excluded_cidrs, flow.family, flow.source):
        return Prediction("direct", "inbound.excludeSources")
    if flow.port == inbound.tunnel_port:
        return Prediction("direct", "inbound.tunnelPort")
    if _contains_port(inbound.exclude_ports, flow.port):
        return Prediction("direct", "inbound.excludePorts")
    intercepted = inbound.ports == "*" or _contains_port(inbound.ports, flow.port)
    return Prediction("inbound-proxy" if intercepted else "direct", "inbound.ports")


def _predict_exclusion(spec: Spec, flow: Flow) -> Prediction | None:
    """Return a "direct" prediction if an outbound exclusion covers the flow, or None."""
    outbound = spec.outbound
    has_port = flow.transport != "icmp"
    if has_port and _contains_port(outbound.exclude_ports, flow.port):
        return Prediction("direct", "outbound.excludePorts")
    if _contains_address(outbound.exclude_cidrs, flow.family, flow.destination):
        return Prediction("direct", "outbound.excludeCidrs")
    if flow.gid is not None and flow.gid in outbound.exclude_groups:
        return Prediction("direct", "outbound.excludeGroups")
    for index, entry in enumerate(outbound.exclude_users):
        port_matches = entry.ports == "*" or (has_port and _contains_port(entry.ports, flow.port))
        user_matches = flow.uid is not None and any(ids.first <= flow.uid <= ids.last for ids in entry.uids)
        if user_matches and port_matches and entry.transport in ("all", flow.transport):
            return Prediction("direct", f"outbound.excludeUsers[{index}]")
    return None


def _predict_dns(spec: Spec, flow: Flow) -> Prediction | None:
    """Return a "dns-proxy" prediction if DNS capture covers the flow, or None."""
    if spec.dns.capture == "off" or flow.port != 53 or _contains_port(spec.outbound.exclude_ports, 53):
        return None
    if flow.direction == "in" and spec.inbound.has_istio_proxy:  # from a guest
        return None
    if spec.dns.capture == "all" or _contains_address(spec.dns.resolvers, flow.family, flow.destination):
        return Prediction("dns-proxy", "dns.capture")
    return None


def _predict_loopback(spec: Spec, flow: Flow) -> Prediction:
    """Predict the result for a flow on ``lo``. Such a flow is intercepted in only two cases.

    - It goes to localhost, on a port listed in ``loopbackPorts``.
    - It goes to a loopback address that is listed in ``cidrs`` and not excluded by ``loopbackCidr``.
    """
    outbound = spec.outbound
    if outbound.mode == "none" or not _has_outbound_listener(spec, flow):
        return Prediction("direct", "outbound.loopbackCidr")
    if flow.destination == LOCALHOST[flow.family].network and _contains_port(outbound.loopback_ports, flow.port):
        return Prediction("outbound-proxy", "outbound.loopbackPorts")
    if outbound.cidrs == "*":
        return Prediction("direct", "outbound.loopbackCidr")
    intercepted_cidrs = [cidr for cidr in outbound.cidrs if LOOPBACK[cidr.family].covers(cidr)]
    is_excluded = outbound.loopback_cidr.contains(flow.family, flow.destination)
    if not is_excluded and _contains_address(intercepted_cidrs, flow.family, flow.destination):
        return Prediction("outbound-proxy", "outbound.cidrs")
    return Prediction("direct", "outbound.loopbackCidr")


def _predict_outbound_proxy(spec: Spec, flow: Flow) -> Prediction:
    """Predict whether the outbound listener intercepts a flow that no exclusion covers."""
    outbound = spec.outbound
    if outbound.mode == "none" or not _has_outbound_listener(spec, flow):
        return Prediction("direct", "outbound.mode")
    if outbound.mode == "tproxy" and _is_for_a_group(flow):
        return Prediction("direct", "outbound.mode")
    if _contains_port(outbound.ports, flow.port):
        return Prediction("outbound-proxy", "outbound.ports")
    if outbound.cidrs == "*":
        return Prediction("outbound-proxy", "outbound.cidrs")
    non_loopback_cidrs = [cidr for cidr in outbound.cidrs if not LOOPBACK[cidr.family].covers(cidr)]
    intercepted = _contains_address(non_loopback_cidrs, flow.family, flow.destination)
    return Prediction("outbound-proxy" if intercepted else "direct", "outbound.cidrs")


def _has_outbound_listener(spec: Spec, flow: Flow) -> bool:
    """Return whether the sidecar has an outbound listener for the flow's transport protocol."""
    return flow.transport == "tcp" or (flow.transport == "udp" and spec.outbound.udp_port is not None)


def _matching_sidecar_field(spec: Spec, flow: Flow) -> str:
    """Return the spec field that identifies the sender as the sidecar, such as "sidecar.uids[0]", or ""."""
    if spec.sidecar.mark is not None and _has_mark(spec, flow, spec.sidecar.mark):
        return "sidecar.mark"
    if flow.uid in spec.sidecar.uids:
        return f"sidecar.uids[{spec.sidecar.uids.index(flow.uid)}]"
    if flow.gid in spec.sidecar.gids:
        return f"sidecar.gids[{spec.sidecar.gids.index(flow.gid)}]"
    return ""


def _has_mark(spec: Spec, flow: Flow, mark: int) -> bool:
    return flow.mark & spec.marks.mask == mark


def _interface_matches(pattern: str, name: str) -> bool:
    """Return whether an interface name matches a pattern. A trailing + is a wildcard, as in iptables."""
    return name.startswith(pattern[:-1]) if pattern.endswith("+") else name == pattern


def _contains_port(ports: Iterable[PortRange], port: int) -> bool:
    return any(entry.first <= port <= entry.last for entry in ports)


def _contains_address(cidrs: Iterable[Cidr], family: Family, address: int) -> bool:
    return any(cidr.contains(family, address) for cidr in cidrs)
