"""Start nginx, HAProxy, go-mmproxy, Envoy, Squid or ``meshnet unwrap`` as a front proxy or on a gateway."""

import json
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from meshnet.core.kernel.process.mounts import SHARED_MEMORY
from meshnet.core.model.cidr import Family
from meshnet.core.model.names import SIDECAR_ID
from meshnet.lab.testbed import installed, servers
from meshnet.lab.testbed.network import Addresses, kernel_families, usable
from meshnet.lab.testbed.process import Child, Enterable, start
from meshnet.lab.testbed.servers import Counts, Sidecar
from meshnet.proxy.runtime.launch import module_command
from meshnet.proxy.runtime.privilege import CAP_NET_ADMIN, CAP_NET_BIND_SERVICE
from meshnet.proxy.settings import Settings

WILDCARD: Addresses = {4: "0.0.0.0", 6: "::"}  # noqa: S104
LOOPBACK: Addresses = {4: "127.0.0.1", 6: "::1"}


@dataclass(frozen=True, slots=True)
class FrontProxy:
    """A proxy that listens on ``port`` and connects to ``backend``, by default from its client's address."""

    port: int
    backend: Addresses
    backend_port: int
    original_source: bool = True
    reads_proxy_protocol: bool = False
    uid: int = SIDECAR_ID

    def listener(self, family: Family) -> str:
        return endpoint(WILDCARD[family], self.port)

    def upstream(self, family: Family) -> str:
        return endpoint(self.backend[family], self.backend_port)


@dataclass(frozen=True, slots=True)
class Gateway:
    """A proxy that takes intercepted connections to their original destination."""

    settings: Settings
    original_source: bool = False
    original_port: bool = False


@dataclass(frozen=True, slots=True)
class _Program:
    """How to run a proxy program and count its clients.

    ``accept_marker`` is a pattern that the program logs for each client before it answers, unlike its access log.
    """

    argv: Sequence[str]
    files: dict[str, str]
    accept_marker: str

    def count_clients(self, child: Child) -> int:
        return len(re.findall(self.accept_marker, child.stderr))


def endpoint(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def start_front_proxy(kind: str, proxy: FrontProxy, namespace: Enterable) -> Sidecar:
    """Its connections count as inbound. Raises ToolError if the program is missing or fails to start."""
    if kind == "envoy":
        return servers.start_envoy(json.dumps(_envoy_bootstrap(proxy)), proxy.uid, namespace)
    if kind == "unwrap":
        return _start_unwrap(proxy, namespace)
    program = FRONT_PROXIES[kind](proxy)
    child = _launch(kind, program, namespace, proxy.port, proxy.uid, proxy.uid)
    return Sidecar(kind, child, lambda child: Counts(inbound=program.count_clients(child)))


def _start_unwrap(proxy: FrontProxy, namespace: Enterable) -> Sidecar:
    """It applies its own spec, and trusts every private address."""
    options = ["--workers=1", "--drain-timeout=0", "--trust=10.0.0.0/8,fc00::/7"]
    for family in proxy.backend:
        options += [f"--listen={proxy.listener(family)}", f"--to={proxy.upstream(family)}"]
    child = start("unwrap", module_command("meshnet", "unwrap", *options), namespace, timeout=30.0)
    return Sidecar("unwrap", child, lambda child: Counts(inbound=child.stats()["accepted_inbound"]))


def start_gateway(kind: str, gateway: Gateway, namespace: Enterable) -> Sidecar:
    """Its connections count as outbound. Raises ToolError if the program is missing or fails to start."""
    program = GATEWAYS[kind](gateway)
    settings = gateway.settings
    child = _launch(kind, program, namespace, settings.outbound_port, settings.uid, settings.gid)
    return Sidecar(kind, child, lambda child: Counts(outbound=program.count_clients(child)))


def _launch(name: str, program: _Program, namespace: Enterable, port: int, uid: int | None, gid: int | None) -> Child:
    table = "tcp6" if 6 in kernel_families() else "tcp"  # each program binds IPv6 last
    return servers.launch_server(
        name,
        program.argv,
        namespace,
        files=program.files,
        uid=uid,
        gid=uid if gid is None else gid,
        capabilities=(CAP_NET_ADMIN, CAP_NET_BIND_SERVICE),
        ready=lambda child: servers.is_listening(child.pid, port, (table,)),
    )


def _nginx(proxy: FrontProxy) -> _Program:
    module = installed.nginx_stream_module()
    lines = [
        f"load_module {module};" if module else "",
        "daemon off; master_process off; pid nginx.pid; error_log stderr info;",
        "events {}",
        "stream {",
        "proxy_connect_timeout 1s;",
        "proxy_bind $remote_addr transparent;" if proxy.original_source else "",
    ]
    for family in proxy.backend:
        listener = proxy.listener(family)
        lines.append(f"server {{ listen {listener}; listen {listener} udp; proxy_pass {proxy.upstream(family)}; }}")
    argv = [installed.nginx_binary(), "-p", f"{SHARED_MEMORY}/", "-e", "stderr", "-c", "nginx.conf"]
    return _Program(argv, {"nginx.conf": "\n".join([*lines, "}\n"])}, r"client \S+ connected to")


def _haproxy(sections: list[str]) -> _Program:
    defaults = ["global", "maxconn 100", "nbthread 1", "defaults", "mode tcp", "retries 0", "timeout connect 1s"]
    text = "\n".join([*defaults, "timeout client 30s", "timeout server 30s", *sections, ""])
    return _Program([installed.haproxy_binary(), "-d", "-f", "haproxy.cfg"], {"haproxy.cfg": text}, r"\.accept\(")


def _haproxy_front(proxy: FrontProxy) -> _Program:
    lines = []
    for family in proxy.backend:
        lines += [f"listen ipv{family}", f"bind {proxy.listener(family)} v6only"]
        lines.append(f"server backend {proxy.upstream(family)}")
        if proxy.original_source:
            lines.append(f"source {WILDCARD[family]}:0 usesrc clientip")
    return _haproxy(lines)


def _haproxy_gateway(gateway: Gateway) -> _Program:
    is_tproxy = gateway.settings.outbound_mode == "tproxy"
    lines = []
    hosts = LOOPBACK if is_tproxy else WILDCARD
    for family, host in usable(hosts).items():
        server = f"server original {WILDCARD[family]}:0"
        lines += [f"listen ipv{family}", f"bind {endpoint(host, gateway.settings.outbound_port)} v6only transparent"]
        lines += [f"use_backend local{family} if {{ src_is_local }}", server]
        if gateway.original_source:
            lines.append(f"source {WILDCARD[family]}:0 usesrc {'client' if gateway.original_port else 'clientip'}")
        lines += [f"backend local{family}", server]  # a local client still holds its own port
    return _haproxy(lines)


def _go_mmproxy(proxy: FrontProxy) -> _Program:
    targets = [word for family in proxy.backend for word in (f"-{family}", proxy.upstream(family))]
    argv = [installed.go_mmproxy_binary(), "-l", proxy.listener(max(proxy.backend)), *targets, "-v", "2"]
    return _Program(argv, {}, "new connection")


def _squid(gateway: Gateway) -> _Program:
    mode = "tproxy" if gateway.settings.outbound_mode == "tproxy" else "intercept"
    hosts = usable(LOOPBACK).values()
    lines = [
        "http_port 127.0.0.1:3128",  # Squid needs one ordinary port for its error pages
        *(f"http_port {endpoint(host, gateway.settings.outbound_port)} {mode}" for host in hosts),
        f"spoof_client_ip {'allow' if gateway.original_source else 'deny'} all",
        "http_access allow all",
        "cache deny all",
        "cache_mem 0",
        "server_persistent_connections off",
        "connect_timeout 1 second",
        "forward_timeout 1 second",
        "shutdown_lifetime 0 seconds",
        "visible_hostname gateway",
        "dns_nameservers 127.0.0.1",
        "pinger_enable off",
        "pid_filename none",
        "netdb_filename none",
        "access_log none",
        "cache_log /dev/null",
        "debug_options ALL,1 11,2",
    ]
    argv = [installed.squid_binary(), "-N", "-d", "2", "-f", f"{SHARED_MEMORY}/squid.conf"]
    return _Program(argv, {"squid.conf": "\n".join([*lines, ""])}, "HTTP Client REQUEST")


def _extension(name: str, message: str, **fields: object) -> dict[str, Any]:
    return {"name": name, "typed_config": {"@type": f"type.googleapis.com/envoy.extensions.{message}", **fields}}


def _envoy_bootstrap(proxy: FrontProxy) -> dict[str, Any]:
    listener_filters = []
    if proxy.reads_proxy_protocol:
        listener_filters.append(_extension("header", "filters.listener.proxy_protocol.v3.ProxyProtocol"))
    if proxy.original_source:
        listener_filters.append(_extension("source", "filters.listener.original_src.v3.OriginalSrc"))
    chains = []
    clusters = []
    for family, backend in proxy.backend.items():
        name = f"ipv{family}"
        relay = _extension("relay", "filters.network.tcp_proxy.v3.TcpProxy", stat_prefix=name, cluster=name)
        # The client in a header can be of another family than the load balancer's connection.
        clients = {"source_prefix_ranges": [{"address_prefix": WILDCARD[family], "prefix_len": 0}]}
        chains.append({"filter_chain_match": clients, "filters": [relay]})
        target = {"endpoint": {"address": {"socket_address": {"address": backend, "port_value": proxy.backend_port}}}}
        assignment = {"cluster_name": name, "endpoints": [{"lb_endpoints": [target]}]}
        clusters.append({"name": name, "connect_timeout": "1s", "load_assignment": assignment})
    listeners = [
        {
            "stat_prefix": "inbound",
            "address": {"socket_address": {"address": host, "port_value": proxy.port}},
            "listener_filters": listener_filters,
            "filter_chains": chains,
        }
        for host in usable(WILDCARD).values()
    ]
    return {
        "admin": {"address": {"pipe": {"path": servers.ADMIN_SOCKET}}},
        "static_resources": {"listeners": listeners, "clusters": clusters},
    }


FRONT_PROXIES: dict[str, Callable[[FrontProxy], _Program]] = {
    "nginx": _nginx,
    "haproxy": _haproxy_front,
    "go-mmproxy": _go_mmproxy,
}
GATEWAYS: dict[str, Callable[[Gateway], _Program]] = {"haproxy": _haproxy_gateway, "squid": _squid}
