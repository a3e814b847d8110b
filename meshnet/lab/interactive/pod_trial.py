"""Fit the lab to an ``Interception``: a request and a server for the ports and networks that it names."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from meshnet.core.compiler.meaning import predict
from meshnet.core.compiler.pipeline import resolve
from meshnet.core.model.cidr import Cidr, Family, format_address, parse_address
from meshnet.core.model.flow import Flow
from meshnet.core.model.ports import PortRange
from meshnet.core.model.spec import ALL, Spec
from meshnet.core.model.value import replace
from meshnet.lab.scenario import Application, ApplicationKind, Sidecar, SidecarKind, Step, Use, Variant
from meshnet.lab.spec_defaults import (
    application_ports,
    application_uid,
    each_port,
    intercepted_port,
    lab_facts,
    proxy_ports,
)
from meshnet.lab.testbed.topology import FAMILIES, Layout, address, is_free_interface_name, is_outside_address

MAX_EXAMPLES = 4
"""How many entries of one list get a suggested request."""
MAX_SERVED = 100
"""How many ports or networks get a server, beside those of the requests."""

PATHS = {
    "inbound-proxy": "through the proxy",
    "outbound-proxy": "through the proxy",
    "dns-proxy": "to a DNS proxy, which the lab doesn't run",
    "direct": "bypasses the proxy",
}


def fit_layout(spec: Spec, use: Use) -> Layout:
    """Return a network that has the node and the guest, if the spec needs them."""
    layout = Layout("node" if spec.inbound.excludes_node else "veth")
    if use == "gateway":
        interface = next(filter(is_free_interface_name, spec.interfaces.all_guests))
        return replace(layout, guest=True, guest_interface=interface)
    return layout


def fit_variant(spec: Spec, use: Use, proxy: SidecarKind, application: ApplicationKind) -> Variant:
    """Return the servers for a spec, and the requests to suggest. Each one's label says which way it should take."""
    families = FAMILIES if spec.families == "auto" else tuple(sorted(spec.families))
    resolved, _ = resolve(spec, lab_facts(spec))
    layout = fit_layout(spec, use)
    requests = [] if use == "gateway" else list(_inbound_requests(spec, families[0]))
    requests += _outbound_requests(resolved, use, families[0])
    if application == "echo":
        requests += _udp_requests(spec)
    steps = [
        replace(step, name=f"request {number}", label=_label(resolved, layout, step, families[0]))
        for number, step in enumerate(requests, start=1)
    ]
    ports = [step.port for step in steps if step.server_host == "pod"]
    if application == "echo":  # nginx needs a process for each port
        ports += _served_ports(application_ports(spec))
    taken = proxy_ports(spec)
    free_ports = tuple(port for port in dict.fromkeys([*ports, 80]) if port not in taken)
    return Variant(
        spec=spec,
        sidecar=Sidecar(proxy),
        application=Application(application, free_ports, uid=application_uid(spec)),
        families=families,
        steps=tuple(steps),
        remote_ports=(80, *_served_ports((*spec.outbound.ports, *spec.outbound.exclude_ports))),
        remote_networks=(*_listed_networks(spec)[:MAX_SERVED], *spec.outbound.exclude_cidrs[:MAX_SERVED]),
    )


def _inbound_requests(spec: Spec, family: Family) -> Iterator[Step]:
    """Yield one that the proxy should get, and then one for each other port or client that the spec names."""
    inbound = spec.inbound
    first = Step("inbound", origin=_ordinary_client(spec, family), port=intercepted_port(spec))
    yield first
    taken = proxy_ports(spec)
    for ports in application_ports(spec)[: 3 * MAX_EXAMPLES]:
        if ports in spec.outbound.loopback_ports:
            yield Step("local", origin="pod", target="loopback", port=ports.first)
        elif ports.first not in taken:
            yield replace(first, port=ports.first)
    if inbound.excludes_node:
        yield replace(first, origin="node")
    for source in _example_addresses(inbound.excluded_cidrs):
        yield replace(first, origin=source)


def _ordinary_client(spec: Spec, family: Family) -> str:
    """Return a sender that the spec doesn't exclude. If the spec expects a load balancer, return one of those."""
    candidates = ["client", address("remote", family)]
    if spec.inbound.trusted_peers and not _contains(spec.inbound.trusted_peers, address("client", family)):
        candidates[:0] = _example_addresses(spec.inbound.trusted_peers)
    for candidate in candidates:
        if not _contains(spec.inbound.excluded_cidrs, address(candidate, family)):
            return candidate
    return "client"


def _outbound_requests(spec: Spec, use: Use, family: Family) -> Iterator[Step]:
    """Yield one that the proxy should get, and then one for each other port or network that the spec names."""
    outbound = spec.outbound
    if not outbound.active and outbound.otherwise == "direct":
        return
    listed = _example_addresses(sorted(_listed_networks(spec), key=lambda cidr: cidr.family != family))
    excluded_ports = set(each_port(outbound.exclude_ports))
    port = next((port for port in (80, 8080, 49152) if port not in excluded_ports), 80)
    sender = Step("forwarded", origin="guest") if use == "gateway" else _selected_process(spec)
    first = replace(sender, target=listed[0] if listed else "remote", port=port)
    yield first
    for ports in outbound.ports[:MAX_EXAMPLES]:
        yield replace(first, target="remote", port=ports.first)
    for ports in outbound.exclude_ports[:MAX_EXAMPLES]:
        yield replace(first, port=ports.first)
    for target in (*listed, *_example_addresses(outbound.exclude_cidrs)):
        yield replace(first, target=target)


def _selected_process(spec: Spec) -> Step:
    """Return a step from a process whose traffic the spec selects. Without a uid, it runs as root."""
    outbound = spec.outbound
    ids = [users.first for users in outbound.users if not isinstance(users, str)]
    if outbound.groups != ALL:
        ids += outbound.groups
    is_root_excluded = any(users.covers(0) for entry in outbound.exclude_users for users in entry.uids)
    if is_root_excluded or 0 in (*spec.sidecar.uids, *spec.sidecar.gids, *outbound.exclude_groups):
        ids.append(application_uid(spec))
    return Step("outbound", origin="pod", uid=next(iter(ids), None), cgroup=next(iter(spec.cgroup_paths), ""))


def _udp_requests(spec: Spec) -> Iterator[Step]:
    if spec.outbound.active and spec.outbound.udp_port is not None and not spec.interfaces.all_guests:
        yield replace(_selected_process(spec), name="outbound UDP", target="remote", transport="udp")
    if spec.inbound.udp_active:
        listed = spec.inbound.udp_ports
        numbers = [80] if listed == ALL else [ports.first for ports in listed[:MAX_EXAMPLES]]
        for port in numbers:
            yield Step("inbound UDP", transport="udp", port=port)


def _label(spec: Spec, layout: Layout, step: Step, family: Family) -> str:
    """Return what the spec does with a request, such as ``inbound, bypasses the proxy (inbound.excludePorts)``."""
    family = step.family or family
    _, source = parse_address(address(step.origin, family))
    _, destination = parse_address(address(step.target, family))
    flow = Flow("in", family, step.transport, source=source, destination=destination, port=step.port, interface="eth0")
    if step.origin == "guest":
        flow = replace(flow, interface=layout.guest_interface, forwarded=True)
    elif step.origin == "pod":
        uid = step.uid or 0
        interface = "lo" if step.server_host == "pod" else "eth0"
        flow = replace(flow, direction="out", interface=interface, uid=uid, gid=uid, cgroup=step.cgroup)
    prediction = predict(spec, flow)
    path = PATHS.get(prediction.disposition, prediction.disposition)
    return f"{step.name}, {path} ({prediction.reason})"


def balancer_options(spec: Spec, step: Step, family: Family) -> list[str]:
    """Return the options with which curl plays the load balancer, if the proxy expects a header from this sender."""
    inbound = spec.inbound
    sender = address(step.origin, family)
    if not (step.is_from_outside and _contains(inbound.trusted_peers, sender)):
        return []
    _, source = parse_address(sender)
    _, pod = parse_address(address("pod", family))
    flow = Flow("in", family, "tcp", source=source, destination=pod, port=step.port, interface="eth0")
    resolved, _ = resolve(spec, lab_facts(spec))
    if predict(resolved, flow).disposition != "inbound-proxy":
        return []
    if inbound.client_address == "proxy-protocol":
        return ["--haproxy-protocol"]
    return ["-H", f"X-Forwarded-For: {address('remote', family)}"]


def _listed_networks(spec: Spec) -> tuple[Cidr, ...]:
    return () if spec.outbound.cidrs == ALL else spec.outbound.cidrs


def _example_addresses(networks: Iterable[Cidr]) -> list[str]:
    """Return an address in each of the first networks, except where the lab can't give it to a host outside."""
    examples = (format_address(cidr.family, min(cidr.network + 7, cidr.last)) for cidr in networks)
    return list(islice(filter(is_outside_address, examples), MAX_EXAMPLES))


def _contains(networks: Iterable[Cidr], host: str) -> bool:
    family, number = parse_address(host)
    return any(cidr.contains(family, number) for cidr in networks)


def _served_ports(ranges: Sequence[PortRange]) -> list[int]:
    """Return the ports of a list. If it has too many, the ends of each range come first."""
    ends = [port for ports in ranges for port in (ports.first, ports.last)]
    ports = dict.fromkeys([*ends, *islice(each_port(ranges), MAX_SERVED)])
    return list(ports)[:MAX_SERVED]
