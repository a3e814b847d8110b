"""Envoy's listener filters and its network filter for TCP."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from meshnet.core.model.cidr import Cidr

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
