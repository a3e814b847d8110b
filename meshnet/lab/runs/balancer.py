"""HAProxy as a load balancer in front of the pod."""

from __future__ import annotations

from meshnet.lab.scenario import Balancer
from meshnet.lab.testbed.installed import haproxy_binary
from meshnet.lab.testbed.network import kernel_families
from meshnet.lab.testbed.process import Child, Enterable
from meshnet.lab.testbed.servers import is_listening, launch_server
from meshnet.proxy.runtime.privilege import CAP_NET_BIND_SERVICE

PORT = 80
HAPROXY_UID = 1000


def start_balancer(namespace: Enterable, target: str, mode: Balancer, port: int = PORT) -> Child:
    """Start HAProxy, forwarding ``port`` (IPv4 and IPv6) to the same port of ``target``.

    Raises ToolError if HAProxy is missing or fails to start.
    """
    return launch_server(
        "haproxy",
        [haproxy_binary(), "-db", "-f", "haproxy.cfg"],
        namespace,
        files={"haproxy.cfg": balancer_configuration(target, mode, port)},
        uid=HAPROXY_UID,
        gid=HAPROXY_UID,
        capabilities=(CAP_NET_BIND_SERVICE,),
        ready=lambda child: is_listening(child.pid, port),
    )


def balancer_configuration(target: str, mode: Balancer, port: int = PORT) -> str:
    """Return the text of haproxy.cfg. ``mode`` selects the header, if any, that carries the client's address."""
    proxy_option = " send-proxy-v2" if mode == "proxy-protocol" else ""
    host = f"[{target}]" if ":" in target else target
    lines = (
        "global",
        "    maxconn 100",
        "defaults",
        f"    mode {'http' if mode == 'x-forwarded-for' else 'tcp'}",
        "    timeout connect 5s",
        "    timeout client 30s",
        "    timeout server 30s",
        *(["    option forwardfor"] if mode == "x-forwarded-for" else []),
        "    http-reuse never",
        "listen pod",
        # A dual-stack socket would report IPv4 clients as ::ffff:192.0.2.1, which Envoy treats as IPv6.
        f"    bind 0.0.0.0:{port}",
        *([f"    bind :::{port} v6only"] if 6 in kernel_families() else []),
        f"    server pod {host}:{port}{proxy_option}",
        "",
    )
    return "\n".join(lines)
