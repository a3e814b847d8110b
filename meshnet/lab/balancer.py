"""HAProxy as a load balancer in front of the pod."""

from __future__ import annotations

from meshnet.lab.installed import haproxy_binary
from meshnet.lab.servers import is_listening, launch_server
from meshnet.sidecar.privilege import CAP_NET_BIND_SERVICE

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.lab.process import Child, Enterable
    from meshnet.lab.scenario import Balancer

PORT = 80
USER = 1000


def start_balancer(namespace: Enterable, target: str, balancer: Balancer) -> Child:
    """Start HAProxy on port 80 of both families; it connects to port 80 of ``target``. MissingToolError, ToolError."""
    return launch_server(
        "haproxy",
        [haproxy_binary(), "-db", "-f", "haproxy.cfg"],
        namespace,
        files={"haproxy.cfg": balancer_configuration(target, balancer)},
        uid=USER,
        gid=USER,
        capabilities=(CAP_NET_BIND_SERVICE,),
        ready=lambda child: is_listening(child.pid, PORT),
    )


def balancer_configuration(target: str, balancer: Balancer) -> str:
    """The text of haproxy.cfg."""
    sends = " send-proxy-v2" if balancer == "proxy-protocol" else ""
    lines = (
        "global",
        "    maxconn 100",
        "defaults",
        f"    mode {'http' if balancer == 'x-forwarded-for' else 'tcp'}",
        "    timeout connect 5s",
        "    timeout client 30s",
        "    timeout server 30s",
        *(["    option forwardfor"] if balancer == "x-forwarded-for" else []),
        "    http-reuse never",
        "listen pod",
        # One socket of both families would name clients as ::ffff:192.0.2.1, which Envoy takes for IPv6.
        f"    bind 0.0.0.0:{PORT}",
        f"    bind :::{PORT} v6only",
        f"    server pod {f'[{target}]' if ':' in target else target}:{PORT}{sends}",
        "",
    )
    return "\n".join(lines)
