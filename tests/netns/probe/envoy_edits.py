"""Changes to the configuration that ``meshnet envoy`` writes. Each function edits it in place."""

from meshnet.lab.testbed.certificate import certificate

TYPES = "type.googleapis.com/envoy.extensions."


def typed(name, type_name, **fields):
    return {"name": name, "typed_config": {"@type": TYPES + type_name, **fields}}


def listener(config, name):
    (entry,) = (entry for entry in config["static_resources"]["listeners"] if entry["name"] == f"virtual{name}")
    return entry


def clusters(config, prefix):
    return [
        cluster
        for cluster in config["static_resources"]["clusters"]
        if cluster["name"].lower().startswith(prefix.lower())
    ]


def drop_last_family(config):
    inbound = listener(config, "Inbound")
    names = [chain["name"] for chain in inbound["filter_chains"]]
    family = "ipv6" if "passthrough-ipv6" in names else "ipv4"
    inbound["filter_chains"] = [chain for chain in inbound["filter_chains"] if family not in chain["name"]]


def wait_for_client(config):
    inbound = listener(config, "Inbound")
    inbound["listener_filters"].append(typed("tls_inspector", "filters.listener.tls_inspector.v3.TlsInspector"))
    inbound["listener_filters_timeout"] = "0s"


def detect_http(config):
    """Use a port's HTTP filter chain only for what looks like HTTP, as Istio does for a port without a protocol."""
    inbound = listener(config, "Inbound")
    inbound["listener_filters"].append(typed("http_inspector", "filters.listener.http_inspector.v3.HttpInspector"))
    chains = inbound["filter_chains"]
    for chain in list(chains):
        if any("http_connection_manager" in entry["name"] for entry in chain["filters"]):
            match = chain["filter_chain_match"]
            chain["filter_chain_match"] = match | {"application_protocols": ["http/1.1"]}
            (relay,) = (other for other in chains if other["name"] == "passthrough-ipv4")
            chains.append(relay | {"name": f"{chain['name']}-tcp", "filter_chain_match": match})


def send_proxy_header(config, prefix="Inbound"):
    raw = typed("raw", "transport_sockets.raw_buffer.v3.RawBuffer")
    header = "transport_sockets.proxy_protocol.v3.ProxyProtocolUpstreamTransport"
    for cluster in clusters(config, prefix):
        cluster["transport_socket"] = typed("header", header, config={"version": "V1"}, transport_socket=raw)


def originate_tls(config):
    trust = {"validation_context": {"trusted_ca": {"inline_string": certificate()}}}
    for cluster in clusters(config, "Inbound"):
        cluster["transport_socket"] = typed(
            "tls", "transport_sockets.tls.v3.UpstreamTlsContext", common_tls_context=trust
        )


def admit_only(config, network, length):
    principal = {"direct_remote_ip": {"address_prefix": network, "prefix_len": length}}
    rules = {"policies": {"cluster": {"permissions": [{"any": True}], "principals": [principal]}}}
    for chain in listener(config, "Inbound")["filter_chains"]:
        if chain["filters"]:
            chain["filters"].insert(0, typed("rbac", "filters.network.rbac.v3.RBAC", stat_prefix="rbac", rules=rules))


def forget_outbound_destination(config):
    del listener(config, "Outbound")["listener_filters"]


def serve_only_ipv4_outbound(config):
    everywhere = {"prefix_ranges": [{"address_prefix": "0.0.0.0", "prefix_len": 0}]}
    listener(config, "Outbound")["filter_chains"][0]["filter_chain_match"] = everywhere


def allow_no_outbound_connection(config):
    clusters(config, "Passthrough")[0]["circuit_breakers"]["thresholds"][0]["max_connections"] = 0


def send_outbound_to(config, *servers):
    """Without servers, this is Istio's black hole for REGISTRY_ONLY."""
    addresses = [{"socket_address": {"address": address, "port_value": port}} for address, port in servers]
    endpoints = [{"lb_endpoints": [{"endpoint": {"address": address}} for address in addresses]}]
    assignment = {"cluster_name": "fixed", "endpoints": endpoints}
    config["static_resources"]["clusters"].append({"name": "fixed", "load_assignment": assignment})
    listener(config, "Outbound")["filter_chains"][0]["filters"][0]["typed_config"]["cluster"] = "fixed"
