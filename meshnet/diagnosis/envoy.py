"""Parse the listeners in Envoy's ``config_dump``: their addresses, ports and packet marks."""

from __future__ import annotations

import contextlib
import ipaddress
import json
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Any, Literal

from meshnet.core.model.cidr import Cidr
from meshnet.core.model.errors import UsageError
from meshnet.core.model.ports import Transport
from meshnet.core.model.text import printable
from meshnet.diagnosis.envoy_filters import FilterChain, ListenerFilters, chain_configs, parse_chain, parse_filters
from meshnet.diagnosis.mutual_tls import MutualTls, parse_plain_services, parse_ports

MAX_LISTENERS = 1000
MAX_UPSTREAMS = 100
MAX_SETTINGS = 8
ORIGINAL_DST = "envoy.filters.listener.original_dst"
ORIGINAL_SRC = "envoy.filters.listener.original_src"
PROXY_PROTOCOL = "envoy.filters.listener.proxy_protocol"
FILTER_BY_TYPE = {"OriginalDst": ORIGINAL_DST, "OriginalSrc": ORIGINAL_SRC, "ProxyProtocol": PROXY_PROTOCOL}
SO_MARK = ("1", "36")  # its level and name

UNKNOWN_RELAY = ("0.0.0.0", 1)  # noqa: S104 (nothing binds to it)
"""The upstream that stands for a relay whose address is unknown."""
OTHER_TRANSPORT = ("0.0.0.0", 0)  # noqa: S104 (nothing binds to it)
"""The upstream that stands for a relay that is reached over the other transport."""

ListenerMode = Literal["any", "explicit", "redirect", "tproxy", "one-way"]
"""How a listener learns the destination: from a client that is configured to use it, or from REDIRECT or TPROXY.

A one-way listener passes datagrams to fixed servers, and expects no replies.
"""


@dataclass(frozen=True, slots=True)
class EnvoyListener:
    """One listener in Envoy's configuration.

    With ``original_source``, Envoy connects to the application from the client's address and sets ``mark`` on the
    packets. ``source_addresses`` are those that its clusters bind to. ``upstreams`` are their fixed (address, port)
    endpoints, and ``passthrough`` is whether one of them connects to the original destination.
    """

    name: str
    address: str
    port: int
    transparent: bool = False
    original_destination: bool = False
    original_source: bool = False
    mark: int = 0
    source_addresses: tuple[str, ...] = ()
    upstreams: tuple[tuple[str, int], ...] = ()
    passthrough: bool = False
    program: str = "envoy"  # or another proxy whose configuration gives the same kind of evidence
    transport: Transport = "tcp"
    mode: ListenerMode = "any"
    mutual_tls: MutualTls | None = None
    onward_marks: tuple[int, ...] = ()  # those that its other connections can have, if the configuration says
    fake_ranges: tuple[Cidr, ...] = ()  # the addresses that its resolver gives out for names
    # Only verify needs these, so snapshots leave them out.
    has_socket_marks: bool = field(default=False, compare=False)  # a cluster sets SO_MARK itself
    demands_header: bool = field(default=False, compare=False)  # it closes a connection without a PROXY header
    filters: ListenerFilters = field(default=ListenerFilters(), compare=False)

    @property
    def is_for_captures(self) -> bool:
        return self.mode in ("redirect", "tproxy")

    @property
    def is_relayed(self) -> bool:
        """Whether it sends its connections to the ``upstreams`` instead of their destination."""
        return bool(self.upstreams) and self.program != "envoy" and not self.passthrough

    @property
    def has_known_relay(self) -> bool:
        return self.is_relayed and UNKNOWN_RELAY not in self.upstreams


def parse_envoy_listeners(text: str, file_name: str) -> tuple[EnvoyListener, ...]:
    """Return the listeners in a ``config_dump`` or a JSON bootstrap file. Raises UsageError for any other text."""
    try:
        document = json.loads(text)
        listeners = list(islice(_parse_listeners(document), MAX_LISTENERS))
    except (ValueError, TypeError, KeyError, AttributeError, OverflowError, RecursionError) as error:
        hint = "get Envoy's configuration with: curl -s localhost:15000/config_dump"
        raise UsageError(f"{file_name} is not a valid Envoy configuration in JSON format", hint=hint) from error
    return tuple(listeners)


def _listener_configs(document: Any) -> Iterator[dict[str, Any]]:
    """Yield the JSON object of each static or active dynamic listener."""
    if not document.keys() & {"configs", "static_resources", "dynamic_resources", "admin"}:
        raise KeyError("configs")
    yield from document.get("static_resources", {}).get("listeners", ())
    for section in document.get("configs", ()):
        for entry in section.get("static_listeners", ()):
            yield entry["listener"]
        for entry in section.get("dynamic_listeners", ()):
            if "active_state" in entry:
                yield entry["active_state"]["listener"]


def _parse_listeners(document: Any) -> Iterator[EnvoyListener]:
    """Yield a listener for each IP address. Internal listeners and those on Unix sockets have none."""
    default_bind = _bootstrap(document).get("cluster_manager", {}).get("upstream_bind_config", {})
    clusters = {config.get("name"): _parse_cluster(config, default_bind) for config in _cluster_configs(document)}
    plain_services = parse_plain_services(_cluster_configs(document), _pod_namespace(document))
    # Istio has an unbound listener for each Service, which must not push the bound ones past the limit.
    for config in sorted(_listener_configs(document), key=lambda config: config.get("bind_to_port") is False):
        names = dict.fromkeys(name for name in find_values(config, "cluster") if isinstance(name, str))
        listener = _parse_listener(config, [clusters[name] for name in names if name in clusters])
        chains = (_parse_chain(chain, clusters) for chain in chain_configs(config))
        listener = replace(listener, filters=parse_filters(config, chains))
        if listener.original_destination and (ports := parse_ports(config)):
            listener = replace(listener, mutual_tls=MutualTls(ports, plain_services))
        for entry in (config, *config.get("additional_addresses", ())):
            if address := entry.get("address", {}).get("socket_address"):
                transport: Transport = "udp" if address.get("protocol") == "UDP" else "tcp"
                text = printable(str(address.get("address", "")))
                yield replace(listener, address=text, port=_port(address), transport=transport)


def _bootstrap(document: Any) -> Any:
    bootstraps = (section["bootstrap"] for section in document.get("configs", ()) if "bootstrap" in section)
    return next(bootstraps, document)


def _pod_namespace(document: Any) -> str:
    """Return the Kubernetes namespace that Istio's agent has written into the bootstrap, or ""."""
    node = _bootstrap(document).get("node", {})
    return str(node.get("metadata", {}).get("NAMESPACE", ""))


def _cluster_configs(document: Any) -> Iterator[dict[str, Any]]:
    yield from document.get("static_resources", {}).get("clusters", ())
    for section in document.get("configs", ()):
        for entry in (*section.get("static_clusters", ()), *section.get("dynamic_active_clusters", ())):
            yield entry["cluster"]


@dataclass(frozen=True, slots=True)
class _Cluster:
    sources: list[tuple[str, int]]
    endpoints: list[tuple[str, int]]
    passthrough: bool
    sets_mark: bool
    has_servers: bool


def _parse_cluster(config: dict[str, Any], default_bind: dict[str, Any]) -> _Cluster:
    bind = config.get("upstream_bind_config", default_bind)
    sources = [bind.get("source_address", {}), *(extra["address"] for extra in bind.get("extra_source_addresses", ()))]
    endpoints = list(find_values(config.get("load_assignment"), "socket_address"))
    options = [(str(option.get("level")), str(option.get("name"))) for option in bind.get("socket_options", ())]
    return _Cluster(
        _ip_endpoints(sources),
        _ip_endpoints(endpoints),
        passthrough=config.get("type") == "ORIGINAL_DST",
        sets_mark=SO_MARK in options,
        has_servers=bool(endpoints) or config.get("type") == "EDS" or "cluster_type" in config,
    )


def _parse_chain(chain: dict[str, Any], clusters: dict[Any, _Cluster]) -> FilterChain:
    names = [name for key in ("cluster", "name") for name in find_values(chain.get("filters"), key)]
    used = [clusters[name] for name in names if isinstance(name, str) and name in clusters]
    to_original = [cluster.passthrough for cluster in used]
    return parse_chain(chain, to_original=to_original, has_servers=any(cluster.has_servers for cluster in used))


def _ip_endpoints(addresses: list[dict[str, Any]]) -> list[tuple[str, int]]:
    endpoints = []
    for address in addresses[:MAX_UPSTREAMS]:
        with contextlib.suppress(ValueError):  # a host name
            text = address.get("address", "").partition("%")[0]
            endpoints.append((str(ipaddress.ip_address(text)), _port(address)))
    return endpoints


def _port(address: dict[str, Any]) -> int:
    return int(address.get("port_value", 0)) & 0xFFFF


def find_values(node: object, key: str) -> Iterator[Any]:
    """Yield the values of ``key`` at any depth."""
    if isinstance(node, dict) and key in node:
        yield node[key]
    elif isinstance(node, dict | list):
        children = node.values() if isinstance(node, dict) else node
        for child in children:
            yield from find_values(child, key)


def _filter_name(entry: dict[str, Any]) -> object:
    """Envoy selects a filter by its type, so the name can be anything."""
    type_name = entry.get("typed_config", {}).get("@type", "").rpartition(".")[2]
    return FILTER_BY_TYPE.get(type_name, entry.get("name"))


def _parse_listener(config: dict[str, Any], clusters: list[_Cluster]) -> EnvoyListener:
    sources = dict.fromkeys(address for cluster in clusters for address, _ in cluster.sources)
    upstreams = dict.fromkeys(endpoint for cluster in clusters for endpoint in cluster.endpoints)
    filters = {_filter_name(entry): entry.get("typed_config", {}) for entry in config.get("listener_filters", ())}
    # An HTTP filter does the same for each request.
    filters |= {_filter_name(e): e.get("typed_config", {}) for es in find_values(config, "http_filters") for e in es}
    header_filter = filters.get(PROXY_PROTOCOL)
    return EnvoyListener(
        name=printable(str(config.get("name", ""))),
        address="",
        port=0,
        transparent=bool(config.get("transparent")),
        original_destination=ORIGINAL_DST in filters or bool(config.get("use_original_dst")),
        original_source=ORIGINAL_SRC in filters or any(find_values(filters, "use_original_src_ip")),
        mark=int(filters.get(ORIGINAL_SRC, {}).get("mark", 0)) & 0xFFFFFFFF,
        source_addresses=tuple(sources)[:MAX_UPSTREAMS],
        upstreams=tuple(upstreams)[:MAX_UPSTREAMS],
        passthrough=any(cluster.passthrough for cluster in clusters),
        has_socket_marks=any(cluster.sets_mark for cluster in clusters),
        demands_header=header_filter is not None and not header_filter.get("allow_requests_without_proxy_protocol"),
    )
