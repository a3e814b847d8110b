"""nginx and HAProxy as transparent TCP proxies, set up for speed: one thread, no log, and splice(2) for HAProxy."""

from meshnet.model.names import SIDECAR_ID
from meshnet.sidecar.privilege import CAP_NET_ADMIN
from meshnet.testbed import installed, servers
from meshnet.testbed.process import Child, Enterable

FRONT_PROXY_SPEC = "{apiVersion: meshnet/v1, kind: Interception, families: [ipv4], routing: {returnPath: true}}"


def start_peer(kind: str, namespace: Enterable, host: str, ports: dict[int, int]) -> Child:
    """Forward each key of ``ports`` to its value on ``host``."""
    argv, lines = (_nginx if kind == "nginx" else _haproxy)(host, ports)
    return servers.launch_server(
        kind,
        argv,
        namespace,
        files={"proxy.conf": "\n".join([*lines, ""])},
        uid=SIDECAR_ID,
        gid=SIDECAR_ID,
        capabilities=(CAP_NET_ADMIN,),
        ready=lambda child: all(servers.is_listening(child.pid, port) for port in ports),
    )


def _nginx(host: str, ports: dict[int, int]) -> tuple[list[str], list[str]]:
    module = installed.nginx_stream_module()
    return [installed.nginx_binary(), "-p", f"{servers.SHARED_MEMORY}/", "-e", "stderr", "-c", "proxy.conf"], [
        f"load_module {module};" if module else "",
        "daemon off; master_process off; pid nginx.pid; error_log stderr crit;",
        "events { worker_connections 2048; }",
        "stream { proxy_bind $remote_addr transparent;",
        *(f"server {{ listen {front}; proxy_pass {host}:{back}; }}" for front, back in ports.items()),
        "}",
    ]


def _haproxy(host: str, ports: dict[int, int]) -> tuple[list[str], list[str]]:
    lines = ["global", "maxconn 1000", "maxpipes 1000", "nbthread 1", "defaults", "mode tcp"]
    lines += ["option splice-request", "option splice-response", "source 0.0.0.0 usesrc clientip"]
    lines += [f"timeout {name} 60s" for name in ("connect", "client", "server")]
    for front, back in ports.items():
        lines += [f"listen port{front}", f"bind :{front}", f"server backend {host}:{back}"]
    return [installed.haproxy_binary(), "-db", "-f", "proxy.conf"], lines
