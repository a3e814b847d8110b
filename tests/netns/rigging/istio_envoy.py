"""Envoy configurations in the shape that istiod gives a sidecar. They are written here: no istiod runs."""

from dataclasses import dataclass

from tests.netns.rigging.pods import ELSEWHERE, PASSTHROUGH, POD

TYPES = "type.googleapis.com/envoy.extensions."
ANY = {4: "0.0.0.0", 6: "::"}
OWN_SERVICE = {4: "172.20.0.10", 6: "fd20::10"}
PEER_SERVICE = {4: "172.20.0.11", 6: "fd20::11"}
PEER = ELSEWHERE
SERVICE_PORT, PEER_PORT, HTTP_PORT, TUNNEL_PORT = 7000, 8443, 8080, 15008
TARGET_PORTS = (80, 81, HTTP_PORT)
"""A Service's port is SERVICE_PORT more than its target port."""


@dataclass(frozen=True)
class Sidecar:
    """``is_strict`` stands for mutual TLS in the mode STRICT, and the outbound policy REGISTRY_ONLY."""

    mode: str
    is_strict: bool
    uid: int

    def __str__(self):
        return f"{self.mode}-{'strict' if self.is_strict else 'permissive'}-uid{self.uid}"


def typed(name, kind, **fields):
    return {"name": f"envoy.{name}", "typed_config": {"@type": f"{TYPES}{name}.v3.{kind}", **fields}}


def address(host, port):
    return {"socket_address": {"address": host, "port_value": port}}


def listener(name, port, chains, **fields):
    addresses = {"address": address(ANY[4], port), "additional_addresses": [{"address": address(ANY[6], port)}]}
    return {"name": name, "filter_chains": chains, **addresses, **fields}


def chain(cluster, **match):
    relay = typed("filters.network.tcp_proxy", "TcpProxy", stat_prefix="tcp", cluster=cluster)
    return {"filter_chain_match": match, "filters": [relay]}


def http_chain(cluster, **match):
    host = {"name": "all", "domains": ["*"], "routes": [{"match": {"prefix": "/"}, "route": {"cluster": cluster}}]}
    fields = {"route_config": {"virtual_hosts": [host]}, "http_filters": [typed("filters.http.router", "Router")]}
    manager = typed("filters.network.http_connection_manager", "HttpConnectionManager", stat_prefix="http", **fields)
    return {"filter_chain_match": match, "filters": [manager]}


def tls(folder, side, protocol="istio"):
    """Return the fields for mutual TLS. ``side`` is Upstream or Downstream."""
    certificate, key = ({"inline_string": (folder / name).read_text()} for name in ("cert.pem", "key.pem"))
    context = {
        "tls_certificates": [{"certificate_chain": certificate, "private_key": key}],
        "validation_context": {"trusted_ca": certificate},
        "alpn_protocols": [protocol],
    }
    fields = {"common_tls_context": context} | ({"require_client_certificate": True} if side == "Downstream" else {})
    return {"transport_socket": typed("transport_sockets.tls", f"{side}TlsContext", **fields)}


def static_cluster(name, host, port):
    endpoints = [{"lb_endpoints": [{"endpoint": {"address": address(host, port)}}]}]
    return {"name": name, "load_assignment": {"cluster_name": name, "endpoints": endpoints}}


def passthrough_cluster(name):
    limits = {"thresholds": [{"max_connections": 100}]}  # ends a redirect loop early
    return {"name": name, "type": "ORIGINAL_DST", "lb_policy": "CLUSTER_PROVIDED", "circuit_breakers": limits}


def to_host(host):
    return [{"address_prefix": host, "prefix_len": 128 if ":" in host else 32}]


def virtual_inbound(sidecar, folder):
    filters = [typed("filters.listener.original_dst", "OriginalDst")]
    if sidecar.mode == "TPROXY":
        filters.append(typed("filters.listener.original_src", "OriginalSrc", mark=1337))
    filters.append(typed("filters.listener.tls_inspector", "TlsInspector"))
    chains = [chain("BlackHoleCluster", destination_port=15006)]
    for build, port in ((chain, {}), (http_chain, {"destination_port": HTTP_PORT})):
        from_mesh = {} if sidecar.is_strict else {"application_protocols": ["istio"]}
        chains.append(build("inbound", transport_protocol="tls", **from_mesh, **port) | tls(folder, "Downstream"))
        if not sidecar.is_strict:
            chains.append(build("inbound", transport_protocol="raw_buffer", **port))
            chains.append(chain("inbound", transport_protocol="tls", **port))
    waiting = {"listener_filters_timeout": "0s", "continue_on_listener_filters_timeout": True}
    is_transparent = sidecar.mode == "TPROXY"
    return listener("virtualInbound", 15006, chains, listener_filters=filters, transparent=is_transparent, **waiting)


def pod_resources(sidecar, folder):
    """Return the listeners and clusters of the pod's sidecar. virtualInbound is the first listener."""
    sources = {
        "source_address": {"address": PASSTHROUGH[4], "port_value": 0},
        "extra_source_addresses": [{"address": {"address": PASSTHROUGH[6], "port_value": 0}}],
    }
    clusters = [
        {"name": "BlackHoleCluster"},
        passthrough_cluster("PassthroughCluster"),
        passthrough_cluster("inbound") | {"upstream_bind_config": sources},
        static_cluster("tunnel", "127.0.0.1", 80),
    ]
    chains = [chain("BlackHoleCluster", destination_port=15001)]
    for family in (4, 6):
        routes = [(OWN_SERVICE, SERVICE_PORT + port, POD, port) for port in TARGET_PORTS]
        routes += [(PEER_SERVICE, PEER_PORT, PEER, PEER_PORT), (PEER, PEER_PORT, PEER, PEER_PORT)]
        for service, port, endpoint, target_port in routes:
            name = f"outbound-{len(clusters)}"
            clusters.append(static_cluster(name, endpoint[family], target_port) | tls(folder, "Upstream"))
            chains.append(chain(name, destination_port=port, prefix_ranges=to_host(service[family])))
    chains.append(chain("BlackHoleCluster" if sidecar.is_strict else "PassthroughCluster"))
    listeners = [
        virtual_inbound(sidecar, folder),
        listener("virtualOutbound", 15001, chains, use_original_dst=True, transparent=sidecar.mode == "TPROXY"),
        listener("connect_terminate", TUNNEL_PORT, [chain("tunnel") | tls(folder, "Downstream", "h2")]),
    ]
    return {"listeners": listeners, "clusters": clusters}


def peer_resources(folder):
    """Return another pod's sidecar. It demands TLS on PEER_PORT, and calls the pod for its clients on localhost."""
    listeners = [listener("inbound", PEER_PORT, [chain("application") | tls(folder, "Downstream")])]
    clusters = [static_cluster("application", "127.0.0.1", 443)]
    for port in (*TARGET_PORTS, TUNNEL_PORT):
        chains = []
        for family, localhost in ((4, "127.0.0.1"), (6, "::1")):
            name, protocol = f"pod-{family}-{port}", "h2" if port == TUNNEL_PORT else "istio"
            clusters.append(static_cluster(name, POD[family], port) | tls(folder, "Upstream", protocol))
            chains.append(chain(name, prefix_ranges=to_host(localhost)))
        listeners.append(listener(f"outbound-{port}", SERVICE_PORT + port, chains))
    return {"listeners": listeners, "clusters": clusters}


def apply_envoyfilter(inbound, resource):
    """Patch the virtualInbound listener as istiod would."""
    for entry in resource["spec"]["configPatches"]:
        assert entry["match"]["context"] == "SIDECAR_INBOUND"
        assert entry["match"]["listener"] == {"name": inbound["name"]}
        value = entry["patch"]["value"]
        match entry["applyTo"], entry["patch"]["operation"]:
            case "LISTENER", "MERGE":
                for key, items in value.items():
                    inbound[key] += items
            case "LISTENER_FILTER", "INSERT_FIRST":
                inbound["listener_filters"].insert(0, value)
            case "NETWORK_FILTER", "INSERT_FIRST":
                for filter_chain in inbound["filter_chains"]:
                    filter_chain["filters"].insert(0, value)
            case unknown:
                raise AssertionError(f"unknown kind of patch: {unknown}")
