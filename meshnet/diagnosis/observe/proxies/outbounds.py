"""The relays that V2Ray, Xray and sing-box send their connections to."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from meshnet.core.model.ports import Transport
from meshnet.diagnosis.envoy import MAX_UPSTREAMS, OTHER_TRANSPORT, UNKNOWN_RELAY
from meshnet.diagnosis.observe.proxies.config import parse_endpoint

NOT_RELAYS = ("freedom", "direct", "blackhole", "block", "dns")
OVER_UDP = ("kcp", "mkcp", "quic", "hysteria", "hysteria2", "tuic", "wireguard")


@dataclass(frozen=True, slots=True)
class Outbound:
    """An outbound in the configuration of V2Ray, Xray or sing-box.

    ``servers`` are (host, port), and empty if unknown. ``network`` is what carries the protocol, such as ws.
    """

    protocol: str
    tag: object = None
    servers: tuple[tuple[object, object], ...] = ()
    network: str = ""

    def upstreams(self, transport: Transport) -> list[tuple[str, int]]:
        carrier = "tcp"
        if self.protocol in OVER_UDP or self.network in OVER_UDP:
            carrier = "udp"
        elif self.protocol == "shadowsocks":
            carrier = transport
        if carrier != transport:
            return [OTHER_TRANSPORT]
        return [relay_endpoint(f"[{host}]:{port}") for host, port in self.servers] or [UNKNOWN_RELAY]


def relay_endpoint(text: str) -> tuple[str, int]:
    """Names aren't looked up, because the proxy may have a resolver of its own."""
    return parse_endpoint(text) or UNKNOWN_RELAY


def usable_upstreams(outbounds: Sequence[Outbound], transport: Transport) -> tuple[tuple[str, int], ...]:
    """Return the relays, the default's first. Routing rules aren't followed, so any outbound may be meant."""
    relays = [outbound for outbound in outbounds if outbound.protocol not in NOT_RELAYS]
    if relays and relays[0] is not outbounds[0]:
        return (UNKNOWN_RELAY,)  # most connections go direct
    return tuple(dict.fromkeys(upstream for relay in relays for upstream in relay.upstreams(transport)))[:MAX_UPSTREAMS]


def v2ray_outbounds(configs: Sequence[Any]) -> list[Outbound]:
    """Return those that can be used, the default first."""
    outbounds = [_v2ray_outbound(entry) for config in configs for entry in config.get("outbounds") or ()]
    has_choice = len(configs) > 1 or any(config.get("routing") for config in configs)
    return outbounds if has_choice else outbounds[:1]


def _v2ray_outbound(entry: Any) -> Outbound:
    settings = entry.get("settings") or {}
    stream = entry.get("streamSettings") or {}
    is_chained = entry.get("proxySettings") or (stream.get("sockopt") or {}).get("dialerProxy")
    servers = () if is_chained else settings.get("vnext") or settings.get("servers") or [settings]
    endpoints = tuple((server.get("address"), server.get("port")) for server in servers)
    return Outbound(str(entry.get("protocol")).lower(), entry.get("tag"), endpoints, str(stream.get("network")))


def sing_box_outbounds(configs: Sequence[Any]) -> list[Outbound]:
    """Return those that can be used, the default first."""
    outbounds = [_sing_box_outbound(entry) for config in configs for entry in config.get("outbounds") or ()]
    routes = [config.get("route") or {} for config in configs]
    defaults = [route["final"] for route in routes if route.get("final")]
    outbounds.sort(key=lambda outbound: outbound.tag not in defaults)
    return outbounds if any(route.get("rules") for route in routes) else outbounds[:1]


def _sing_box_outbound(entry: Any) -> Outbound:
    endpoints = () if entry.get("detour") else ((entry.get("server"), entry.get("server_port")),)
    network = (entry.get("transport") or {}).get("type")
    return Outbound(str(entry.get("type")), entry.get("tag"), endpoints, str(network))
