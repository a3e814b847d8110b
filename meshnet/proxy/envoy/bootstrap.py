"""Build the Envoy bootstrap configuration (v3 API) that matches a spec's netfilter rules.

The ``virtualInbound`` listener receives traffic to the pod, and ``virtualOutbound`` receives traffic from it. Both get
the original destination from the ``original_dst`` filter. If the spec preserves the client address, the
``original_src`` filter sets that address and the inbound mark on the connection to the application.

A *declared* port is an application port given with ``--http``, ``--http2`` or ``--tcp``. It gets a dedicated filter
chain and cluster. All other ports use the *passthrough* chain, which forwards plain TCP.

The listeners and clusters have these names:

- ``virtualInbound``: Accepts inbound traffic on port 15006. It is transparent in TPROXY mode, and has the
  ``original_src`` filter if the spec keeps the client's address.
- ``virtualOutbound``: Accepts outbound traffic on port 15001.
- ``inbound-80-ipv4`` and similar: Forwards to a declared port. HTTP ports get an access log, and with ``--http`` two
  more clusters for HTTP/2 (see ``http.py``).
- ``InboundPassthroughClusterIpv4``, ``…Ipv6``: Handles connections to undeclared ports. The source is 127.0.0.6 or
  ``::6``, unless the spec keeps the client's address.
- ``…FromPod``, ``…-from-pod``: The same for the pod's connections to itself, which can't be bound to ``lo``.
- ``…-link-local``: A chain that closes the IPv6 link-local connections that Envoy can't serve.
- ``PassthroughCluster``: Forwards outbound traffic, with ``sidecar.mark`` if the spec sets it.

For a ``Host`` spec, the listener for the first TCP port is ``virtualOutbound``, and the others are
``virtualOutbound-PORT``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Any, Literal, get_args

from meshnet.core.model.cidr import LINK_LOCAL, Family, parse_address, parse_cidr
from meshnet.core.model.errors import InvalidValue
from meshnet.core.model.host_spec import AnySpec
from meshnet.core.model.ports import parse_port
from meshnet.proxy.envoy.clusters import (
    IPPROTO_TCP,
    bind_to_lo,
    build_cluster,
    listener_keepalive,
    sidecar_mark,
    socket_address,
    socket_option,
    tcp_binding,
    upstream_keepalive,
)
from meshnet.proxy.envoy.filters import TYPE_URL_PREFIX as TYPE_URL_PREFIX
from meshnet.proxy.envoy.filters import (
    cidr_ranges,
    original_dst_filter,
    original_src_filter,
    tcp_proxy_filter,
)
from meshnet.proxy.envoy.http import http_clusters, http_filter
from meshnet.proxy.envoy.udp_listeners import check_udp_addresses, udp_listener, udp_routes
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.settings import OutboundListener, Settings, settings_from_spec

Config = dict[str, Any]

Protocol = Literal["http", "http2", "tcp"]
ClientHeader = Literal["nothing", "proxy-protocol", "x-forwarded-for"]

WILDCARD_ADDRESS: dict[Family, str] = {4: "0.0.0.0", 6: "::"}  # noqa: S104  intercepted traffic can have any destination
LOOPBACK: dict[Family, str] = {4: "127.0.0.1", 6: "::1"}
LOCALHOST = tuple(map(parse_cidr, ("127.0.0.0/8", "0.0.0.0/32", "::/127", "::ffff:0:0/96")))
"""The destinations with which a connection can reach a service on loopback."""

# From linux/tcp.h. Envoy takes socket options by number.
TCP_MAXSEG = 2


@dataclass(frozen=True, slots=True)
class DeclaredPort:
    """An application port with a known protocol. It gets a dedicated inbound filter chain."""

    port: int
    protocol: Protocol = "http"

    def __post_init__(self) -> None:
        if self.protocol not in get_args(Protocol):
            raise InvalidValue(f"invalid protocol {self.protocol} for port {self.port}", "use http, http2 or tcp")

    @property
    def is_http(self) -> bool:
        return self.protocol != "tcp"


@dataclass(frozen=True, slots=True)
class EnvoyOptions:
    """The inputs for an Envoy bootstrap configuration.

    Attributes:
        address_header: The header that passes the client's address to the application, on declared ports only.
        admin: The admin interface's ``address:port``, or the absolute path of a unix socket.
        max_connections: Limit on open connections, and on the UDP flows of each port. None sets no limit.
        udp_addresses: The pod's address in each family, to which Envoy sends inbound UDP.
        bind_to_lo: Bind TCP connections to the application to lo, so that they can reuse ports in TIME_WAIT.
    """

    settings: Settings
    declared: tuple[DeclaredPort, ...] = ()
    address_header: ClientHeader = "nothing"
    admin: str = "127.0.0.1:15000"
    access_log: str = "/dev/stdout"
    max_connections: int | None = None
    udp_addresses: tuple[str, ...] = ()
    bind_to_lo: bool = True

    def __post_init__(self) -> None:
        check_udp_addresses(self.udp_addresses)
        declared_ports = [declared.port for declared in self.declared]
        if len(set(declared_ports)) != len(declared_ports):
            duplicate = next(port for port in declared_ports if declared_ports.count(port) > 1)
            hint = "pass each port to --http, --http2 or --tcp only once"
            raise InvalidValue(f"port {duplicate} is declared twice", hint)
        if self.address_header == "x-forwarded-for" and not all(declared.is_http for declared in self.declared):
            raise InvalidValue(
                "--address-header x-forwarded-for works only with HTTP ports, but --tcp declares a plain TCP port",
                "remove --tcp, or use --address-header proxy-protocol",
            )
        if self.address_header != "nothing" and not self.declared:
            raise InvalidValue(
                f"--address-header {self.address_header} requires at least one --http or --tcp port",
                "add --http PORT, --http2 PORT or --tcp PORT for each port that the application listens on",
            )
        if not self.admin.startswith("/"):
            host, _, port = self.admin.rpartition(":")
            if not host:
                hint = "use ADDRESS:PORT, such as 127.0.0.1:15000, or the absolute path of a unix socket"
                raise InvalidValue(f"invalid admin address {self.admin}", hint)
            is_bracketed = host.startswith("[") and host.endswith("]")
            parse_address(host[1:-1] if is_bracketed else host)  # Envoy requires an IP address, not a host name
            parse_port(port)
        for ports in self.settings.loopback_ports:
            missing = next((port for port in range(ports.first, ports.last + 1) if port not in declared_ports), None)
            if missing is not None:
                raise InvalidValue(
                    f"port {missing} is not listed with --http or --tcp; inbound.connectTo is loopback, "
                    "but Envoy can forward only listed ports to localhost",
                    f"add --tcp {missing} or --http {missing}, and do the same for every port in inbound.ports",
                )


@dataclass(frozen=True, slots=True)
class _Route:
    """An inbound filter chain and its cluster. Without a declared port, it is the passthrough chain."""

    declared: DeclaredPort | None
    family: Family
    is_bound_to_lo: bool = False
    is_from_pod: bool = False

    @property
    def chain_name(self) -> str:
        name = f"inbound-{self.declared.port}" if self.declared else "passthrough"
        suffix = "-from-pod" if self.is_from_pod else ""
        return f"{name}-ipv{self.family}{suffix}"

    @property
    def cluster_name(self) -> str:
        if self.declared:
            return self.chain_name
        suffix = "FromPod" if self.is_from_pod else ""
        return f"InboundPassthroughClusterIpv{self.family}{suffix}"

    @property
    def is_http(self) -> bool:
        return self.declared is not None and self.declared.is_http

    @property
    def translates_http(self) -> bool:
        return self.declared is not None and self.declared.protocol == "http"

    def is_to_loopback(self, settings: Settings) -> bool:
        return self.declared is not None and settings.connects_to_loopback(self.declared.port)


def options_from_spec(
    spec: AnySpec,
    http: Iterable[int] = (),
    tcp: Iterable[int] = (),
    ports: Collection[int] = (),
    http2: Iterable[int] = (),
    **other_options: Any,
) -> EnvoyOptions:
    """Return the Envoy options for a spec. ``http``, ``http2`` and ``tcp`` list the application's ports."""
    by_protocol: dict[Protocol, Iterable[int]] = {"http": http, "http2": http2, "tcp": tcp}
    declared = tuple(DeclaredPort(port, protocol) for protocol, numbers in by_protocol.items() for port in numbers)
    return EnvoyOptions(settings_from_spec(spec, ports=ports), declared, **other_options)


def build_bootstrap(options: EnvoyOptions) -> Config:
    """Return the bootstrap configuration, ready to be serialised as JSON or YAML.

    Raises InvalidValue if the options conflict with ``clientAddress: x-forwarded-for``.
    """
    if options.settings.client_address == "x-forwarded-for":
        _check_forwarded_for(options)
    settings = options.settings
    clusters = list(_inbound_clusters(options)) if settings.listens_inbound else []
    listeners = [_inbound_listener(options)] if settings.listens_inbound else []
    if outbound := settings.outbound_listeners("tcp"):
        listeners += [_outbound_listener(settings, listener) for listener in outbound]
        passthrough = build_cluster("PassthroughCluster", settings) | tcp_binding(sidecar_mark(settings))
        clusters.append(passthrough | upstream_keepalive())
    for route in udp_routes(settings, options.udp_addresses):
        listeners.append(udp_listener(route, settings))
        clusters.append(build_cluster(route.name, settings, route.target, options.max_connections))
    bootstrap: Config = {
        "node": {"id": "meshnet", "cluster": "meshnet"},
        "admin": {"address": _admin_address(options.admin)},
        "static_resources": {"listeners": listeners, "clusters": clusters},
    }
    if options.max_connections is not None:
        limit = {
            "@type": TYPE_URL_PREFIX
            + "extensions.resource_monitors.downstream_connections.v3.DownstreamConnectionsConfig",
            "max_active_downstream_connections": options.max_connections,
        }
        name = "envoy.resource_monitors.global_downstream_max_connections"
        bootstrap["overload_manager"] = {"resource_monitors": [{"name": name, "typed_config": limit}]}
    return bootstrap


def _check_forwarded_for(options: EnvoyOptions) -> None:
    if not any(declared.is_http for declared in options.declared):
        raise InvalidValue(
            "the spec reads client addresses from the X-Forwarded-For header, but no HTTP port was given",
            "add the application's HTTP port, for example --http 80",
        )
    if options.address_header == "x-forwarded-for":
        raise InvalidValue(
            "--address-header x-forwarded-for conflicts with `inbound.clientAddress: x-forwarded-for` in the spec",
            "remove --address-header; the load balancer's X-Forwarded-For header already reaches the application",
        )
    if options.address_header == "proxy-protocol":
        raise InvalidValue(
            "--address-header proxy-protocol conflicts with `inbound.clientAddress: x-forwarded-for` in the spec: "
            "Envoy's PROXY header describes the connection, so it would name the load balancer instead of the client",
            "remove --address-header, or let the load balancer send the PROXY protocol and set "
            "`inbound.clientAddress: proxy-protocol`",
        )


def _admin_address(text: str) -> Config:
    """Return the Envoy address for ``address:port`` or for the path of a unix socket."""
    if text.startswith("/"):
        return {"pipe": {"path": text}}
    host, _, port = text.rpartition(":")
    return socket_address(host.strip("[]"), int(port))


def _inbound_listener(options: EnvoyOptions) -> Config:
    settings = options.settings
    filters = [original_dst_filter()]
    if settings.client_address == "proxy-protocol":
        # proxy_protocol overwrites the destination with the one in the header. Run it first, so that original_dst
        # then restores the real destination.
        config = {"@type": TYPE_URL_PREFIX + "extensions.filters.listener.proxy_protocol.v3.ProxyProtocol"}
        filters.insert(0, {"name": "envoy.filters.listener.proxy_protocol", "typed_config": config})
    if settings.original_source:
        filters.append(original_src_filter(settings.inbound_mark))
    ports = range(settings.inbound_ports.first, settings.inbound_ports.last + 1)
    families = [family for family in settings.families if _accepts_family(settings, family)]
    routes = [route for route in _inbound_routes(options) if route.family in families]
    chains = [_inbound_chain(options, route) for route in routes]
    chains += _link_local_chains(settings, routes)
    chains += [_closing_chain(f"direct-{port}", destination_port=port) for port in sorted(settings.listener_ports)]
    listener = _base_listener(settings, "virtualInbound", "inbound", WILDCARD_ADDRESS, ports)
    return {**listener, "transparent": settings.transparent, "listener_filters": filters, "filter_chains": chains}


def _outbound_listener(settings: Settings, outbound: OutboundListener) -> Config:
    name = "virtualOutbound" if outbound.port == settings.outbound_port else f"virtualOutbound-{outbound.port}"
    is_pod_redirect = outbound.is_redirect and not settings.host_listeners
    hosts = WILDCARD_ADDRESS if outbound.is_public or is_pod_redirect else LOOPBACK
    filters = [original_dst_filter()]
    if settings.outbound_original_source:
        filters.append(original_src_filter(settings.outbound_mark or 0))
    return _base_listener(settings, name, "outbound", hosts, [outbound.port]) | {
        "transparent": settings.is_transparent(outbound),
        "listener_filters": filters,
        "filter_chains": list(_outbound_chains(settings, outbound.port, on_loopback=hosts is LOOPBACK)),
    }


def _outbound_chains(settings: Settings, port: int, *, on_loopback: bool) -> Iterator[Config]:
    """Yield chains that forward everything, except to this listener, and from other hosts to localhost.

    Envoy matches by port, then by destination, then by source, and doesn't backtrack.
    """

    def forwarding_chain(name: str, **match: object) -> Config:
        filters = [tcp_proxy_filter(stat_prefix="outbound", cluster="PassthroughCluster")]
        return {"name": name, "filters": filters} | ({"filter_chain_match": match} if match else {})

    def server_chains(name: str, **match: object) -> Iterator[Config]:
        yield forwarding_chain(name, **match)
        if settings.outbound_original_source and 6 in settings.families:
            # A link-local source can't be routed, so the connection would hang.
            yield _closing_chain(f"{name}-link-local", **match, source_prefix_ranges=cidr_ranges([LINK_LOCAL[6]]))

    yield from server_chains("outbound")
    is_host = bool(settings.host_listeners)
    if is_host:
        yield forwarding_chain("localhost", prefix_ranges=cidr_ranges(LOCALHOST), source_type="SAME_IP_OR_LOOPBACK")
    if on_loopback:
        own_addresses = LOCALHOST if is_host else map(parse_cidr, LOOPBACK.values())
        yield _closing_chain("direct", destination_port=port, prefix_ranges=cidr_ranges(own_addresses))
    elif is_host or settings.outbound_original_source:
        # From a client's address, or to a secondary address, a connection to itself looks like one to a server.
        yield _closing_chain("direct", destination_port=port)
        return
    else:
        yield _closing_chain("direct", destination_port=port, source_type="SAME_IP_OR_LOOPBACK")
    yield from server_chains("outbound-same-port", destination_port=port)


def _closing_chain(name: str, **match: object) -> Config:
    """Return a chain that closes its connections, such as those to Envoy's own ports, which would loop."""
    return {"name": name, "filter_chain_match": match, "filters": []}


def _base_listener(
    settings: Settings, name: str, direction: str, hosts: dict[Family, str], ports: Iterable[int]
) -> Config:
    """Return a listener without filters, bound to ``ports`` in every address family."""
    first, *additional = [socket_address(hosts[family], port) for port in ports for family in settings.families]
    listener: Config = {"name": name, "stat_prefix": direction, "address": first}
    if additional:
        listener["additional_addresses"] = [{"address": address} for address in additional]
    options = listener_keepalive()
    if settings.segment_sizes:  # give each listener a different MSS, to tell them apart in a packet capture
        inbound_mss, outbound_mss = settings.segment_sizes
        mss = inbound_mss if direction == "inbound" else outbound_mss
        options.insert(0, socket_option("MSS that identifies this listener", IPPROTO_TCP, TCP_MAXSEG, mss))
    return listener | {"socket_options": options}


def _inbound_routes(options: EnvoyOptions) -> Iterator[_Route]:
    for declared in (*options.declared, None):
        for family in options.settings.families:
            route = _Route(declared, family)
            if not _needs_lo(options, route):
                yield route
                continue
            yield replace(route, is_bound_to_lo=True)
            # A reply to the pod's own address counts as arriving on that address's interface, not on lo.
            if options.settings.original_source:
                yield replace(route, is_from_pod=True)


def _needs_lo(options: EnvoyOptions, route: _Route) -> bool:
    """Return whether a route's source ports would run out in TIME_WAIT, and binding to lo can prevent it."""
    settings = options.settings
    if not options.bind_to_lo or route.is_http or route.is_to_loopback(settings):  # HTTP connections are pooled
        return False
    if settings.guests:  # the pod's DNAT may send the connection to a VM
        return False
    if settings.original_source:
        return True
    # Without the inbound mark, IPv6 finds no route to the pod's address by way of lo.
    return route.family == 4 and not Endpoint(settings.passthrough4, 0).is_loopback


def _inbound_chain(options: EnvoyOptions, route: _Route) -> Config:
    cluster = route.cluster_name
    if route.is_http:
        append_xff = options.address_header == "x-forwarded-for"
        proxy = http_filter(
            options.settings, cluster, options.access_log, append_xff=append_xff, translates=route.translates_http
        )
    else:
        proxy = tcp_proxy_filter(stat_prefix=cluster, cluster=cluster)
    return {"name": route.chain_name, "filter_chain_match": _chain_match(options.settings, route), "filters": [proxy]}


def _link_local_chains(settings: Settings, routes: Iterable[_Route]) -> Iterator[Config]:
    """Yield chains that close the IPv6 link-local connections whose replies couldn't reach Envoy. They would hang.

    A reply to a link-local client leaves by its interface, whatever its mark. A socket that connects to a link-local
    address is bound to that interface, and misses the replies to the passthrough address, which arrive on lo.
    """
    link_local = cidr_ranges([LINK_LOCAL[6]])
    for route in routes:
        if route.family != 6 or route.is_from_pod:
            continue
        name = f"{route.chain_name}-link-local"
        match = _chain_match(settings, route)
        if settings.original_source:
            yield _closing_chain(name, **match, source_prefix_ranges=link_local)
        elif not route.is_to_loopback(settings):
            match["prefix_ranges"] = link_local
            yield _closing_chain(name, **match)


def _accepts_family(settings: Settings, family: Family) -> bool:
    """Return whether Envoy accepts inbound connections over IPv4 or IPv6 (``family``).

    With the PROXY protocol, only trusted load balancers may connect, so one of them must have an address of this
    family.
    """
    return settings.client_address != "proxy-protocol" or any(cidr.family == family for cidr in settings.trusted_peers)


def _chain_match(settings: Settings, route: _Route) -> Config:
    """Return the filter chain match for a route's connections, to any address of its family.

    With the PROXY protocol, only trusted load balancers match. Envoy's PROXY filter accepts a header from anyone, so
    this match is what keeps untrusted hosts out.
    """
    family = route.family
    match: Config = {"prefix_ranges": [{"address_prefix": WILDCARD_ADDRESS[family], "prefix_len": 0}]}
    if settings.client_address == "proxy-protocol":
        # The load balancer and the client that it reports must use the same family. If an IPv4 load balancer reported
        # an IPv6 client, Envoy would wrongly forward the connection to the load balancer's address.
        match["direct_source_prefix_ranges"] = cidr_ranges(
            cidr for cidr in settings.trusted_peers if cidr.family == family
        )
    if route.declared:
        match["destination_port"] = route.declared.port
    if route.is_from_pod:
        match["source_type"] = "SAME_IP_OR_LOOPBACK"
    return match


def _inbound_clusters(options: EnvoyOptions) -> Iterator[Config]:
    for route in _inbound_routes(options):
        cluster = _inbound_cluster(options, route) | upstream_keepalive()
        if route.is_http:
            yield from http_clusters(cluster, translates=route.translates_http)
        else:
            yield cluster


def _inbound_cluster(options: EnvoyOptions, route: _Route) -> Config:
    """Return the cluster that connects to the application."""
    settings = options.settings
    if route.declared and route.is_to_loopback(settings):
        cluster = build_cluster(route.cluster_name, settings, Endpoint(LOOPBACK[route.family], route.declared.port))
        # Mark the connection as the sidecar's own, so that the rules don't intercept it.
        cluster |= tcp_binding([] if settings.original_source else sidecar_mark(settings))
    else:
        source = None if settings.original_source else settings.passthrough_address(route.family)
        cluster = build_cluster(route.cluster_name, settings)
        cluster |= tcp_binding([bind_to_lo()] if route.is_bound_to_lo else [], source)
    if route.declared and options.address_header == "proxy-protocol":
        raw = {"@type": TYPE_URL_PREFIX + "extensions.transport_sockets.raw_buffer.v3.RawBuffer"}
        config = {
            "@type": TYPE_URL_PREFIX + "extensions.transport_sockets.proxy_protocol.v3.ProxyProtocolUpstreamTransport",
            "config": {"version": "V2"},
            "transport_socket": {"name": "envoy.transport_sockets.raw_buffer", "typed_config": raw},
        }
        cluster["transport_socket"] = {
            "name": "envoy.transport_sockets.upstream_proxy_protocol",
            "typed_config": config,
        }
    return cluster
