"""Find ``forward`` rules that fail for clients on the server's own subnet, or whose ``hairpin`` has no effect.

The subnet is the ``attached`` network that contains ``address``. In IPv6, every prefix of that interface counts. With
``br_netfilter``, clients behind the same bridge port as the server also need that port in hairpin mode.
"""

from collections.abc import Iterator

from meshnet.checks.lockout import REMOTE_CLIENTS
from meshnet.core.compiler.meaning import selects
from meshnet.core.kernel.link_settings import is_sysctl_enabled
from meshnet.core.kernel.netlink.interfaces import read_interfaces
from meshnet.core.model.attached import AttachedNetwork, neighbour_networks
from meshnet.core.model.captures import Addresses, Capture, CaptureList
from meshnet.core.model.cidr import ADDRESS_BITS, Cidr
from meshnet.core.model.flow import Flow
from meshnet.core.model.observed.network import BRIDGE_SYSCTLS
from meshnet.core.model.text import printable
from meshnet.host.combined_specs import CombinedSpecs

MIN_HOST_BITS = 3
"""A smaller subnet has room only for this host and the server."""

ANY_PORT = 8765
MAX_TARGETS = 4


def hairpin_warnings(combined: CombinedSpecs) -> Iterator[str]:
    """Yield a message for each such rule of the new specs."""
    rules: dict[tuple[str, str], tuple[CaptureList, list[Capture]]] = {}
    for captures, capture in combined.captures(only_new=True):
        if capture.action == "forward":
            rules.setdefault((captures.name, capture.origin), (captures, []))[1].append(capture)
    for (name, origin), (captures, parts) in rules.items():
        if problem := _problem(combined, captures, parts):
            yield f"{origin} of {name} {problem}"
    servers = {server for _, (rule, *_) in rules.values() if rule.hairpin is not None for server in rule.addresses}
    yield from _bridge_warnings(combined, servers)


def _bridge_warnings(combined: CombinedSpecs, servers: set[Cidr]) -> Iterator[str]:
    """With br_netfilter, a translated packet is bridged, and a bridge sends nothing back through the same port."""
    bridges = {link.name: link for link in read_interfaces() if link.hairpin == "off"} if servers else {}
    for server in sorted(servers, key=str):
        for network in neighbour_networks(combined.attached, server):
            bridge = bridges.get(network.link)
            sysctl = BRIDGE_SYSCTLS[server.family]
            if bridge and (server.family in bridge.calls_iptables or is_sysctl_enabled(combined.namespace, sysctl)):
                yield (
                    f"br_netfilter is on for {printable(bridge.name)}, so hairpin fails for clients on the same bridge "
                    "port as the server, as behind one switch. Run `bridge link set dev PORT hairpin on` for that port"
                )


def _problem(combined: CombinedSpecs, captures: CaptureList, parts: list[Capture]) -> str:
    """Return what is wrong with the captures of one rule, or ""."""
    rule = parts[0]
    subnets = [
        (server, network) for server in rule.addresses for network in neighbour_networks(combined.attached, server)
    ]
    selected = [
        (server, network, flow)
        for server, network in subnets
        for capture in parts
        for flow in _neighbour_flows(combined, capture, network)
        if selects(capture.selector, flow)
    ]
    if rule.hairpin is None:
        for server, network, flow in selected:
            has_clients = network.is_shared and ADDRESS_BITS[server.family] - network.cidr.prefix >= MIN_HOST_BITS
            if has_clients and _is_decided_by(combined, flow, captures, rule):
                return (
                    f"also forwards clients in {network.cidr}. They will time out, because {server.address} answers "
                    "them directly. Add `hairpin: true` to the rule, so that they get this host's address"
                )
    elif not subnets:
        return (
            "has hairpin, but its address is on no network of this host's interfaces, so no client gets this host's "
            "address. Bring the server's interface up, and apply again or run `meshnet watch`"
        )
    elif not selected:
        network = subnets[0][1]
        return (
            f"has hairpin, but doesn't select the clients in {network.cidr}. To forward them too, add "
            f"{printable(network.link)} to from.interfaces, or widen from"
        )
    return ""


def _is_decided_by(combined: CombinedSpecs, flow: Flow, captures: CaptureList, rule: Capture) -> bool:
    prediction = combined.predict(flow)
    return (prediction.spec, prediction.reason) == (captures.name, rule.origin)


def _neighbour_flows(combined: CombinedSpecs, capture: Capture, network: AttachedNetwork) -> Iterator[Flow]:
    """Yield connections from a client in the network to the destinations of a capture."""
    selector = capture.selector
    family = network.cidr.family
    clients = Addresses.of((network.cidr,))
    clients -= clients - (selector.sources or clients)
    listed = selector.destinations.listed.ranges(family) if selector.destinations else ()
    own = [address.number for address in combined.addresses if address.family == family]
    port = selector.ports[0][0] if selector.ports else ANY_PORT
    mac = selector.macs[0] if selector.macs else None
    for _, source in clients.ranges(family)[:1]:
        for target in (*own[:MAX_TARGETS], *(first for first, _ in listed[:1]), REMOTE_CLIENTS[family]):
            is_remote = Addresses.of((Cidr(family, target, ADDRESS_BITS[family]),)) - combined.own != Addresses()
            for transport in selector.transports or ():
                yield Flow(
                    "in",
                    family,
                    transport,
                    source,
                    target,
                    port=port,
                    interface=network.link,
                    forwarded=is_remote,
                    mac=mac,
                )
