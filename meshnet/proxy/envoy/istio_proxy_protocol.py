"""The filters that let Istio's inbound listener take a PROXY header from trusted peers, and from no one else.

The mesh shares that listener and sends no header, so the header is optional. Envoy reads it from any peer, and a patch
can't split Istio's filter chains by peer. Each chain therefore starts with filters that judge the connection.
"""

from __future__ import annotations

from collections.abc import Sequence

from meshnet.core.model.cidr import Cidr
from meshnet.proxy.envoy.filters import TYPE_URL_PREFIX, Config

# Keys in a connection's filter state.
PEER = "meshnet.peer"
CLIENT = "meshnet.client"
VERDICT = "meshnet.verdict"


def header_filter() -> Config:
    """Return the listener filter that reads the header, if there is one."""
    config = {
        "@type": TYPE_URL_PREFIX + "extensions.filters.listener.proxy_protocol.v3.ProxyProtocol",
        "allow_requests_without_proxy_protocol": True,
    }
    return {"name": "envoy.filters.listener.proxy_protocol", "typed_config": config}


def trust_filters(trusted_peers: Sequence[Cidr]) -> list[Config]:
    """Return the network filters that close a connection whose client address comes from an untrusted peer."""
    texts = {PEER: "%DOWNSTREAM_DIRECT_REMOTE_ADDRESS%", CLIENT: "%DOWNSTREAM_REMOTE_ADDRESS%"}
    for cidr in trusted_peers:
        texts[f"{PEER}.{cidr.prefix}"] = f"%DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT({cidr.prefix})%"
    texts[VERDICT] = f"%CEL({_condition(trusted_peers)} ? 'accept' : 'refuse')%"
    values = [_state_value(key, text) | {"factory_key": "envoy.string"} for key, text in texts.items()]
    # RBAC waits for data. By then, tcp_proxy would have connected to the application from the forged address.
    cluster = f"%CEL(filter_state['{VERDICT}'] == b'accept' ? '' : 'BlackHoleCluster')%"
    values.append(_state_value("envoy.tcp_proxy.cluster", cluster) | {"skip_if_empty": True})
    judge = {
        "@type": TYPE_URL_PREFIX + "extensions.filters.network.set_filter_state.v3.Config",
        "on_new_connection": values,
    }
    accepted = {"filter_state": {"key": VERDICT, "string_match": {"exact": "accept"}}}
    policy = {"permissions": [{"any": True}], "principals": [accepted]}
    enforce = {
        "@type": TYPE_URL_PREFIX + "extensions.filters.network.rbac.v3.RBAC",
        "stat_prefix": "meshnet_trusted_peers",
        "rules": {"action": "ALLOW", "policies": {"trusted-peers": policy}},
    }
    return [
        {"name": "meshnet.trusted_peers.judge", "typed_config": judge},
        {"name": "meshnet.trusted_peers.enforce", "typed_config": enforce},
    ]


def _condition(trusted_peers: Sequence[Cidr]) -> str:
    """Return a CEL expression: the client is the peer itself, or a trusted peer named a client of its own family.

    After a header of the other family, Envoy can't restore the destination, and would connect to the header's.
    """
    networks: dict[tuple[int, int], list[str]] = {}
    for cidr in trusted_peers:
        networks.setdefault((cidr.family, cidr.prefix), []).append(f"b'{cidr}'")
    alternatives = [f"filter_state['{CLIENT}'] == filter_state['{PEER}']"]
    for (family, prefix), literals in networks.items():
        has_family = f"{'' if family == 6 else '!'}source.address.startsWith('[')"
        alternatives.append(f"{has_family} && filter_state['{PEER}.{prefix}'] in [{', '.join(literals)}]")
    return " || ".join(alternatives)


def _state_value(key: str, text: str) -> Config:
    return {"object_key": key, "format_string": {"text_format_source": {"inline_string": text}}}
