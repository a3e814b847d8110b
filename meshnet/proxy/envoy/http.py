"""Envoy's settings for a port that is declared with ``--http`` or ``--http2``.

Envoy's defaults suit an edge proxy, which refuses, limits and rewrites. Here, what works without a proxy must work with
it, so each such default is turned off. The checks against request smuggling stay: Envoy parses every request, refuses
ambiguous lengths, and forwards nothing after an upgrade request until the application has agreed to it.

An ``--http2`` port has one cluster, which speaks each client's version.

An ``--http`` port has three, because nothing says which version of HTTP its application speaks:

- ``inbound-80-ipv4`` speaks HTTP/1.1, and gets the requests of HTTP/1 clients.
- ``inbound-80-ipv4-http2`` speaks HTTP/2, and gets gRPC.
- ``inbound-80-ipv4-either`` gets the other HTTP/2 requests. It tries the first cluster, and then the second if the
  application has answered with something that isn't HTTP/1.

docs/guides/envoy.md lists what still differs from a direct connection.
"""

from __future__ import annotations

from typing import Any

from meshnet.proxy.envoy.access_log import access_logger
from meshnet.proxy.envoy.clusters import UNLIMITED
from meshnet.proxy.envoy.filters import TYPE_URL_PREFIX, cidr_ranges
from meshnet.proxy.settings import Settings

Config = dict[str, Any]

NO_TIMEOUT = "0s"
MAX_HEADERS_KIB = 1024
"""The limit of Go's server, which is the highest of the usual ones. Envoy's is 60."""

UPSTREAM_IDLE_TIMEOUT = "1s"
"""Envoy has a pool for each client's address, and doesn't close it when that client leaves."""

UPSTREAM_HTTP2_OPTIONS = {"max_concurrent_streams": 100}
"""Envoy sends requests before it has read the application's limit, which RFC 9113 recommends to be at least this."""

CLIENT_VERSION_KEY = "use_downstream_protocol_config"
"""Only the cluster of an ``--http2`` port has this among its ``PROTOCOL_OPTIONS``."""

PROTOCOL_OPTIONS = "extensions.upstreams.http.v3.HttpProtocolOptions"
MAX_HEADER_COUNT = 10_000
CLIENT_HTTP1_OPTIONS = {
    "accept_http_10": True,
    "default_host_for_http_10": "localhost",  # the application gets HTTP/1.1, which requires a Host header
    "ignore_http_11_upgrade": [{"prefix": "TLS/"}],  # Apache's HttpClient offers this with ordinary requests
}

# Routes can't match on the version, and Envoy changes the other two headers before it routes. These carry the client's
# values that far. They are overwritten if a client sends them, and never reach the application.
VERSION_HEADER = "x-meshnet-version"
SAVED_HEADERS = {"upgrade": "x-meshnet-upgrade", "x-forwarded-proto": "x-meshnet-proto"}

ATTEMPT_HEADER = "x-meshnet-attempt"
REPEAT_GUARD = (
    "function envoy_on_request(request) "
    f"local attempt = request:headers():get('{ATTEMPT_HEADER}') "
    f"request:headers():remove('{ATTEMPT_HEADER}') "
    "if attempt == '2 0' then "
    "request:respond({[':status'] = '503', connection = 'close'}, 'no answer from the application') "
    "end "
    "end"
)
"""Ends a second attempt if the first received no bytes. The application may then have run the request and crashed."""

FORWARD_CLOSE = (
    "function envoy_on_response(response) "
    "local options = response:headers():get('connection') "
    "if options and (',' .. options:lower() .. ','):find('[,%s]close[,%s]') then "
    "response:streamInfo():drainConnectionUponCompletion() "
    "end "
    "end"
)
"""Ends the client's connection after a response with ``Connection: close``, a header that Envoy would just remove."""

APPLICATION_GONE_FLAGS = ("UF", "UC")
"""Envoy's response flags for a connection to the application that has failed, or has ended without a response."""


def http_filter(
    settings: Settings, cluster: str, access_log: str, *, append_xff: bool, translates: bool = True
) -> Config:
    """Return an HTTP connection manager filter that routes every request to one of ``http_clusters``.

    With ``append_xff``, it sends the client's address to the application in X-Forwarded-For. ``translates`` is
    true for ``--http``, and false for ``--http2``.
    """
    router = _extension("filters.http.router", "filters.http.router.v3.Router", suppress_envoy_headers=True)
    config = {
        "stat_prefix": cluster,
        # use_remote_address makes Envoy trust the peer's address rather than a header that the client could forge.
        "use_remote_address": append_xff,
        "skip_xff_append": not append_xff,
        "access_log": [access_logger(access_log)],
        "route_config": _route_config(cluster, translates=translates),
        "http_filters": [_lua_filter(FORWARD_CLOSE), router],
        "local_reply_config": _close_if_application_is_gone(),
        "early_header_mutation_extensions": [_save_client_headers()],
        "upgrade_configs": [{"upgrade_type": "websocket"}, {"upgrade_type": "CONNECT"}],
        "http_protocol_options": _http1_options() | CLIENT_HTTP1_OPTIONS,
        "common_http_protocol_options": {"idle_timeout": NO_TIMEOUT, "max_headers_count": MAX_HEADER_COUNT},
        "max_request_headers_kb": MAX_HEADERS_KIB,
        "stream_idle_timeout": NO_TIMEOUT,
        # Otherwise a connection's last response is cut short if its client stops reading for a second.
        "delayed_close_timeout": NO_TIMEOUT,
        "proxy_100_continue": True,
        "server_header_transformation": "PASS_THROUGH",
        "generate_request_id": False,
        "preserve_external_request_id": True,
    }
    if settings.client_address == "x-forwarded-for":  # read the header that a load balancer sent
        _use_forwarded_for(config, settings)
    name = "filters.network.http_connection_manager"
    return _extension(name, f"{name}.v3.HttpConnectionManager", **config)


def http_clusters(cluster: Config, *, translates: bool = True) -> list[Config]:
    """Return the clusters of an HTTP port. ``cluster`` says how to connect to the application."""
    http1_options = {"http_protocol_options": _http1_options()}
    http2_options = {"http2_protocol_options": dict(UPSTREAM_HTTP2_OPTIONS)}
    if not translates:
        return [cluster | _upstream_options(**{CLIENT_VERSION_KEY: http1_options | http2_options})]
    name = cluster["name"]
    http1 = cluster | _upstream_options(explicit_http_config=http1_options)
    http2 = cluster | _upstream_options(explicit_http_config=http2_options) | {"name": f"{name}-http2"}
    attempts = [{"name": http1["name"]}, {"name": http2["name"]}]
    either = {
        "name": f"{name}-either",
        "lb_policy": "CLUSTER_PROVIDED",
        "cluster_type": _extension("clusters.composite", "clusters.composite.v3.ClusterConfig", clusters=attempts),
        "circuit_breakers": {"thresholds": [{"max_retries": UNLIMITED}]},
    }
    either |= _upstream_options(explicit_http_config={"http_protocol_options": {}}, http_filters=_repeat_guard())
    return [http1, http2, either]


def _extension(name: str, type_name: str, **config: object) -> Config:
    return {"name": f"envoy.{name}", "typed_config": {"@type": f"{TYPE_URL_PREFIX}extensions.{type_name}", **config}}


def _http1_options() -> Config:
    type_name = "http.header_formatters.preserve_case.v3.PreserveCaseFormatterConfig"
    formatter = _extension("http.stateful_header_formatters.preserve_case", type_name, forward_reason_phrase=True)
    return {"header_key_format": {"stateful_formatter": formatter}, "enable_trailers": True}


def _upstream_options(**options: object) -> Config:
    limits = {
        "idle_timeout": UPSTREAM_IDLE_TIMEOUT,
        "max_headers_count": MAX_HEADER_COUNT,
        "max_response_headers_kb": MAX_HEADERS_KIB,
    }
    config = {"@type": TYPE_URL_PREFIX + PROTOCOL_OPTIONS, "common_http_protocol_options": limits, **options}
    return {"typed_extension_protocol_options": {f"envoy.{PROTOCOL_OPTIONS}": config}}


def _lua_filter(source: str) -> Config:
    return _extension("filters.http.lua", "filters.http.lua.v3.Lua", default_source_code={"inline_string": source})


def _close_if_application_is_gone() -> Config:
    """Return the settings that add ``Connection: close`` to Envoy's own 503.

    The client then connects again, and can be refused or reach another pod.
    """
    is_gone = {"response_flag_filter": {"flags": list(APPLICATION_GONE_FLAGS)}}
    return {"mappers": [{"filter": is_gone, "headers_to_add": [_set_header("connection", "close")]}]}


def _repeat_guard() -> list[Config]:
    """Return the filters that run ``REPEAT_GUARD`` before each attempt. A retry policy can't tell why one failed."""
    attempt = _set_header(ATTEMPT_HEADER, "%UPSTREAM_REQUEST_ATTEMPT_COUNT% %UPSTREAM_WIRE_BYTES_RECEIVED%")
    mutations = {"request_mutations": [{"append": attempt}]}
    mutation_filter = "filters.http.header_mutation"
    return [
        _extension(mutation_filter, f"{mutation_filter}.v3.HeaderMutation", mutations=mutations),
        _lua_filter(REPEAT_GUARD),
        _extension("filters.http.upstream_codec", "filters.http.upstream_codec.v3.UpstreamCodec"),
    ]


def _set_header(name: str, text: str, action: str = "OVERWRITE_IF_EXISTS_OR_ADD") -> Config:
    """Return an instruction to set a header. Envoy skips it if ``text`` expands to nothing."""
    return {"header": {"key": name, "value": text}, "append_action": action}


def _save_client_headers() -> Config:
    """Return the extension that saves a request's version and ``SAVED_HEADERS``.

    Envoy allows only listed upgrades, and the list has no wildcard. Each one therefore passes as WebSocket.
    """
    mutations: list[Config] = [{"append": _set_header(VERSION_HEADER, "%PROTOCOL%")}]
    for name, copy in SAVED_HEADERS.items():
        mutations += [{"remove": copy}, {"append": _set_header(copy, f"%REQ({name})%")}]
    mutations.append({"append": _set_header("upgrade", "websocket", "OVERWRITE_IF_EXISTS")})
    name = "http.early_header_mutation.header_mutation"
    return _extension(name, f"{name}.v3.HeaderMutation", mutations=mutations)


def _route_config(cluster: str, *, translates: bool) -> Config:
    def route(match: Config, name: str, **action: object) -> Config:
        return {"match": match, "route": {"cluster": name, "timeout": NO_TIMEOUT, **action}}

    any_path = {"prefix": ""}
    from_http2 = any_path | {"headers": [{"name": VERSION_HEADER, "string_match": {"exact": "HTTP/2"}}]}
    one_retry = {"retry_on": "reset", "num_retries": 1, "retry_back_off": {"base_interval": "0.001s"}}
    routes = []
    if translates:
        routes.append(route(from_http2 | {"grpc": {}}, f"{cluster}-http2"))
        routes.append(route(from_http2, f"{cluster}-either", retry_policy=one_retry))
    routes += [route(any_path, cluster), route({"connect_matcher": {}}, cluster)]
    host = {
        "name": "inbound",
        "domains": ["*"],
        "routes": routes,
        "request_headers_to_remove": ["x-forwarded-proto", "x-envoy-external-address", "x-envoy-internal"],
        "request_headers_to_add": [_set_header(name, f"%REQ({copy})%") for name, copy in SAVED_HEADERS.items()],
    }
    # Envoy applies the virtual host's changes before these.
    own_headers = [VERSION_HEADER, *SAVED_HEADERS.values()]
    return {"name": cluster, "virtual_hosts": [host], "request_headers_to_remove": own_headers}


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
