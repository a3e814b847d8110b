"""Find what keeps ``action: proxy`` and ``to.domains`` from working on this host."""

from __future__ import annotations

from collections.abc import Iterator

from meshnet.checks.lockout import REMOTE_CLIENTS
from meshnet.checks.loops_and_leaks import WEB_PORT, flow_of, process_name
from meshnet.core.compiler.intent.host import own_proxy
from meshnet.core.kernel.link_settings import read_link
from meshnet.core.kernel.netlink.interfaces import read_interfaces
from meshnet.core.kernel.netlink.rtnetlink import route_to
from meshnet.core.model.captures import Addresses
from meshnet.core.model.cidr import Cidr
from meshnet.core.model.errors import UsageError
from meshnet.core.model.flow import Flow
from meshnet.core.model.host_spec import HostSpec
from meshnet.core.model.name_policy import SenderGroup
from meshnet.core.model.own_proxy import DNS_PORT
from meshnet.core.model.proxy_address import parse_proxy_url
from meshnet.core.model.text import printable
from meshnet.core.model.value import replace
from meshnet.host.combined_specs import CombinedSpecs
from meshnet.host.health.lookup_services import NSCD_SOCKET as NSCD_SOCKET
from meshnet.host.health.lookup_services import NSS_CONFIG as NSS_CONFIG
from meshnet.host.health.lookup_services import RESOLVED_SOCKET as RESOLVED_SOCKET
from meshnet.host.user_files import spec_directory

DISTANT_ADDRESSES = {4: (31 << 24 | 1, 95 << 24 | 1, 159 << 24 | 1), 6: (0x2400 << 112 | 1, 0x2C00 << 112 | 1)}
"""Public addresses whose routes show the way to the internet. Documentation ranges may be this host's own networks."""
OTHER_RANGES = {4: "198.19.0.0/16 or 240.0.0.0/15", 6: "2001:2:0:1::/64"}
LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")


def own_proxy_warnings(combined: CombinedSpecs) -> Iterator[str]:
    for spec in combined.new:
        if not (isinstance(spec, HostSpec) and spec.uses_own_proxy):
            continue
        groups = combined.policy.proxies[spec.name].groups()
        with_names = [group for group in groups if group.uses_names]
        yield from _password_files(spec)
        yield from _hidden_domains(spec, own_proxy(spec, combined.facts).groups())
        if spec.upstreams and not all(group.is_local for group in groups):
            yield from _bridged_neighbours(combined, spec)
        if with_names:
            for cidr in spec.names.cidrs:
                yield from _range_in_use(combined, cidr)
        if any(group.is_local for group in groups):
            yield from _loops(combined, spec, groups)
        if any(group.is_local for group in with_names):
            yield from _missing_route(spec)


def _password_files(spec: HostSpec) -> Iterator[str]:
    from meshnet.host.upstream_passwords import upstream_address

    directory = spec_directory(spec.source.file)
    for upstream in spec.upstreams:
        try:
            upstream_address(upstream, directory, {})
        except UsageError as error:
            yield f"{error.message}, so the upstream's connections will be refused; {error.hint}"
            continue
        if upstream.password_file and (path := directory / upstream.password_file).stat().st_mode & 0o004:
            yield f"every user can read the password in {printable(str(path), 200)}. Set its mode to 600"


def _hidden_domains(spec: HostSpec, groups: tuple[SenderGroup, ...]) -> Iterator[str]:
    """A rule for ``any`` takes every name, so the domains of a later rule never count."""
    reached = set()
    for group in groups:
        for rule in group.rules:
            reached.add(rule.origin)
            if rule.takes_every_name:
                break
    for index, written in enumerate(spec.rules):
        origin = f"rules[{index}]"
        if written.to.has_domains and origin not in reached:
            place = ": ".join(filter(None, (spec.source.location(origin), origin)))
            yield f"{place}: its domains have no effect; move it before the rules for any address, or remove it"


def _bridged_neighbours(combined: CombinedSpecs, spec: HostSpec) -> Iterator[str]:
    """With br_netfilter, the rules also take traffic between the hosts on a bridge, which an upstream can't reach."""
    bridges = (link for link in read_interfaces() if link.kind == "bridge")
    filtered = {bridge.name: read_link(combined.namespace, bridge).bridge_netfilter for bridge in bridges}
    with_upstream = {f"rules[{index}]" for index, rule in enumerate(spec.rules) if rule.via}
    macs = [capture.selector.macs[0] for _, capture in combined.captures(only_new=True) if capture.selector.macs]
    for network in combined.attached:
        cidr = network.cidr
        if cidr.family not in filtered.get(network.link, ()):
            continue
        neighbours = Flow("in", cidr.family, "tcp", cidr.last - 1, cidr.last - 2, port=WEB_PORT, interface=network.link)
        predictions = (combined.predict(replace(neighbours, forwarded=True, mac=mac)) for mac in (None, *macs))
        reasons = (prediction.reason for prediction in predictions if prediction.spec == spec.name)
        if rule := next((reason for reason in reasons if reason in with_upstream), ""):
            yield (
                f"{rule} of {spec.name} also sends the traffic between hosts on {printable(network.link)} to the "
                "upstream, because br_netfilter is on. "
                f'Before it, add `{{to: {{cidrs: ["{cidr}"]}}, action: direct}}`. '
                "`meshnet up … --print-spec` shows the spec for flags"
            )


def _range_in_use(combined: CombinedSpecs, cidr: Cidr) -> Iterator[str]:
    """Programs such as sing-box and mihomo hand out the same addresses, and give them to a TUN device."""
    family = cidr.family
    synthetic = Addresses.of((cidr,))
    if family not in combined.facts.families:
        return
    subnets = [
        own for own in combined.addresses if Addresses.of((own.subnet,)) - synthetic != Addresses.of((own.subnet,))
    ]
    usual_routes = (route_to(family, address) for address in DISTANT_ADDRESSES[family])
    usual = {(route.device, route.gateway) for route in usual_routes if route}
    routes = (route_to(family, address) for address in (cidr.network + 1, cidr.last - 1))
    devices = [route.device for route in routes if route and (route.device, route.gateway) not in usual]
    if users := [*(own.link for own in subnets), *devices]:
        yield (
            f"{printable(users[0] or 'a route')} uses addresses in {cidr}, which meshnet gives to names, so "
            "the selected clients can't reach them. "
            f"Set names.ipv{family} to a free range, such as {OTHER_RANGES[family]}"
        )


def _loops(combined: CombinedSpecs, spec: HostSpec, groups: tuple[SenderGroup, ...]) -> Iterator[str]:
    """The proxy relies on a local upstream and on the host's resolver, so the rules must not send those back to it."""
    addresses = (parse_proxy_url(upstream.url) for upstream in spec.upstreams)
    served = {("tcp", address.port): WEB_PORT for address in addresses if address.host in LOCAL_HOSTS} | {
        ("udp", DNS_PORT): DNS_PORT
    }
    if not any((listener.transport, listener.port) in served for listener in combined.listeners):
        return
    captures = next(spec_captures for spec_captures in combined.lists if spec_captures.name == spec.name)
    for listener in combined.owned_listeners:
        port = served.get((listener.transport, listener.port))
        if port is None:
            continue
        prediction = combined.predict(flow_of(listener, captures, 4, REMOTE_CLIENTS[4], port))
        if prediction.spec == spec.name and prediction.port in {group.port for group in groups}:
            uid = listener.process.uid if listener.process else listener.uid
            remedy = f"Add {uid} to proxy.users" if uid else "Run it as a user of its own, and add that to proxy.users"
            kind = "DNS" if port == DNS_PORT else "proxy"
            yield f"{kind} loop: {spec.name} also selects {process_name(listener)}, which its proxy relies on. {remedy}"


def _missing_route(spec: HostSpec) -> Iterator[str]:
    if route_to(4, spec.names.cidrs[0].network + 1) is None and route_to(4, REMOTE_CLIENTS[4]) is None:
        yield (
            "this host has no default route now, and without a route local programs can't connect to names. "
            f"If it never gets one, route {spec.names.cidrs[0]} to any interface but lo"
        )
