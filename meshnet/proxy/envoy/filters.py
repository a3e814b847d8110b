"""Envoy's listener filters and network filters for TCP and HTTP."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from meshnet.core.model.cidr import Cidr
from meshnet.proxy.envoy.access_log import access_logger
from meshnet.proxy.settings import Settings

Config = dict[str, Any]

TYPE_URL_PREFIX = "type.googleapis.com/envoy."


def original_dst_filter() -> Config:
    config = {"@type": TYPE_URL_PREFIX + "extensions.filters.listener.original_dst.v3.OriginalDst"}
    return {"name": "envoy.filters.listener.original_dst", "typed_config": config}


def original_src_filter(mark: int) -> Config:
    config = {"@type": TYPE_URL_PREFIX + "extensions.filters.listener.original_src.v3.OriginalSrc"}
    return {"name": "envoy.filters.listener.original_src", "typed_config": {**config, "bind_port": False, "mark": mark}}


def cidr_ranges(cidrs: Iterable[Cidr]) -> list[Config]:
    return [{"address_prefix": cidr.address, "prefix_len": cidr.prefix} for cidr in cidrs]


def tcp_proxy_filter(stat_prefix: str, cluster: str) -> Config:
    config = {"@type": TYPE_URL_PREFIX + "extensions.filters.network.tcp_proxy.v3.TcpProxy"}
    return {
        "name": "envoy.filters.network.tcp_proxy",
        # By default, Envoy closes a connection after an idle hour. Keepalives find the dead ones instead.
        "typed_config": {**config, "stat_prefix": stat_prefix, "cluster": cluster, "idle_timeout": "0s"},
    }


def http_filter(settings: Settings, cluster: str, access_log: str, *, append_xff: bool) -> Config:
    """Return an HTTP connection manager filter that routes every request to ``cluster``.

    With ``append_xff``, it sends the client's address to the application in X-Forwarded-For.
    """
    route = {"match": {"prefix": "/"}, "route": {"cluster": cluster, "timeout": "0s"}}
    router = {"@type": TYPE_URL_PREFIX + "extensions.filters.http.router.v3.Router"}
    config = {
        "@type": TYPE_URL_PREFIX + "extensions.filters.network.http_connection_manager.v3.HttpConnectionManager",
        "stat_prefix": cluster,
        # use_remote_address makes Envoy trust the peer's address rather than a header that the client could forge.
        "use_remote_address": append_xff,
        "skip_xff_append": not append_xff,
        "access_log": [access_logger(access_log)],
        "route_config": {
            "name": cluster,
            "virtual_hosts": [{"name": "inbound", "domains": ["*"], "routes": [route]}],
        },
        "http_filters": [{"name": "envoy.filters.http.router", "typed_config": router}],
    }
    if settings.client_address == "x-forwarded-for":  # read the header that a load balancer sent
        _use_forwarded_for(config, settings)
    return {"name": "envoy.filters.network.http_connection_manager", "typed_config": config}


def _use_forwarded_for(config: Config, settings: Settings) -> None:
    """Configure an HTTP connection manager to take each request's client address from X-Forwarded-For.

    The client is the last address in the header that is not a trusted load balancer.
    """
    trusted = {"xff_trusted_cidrs": {"cidrs": cidr_ranges(settings.trusted_peers)}, "skip_xff_append": True}
    detection = {"@type": TYPE_URL_PREFIX + "extensions.http.original_ip_detection.xff.v3.XffConfig", **trusted}
    config["original_ip_detection_extensions"] = [
        {"name": "envoy.http.original_ip_detection.xff", "typed_config": detection}
    ]
    if settings.original_source:
        # The original_src listener filter cannot see headers, so add the original_src HTTP filter as well.
        original_src = {
            "@type": TYPE_URL_PREFIX + "extensions.filters.http.original_src.v3.OriginalSrc",
            "mark": settings.inbound_mark,
        }
        config["http_filters"].insert(0, {"name": "envoy.filters.http.original_src", "typed_config": original_src})
