"""The listener on which an injected Envoy answers probes and serves metrics."""

from __future__ import annotations

from meshnet.core.model.cidr import Family
from meshnet.core.model.spec import Passthrough, Spec
from meshnet.kube.objects import Object
from meshnet.proxy.envoy.bootstrap import LOOPBACK, TYPE_URL_PREFIX
from meshnet.proxy.envoy.clusters import build_cluster, socket_address, tcp_binding
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.runtime.rule_check import ADVICE
from meshnet.proxy.settings import Settings

READY_PORT = 15021
ENVOY_ADMIN_PORT = 15000
READY_PATH = "/ready"
CHECK = "rule-check"


def add_status(bootstrap: Object, spec: Spec, settings: Settings, check_port: int | None) -> None:
    """Add the listener. The admin interface would do for probes and metrics, but then anyone could stop Envoy."""
    resources = bootstrap["static_resources"]
    manager = _connection_manager()
    if check_port is not None:
        _add_rule_check(resources, manager, settings, check_port)
    network_filter = {"name": "envoy.filters.network.http_connection_manager", "typed_config": manager}
    address: Object = {"address": "0.0.0.0"} if spec.families == (4,) else {"address": "::", "ipv4_compat": True}  # noqa: S104
    listener = {
        "name": "ready",
        "address": {"socket_address": address | {"port_value": READY_PORT}},
        "ignore_global_conn_limit": True,
        "filter_chains": [{"filters": [network_filter]}],
    }
    resources["listeners"].append(listener)
    resources["clusters"].append(build_cluster("admin", settings, Endpoint("127.0.0.1", ENVOY_ADMIN_PORT)))


def _connection_manager() -> Object:
    scrape = {"path": "/metrics", "headers": [{"name": ":method", "string_match": {"exact": "GET"}}]}
    routes = [
        {"match": scrape, "route": {"cluster": "admin", "prefix_rewrite": "/stats/prometheus"}},
        {"match": {"prefix": "/"}, "direct_response": {"status": 200}},
    ]
    router = {"@type": TYPE_URL_PREFIX + "extensions.filters.http.router.v3.Router"}
    return {
        "@type": TYPE_URL_PREFIX + "extensions.filters.network.http_connection_manager.v3.HttpConnectionManager",
        "stat_prefix": "ready",
        "common_http_protocol_options": {"idle_timeout": "5s"},
        "request_headers_timeout": "5s",
        "route_config": {"virtual_hosts": [{"name": "ready", "domains": ["*"], "routes": routes}]},
        "http_filters": [{"name": "envoy.filters.http.router", "typed_config": router}],
    }


def _add_rule_check(resources: Object, manager: Object, settings: Settings, port: int) -> None:
    """Make READY_PATH connect to the passthrough address, where only the rules make a connection succeed.

    The inbound listener closes it unanswered, as it also would at its connection limit or for want of a PROXY header.
    """
    family: Family = min(settings.families)
    target = Endpoint(Passthrough().for_family(family).address, port)
    resources["clusters"].append(build_cluster(CHECK, settings, target) | tcp_binding(source=LOOPBACK[family]))
    _close_test_connections(resources["listeners"], settings, target)
    route = {"match": {"path": READY_PATH}, "route": {"cluster": CHECK, "timeout": "2s"}}
    manager["route_config"]["virtual_hosts"][0]["routes"].insert(0, route)
    is_check = {"header_filter": {"header": {"name": ":path", "string_match": {"prefix": READY_PATH}}}}
    was_closed = {"and_filter": {"filters": [is_check, {"response_flag_filter": {"flags": ["UC"]}}]}}
    never_connected = {"and_filter": {"filters": [is_check, {"response_flag_filter": {"flags": ["UF", "UT"]}}]}}
    problem = (
        "not ready: the pod's interception rules are missing or don't work: "
        f"a test connection to {target} did not reach the proxy. {ADVICE}\n"
    )
    manager["local_reply_config"] = {
        "mappers": [
            {"filter": was_closed, "status_code": 200, "body": {"inline_string": "ready\n"}},
            {"filter": never_connected, "status_code": 503, "body": {"inline_string": problem}},
        ]
    }
    log = {
        "@type": TYPE_URL_PREFIX + "extensions.access_loggers.stream.v3.StderrAccessLog",
        "log_format": {"text_format_source": {"inline_string": problem}},
    }
    manager["access_log"] = [{"name": "envoy.access_loggers.stderr", "filter": never_connected, "typed_config": log}]


def _close_test_connections(listeners: list[Object], settings: Settings, target: Endpoint) -> None:
    if not settings.listens_inbound:
        address = socket_address(LOOPBACK[target.family], settings.inbound_ports.first)
        listeners.append({"name": CHECK, "address": address, "filter_chains": [{"filters": []}]})
        return
    prefix = {"address_prefix": target.host, "prefix_len": 32 if target.family == 4 else 128}
    match = {"destination_port": target.port, "prefix_ranges": [prefix]}
    inbound = next(listener for listener in listeners if listener["name"] == "virtualInbound")
    inbound["filter_chains"].append({"name": CHECK, "filter_chain_match": match, "filters": []})
