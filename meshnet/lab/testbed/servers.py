"""Start Envoy, nginx and other real servers in a namespace, and read their counters and files.

Each server keeps its files in a private /dev/shm (see ``launch``), so it leaves nothing on the host even if it is
killed. The lab reads those files through /proc.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import socket
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from http.client import HTTPException, HTTPResponse
from pathlib import Path
from typing import Literal

import meshnet
from meshnet.core.kernel import netns
from meshnet.core.kernel.process.container_files import read_file
from meshnet.core.kernel.process.mounts import SHARED_MEMORY
from meshnet.core.kernel.process.run import find_program
from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import MissingToolError, ToolError
from meshnet.lab.testbed.access import can_switch_users
from meshnet.lab.testbed.certificate import require_mutual_tls
from meshnet.lab.testbed.installed import envoy_binary, nginx_binary
from meshnet.lab.testbed.network import kernel_families
from meshnet.lab.testbed.process import STATS_PREFIX, Child, Enterable, start, start_sidecar, stderr_excerpt
from meshnet.proxy.envoy.bootstrap import EnvoyOptions, build_bootstrap
from meshnet.proxy.runtime.privilege import CAP_NET_ADMIN, CAP_NET_BIND_SERVICE
from meshnet.proxy.settings import Settings

ProxyKind = Literal["envoy", "embedded"]
TrustedHeader = Literal["nothing", "proxy-protocol", "x-forwarded-for"]

ADMIN_SOCKET = f"{SHARED_MEMORY}/admin.sock"
ANY_HOST: Mapping[Family, str] = {4: "*", 6: "::"}
ACCESS_LOG = f"{SHARED_MEMORY}/access.log"
MAX_FILE_BYTES = 16 * 1024 * 1024
MAX_OPEN_FILES = 8192
ADMIN_TIMEOUT_SECONDS = 5.0
LISTEN = "0A"
"""TCP_LISTEN of net/tcp_states.h, as /proc/net/tcp prints it."""

_envoy_sequence = itertools.count()


@dataclass(frozen=True, slots=True)
class Counts:
    """A sidecar's connection counters.

    ``inbound`` and ``outbound`` count accepted connections and UDP flows, ``loops`` those refused to stop a loop, and
    ``failures`` those that could not be forwarded.
    """

    inbound: int = 0
    outbound: int = 0
    loops: int = 0
    failures: int = 0

    def since(self, before: Counts) -> Counts:
        """Return how much each counter has grown since ``before``."""
        return Counts(
            self.inbound - before.inbound,
            self.outbound - before.outbound,
            self.loops - before.loops,
            self.failures - before.failures,
        )


class Sidecar:
    """A running sidecar. As a context manager, it stops the process on exit."""

    def __init__(self, kind: str, child: Child, read_counts: Callable[[Child], Counts]) -> None:
        self.kind = kind
        self.child = child
        self._read_counts = read_counts

    def counts(self) -> Counts:
        return self._read_counts(self.child)

    @property
    def log(self) -> str:
        """The end of its stderr, without the counters that ``counts`` asks the embedded proxy to print."""
        lines = self.child.stderr.splitlines(keepends=True)
        if self.kind == "embedded":
            lines = [line for line in lines if not line.startswith(STATS_PREFIX)]
        return "".join(lines)

    def stop(self) -> None:
        self.child.stop()

    def __enter__(self) -> Sidecar:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()


def start_proxy(
    kind: ProxyKind, config: EnvoyOptions, namespace: Enterable, *, require_client_certificate: bool = False
) -> Sidecar:
    """Start Envoy or the embedded proxy with the configured uid and gid and with CAP_NET_ADMIN.

    The embedded proxy uses only ``config.settings``. Raises ToolError if the proxy is missing or fails to start.
    """
    if kind == "embedded":
        return Sidecar(kind, start_sidecar(config.settings, namespace), _embedded_counts)
    bootstrap_config = build_bootstrap(config)
    if require_client_certificate:
        require_mutual_tls(bootstrap_config)
    text = json.dumps(bootstrap_config)
    return Sidecar(kind, _start_envoy(text, ".json", config.settings, namespace, _is_envoy_ready), _envoy_counts)


def start_envoy(bootstrap: str, uid: int, namespace: Enterable) -> Sidecar:
    """Start Envoy with a JSON configuration whose admin interface is on ADMIN_SOCKET."""
    child = _start_envoy(bootstrap, ".json", Settings(uid=uid, gid=uid), namespace, _is_envoy_ready)
    return Sidecar("envoy", child, _envoy_counts)


def start_custom_proxy(
    config_or_command: Path | Sequence[str],
    settings: Settings,
    namespace: Enterable,
    read_counts: Callable[[Child], Counts],
) -> Sidecar:
    """Start a user-supplied proxy and wait until it listens on the ports in ``settings``.

    ``config_or_command`` is the path of an Envoy configuration, or the command line of another proxy. Raises ToolError
    if the proxy is missing or fails to start, and OSError if the configuration cannot be read.
    """

    def ready(child: Child) -> bool:
        return all(is_listening(child.pid, port) for port in settings.listener_ports)

    if isinstance(config_or_command, Path):
        text = config_or_command.read_text(encoding="utf-8")
        return Sidecar("envoy", _start_envoy(text, config_or_command.suffix, settings, namespace, ready), read_counts)
    program = find_program(config_or_command[0])
    if program is None:
        raise MissingToolError(f"command not found: {config_or_command[0]}")
    argv = [str(Path(program).absolute()), *config_or_command[1:]]
    child = launch_server(
        Path(program).name,
        argv,
        namespace,
        cwd=str(Path.cwd()),
        reachable=_paths_used_by(argv),
        uid=settings.uid,
        gid=settings.gid,
        capabilities=(CAP_NET_ADMIN, CAP_NET_BIND_SERVICE),
        ready=ready,
    )
    return Sidecar("other", child, read_counts)


def _paths_used_by(argv: Sequence[str]) -> list[str]:
    """Return the paths that a command is likely to read: its arguments, the current directory, and this Python."""
    option_values = (argument.partition("=")[2] for argument in argv)
    candidates = (*argv, *option_values, os.curdir, sys.executable, meshnet.__file__, *sys.path)
    paths = [path for path in candidates if os.access(path, os.F_OK)]
    return sorted({*map(os.path.abspath, paths), *map(os.path.realpath, paths)})


def _start_envoy(
    text: str, suffix: str, settings: Settings, namespace: Enterable, ready: Callable[[Child], bool]
) -> Child:
    """Start Envoy with the bootstrap configuration ``text``. ``suffix`` is its file extension, such as ``.json``."""
    # Envoys in the same network namespace need different base ids, or their abstract sockets collide.
    pid_digits = os.getpid() % 100_000
    counter_digits = next(_envoy_sequence) % 1000
    base_id = pid_digits * 1000 + counter_digits
    file = f"bootstrap{suffix}"
    argv = [envoy_binary(), "-c", file, "--base-id", str(base_id), "--concurrency", "1", "-l", "warning"]
    return launch_server(
        "envoy",
        argv,
        namespace,
        files={file: text},
        uid=settings.uid,
        gid=settings.gid,
        capabilities=(CAP_NET_ADMIN, CAP_NET_BIND_SERVICE),
        ready=ready,
    )


def detect_sidecar() -> tuple[ProxyKind, str]:
    """Return ("envoy", "") if Envoy starts on this machine, otherwise ("embedded", the reason).

    This needs permission to create a network namespace.
    """
    families = kernel_families()
    settings = Settings(families=families) if can_switch_users() else Settings(families=families, uid=None, gid=None)
    if settings.uid and netns.missing_capabilities(("CAP_SYS_PTRACE",)):
        return "embedded", "reading Envoy's counters needs CAP_SYS_PTRACE"
    try:
        with (
            netns.create_anonymous() as namespace,
            start_proxy("envoy", EnvoyOptions(settings, admin=ADMIN_SOCKET), namespace),
        ):
            return "envoy", ""
    except ToolError as error:
        last_log_line = error.detail.strip().splitlines()[-1:]
        return "embedded", ": ".join([error.message, *last_log_line])


def start_nginx(
    namespace: Enterable,
    *,
    port: int = 80,
    uid: int | None = None,
    gid: int | None = None,
    families: Sequence[Family] = (4, 6),
    trusted_header: TrustedHeader = "nothing",
    trusted: Sequence[str] = (),
    hosts: Mapping[Family, str] = ANY_HOST,
) -> Child:
    """Start an nginx that logs each client's address and returns it as the response body.

    If a request comes from an address in ``trusted``, nginx takes the client's address from ``trusted_header``.
    ``hosts`` are the addresses to listen on. nginx runs as a single process, so killing it leaves no workers behind.

    Raises ToolError if nginx is missing or fails to start.
    """
    argv = [nginx_binary(), "-p", f"{SHARED_MEMORY}/", "-e", "stderr", "-c", "nginx.conf"]
    return launch_server(
        "nginx",
        argv,
        namespace,
        files={"nginx.conf": nginx_configuration(port, families, trusted_header, trusted, hosts)},
        directories=("temporary",),
        uid=uid,
        gid=gid,
        capabilities=(CAP_NET_BIND_SERVICE,),
        ready=lambda child: is_listening(child.pid, port),
    )


def nginx_configuration(
    port: int,
    families: Sequence[Family],
    trusted_header: TrustedHeader,
    trusted: Sequence[str],
    hosts: Mapping[Family, str] = ANY_HOST,
) -> str:
    """Return an nginx.conf that responds with the client's address, or with its port for ``/port``.

    nginx listens on the addresses in ``hosts``. For connections from the ``trusted`` CIDRs, it reads the client's
    address from ``trusted_header``.
    """
    listen_option = " proxy_protocol" if trusted_header == "proxy-protocol" else ""
    listen_addresses = {4: f"{hosts[4]}:{port}", 6: f"[{hosts[6]}]:{port} ipv6only=on"}
    real_ip_lines = [f"set_real_ip_from {cidr};" for cidr in trusted]
    if trusted_header != "nothing":
        header = "proxy_protocol" if trusted_header == "proxy-protocol" else "X-Forwarded-For"
        real_ip_lines.append(f"real_ip_header {header};")
    return "\n".join(
        (
            "daemon off; master_process off; pid nginx.pid; error_log stderr warn;",
            "events { worker_connections 1024; }",
            "http {",
            "client_body_temp_path temporary/body; proxy_temp_path temporary/proxy; fastcgi_temp_path temporary/f;",
            "uwsgi_temp_path temporary/u; scgi_temp_path temporary/s;",
            "log_format lab '$remote_addr \"$request\" $status';",
            "access_log access.log lab;",
            "server {",
            *(f"listen {listen_addresses[family]}{listen_option};" for family in families),
            *real_ip_lines,
            "default_type text/plain;",
            'location / { return 200 "$remote_addr"; }',
            'location /port { return 200 "$remote_port"; }',
            "}",
            "}",
            "",
        )
    )


def launch_server(
    name: str,
    argv: Sequence[str],
    namespace: Enterable,
    *,
    ready: Callable[[Child], bool],
    files: Mapping[str, str] = {},
    directories: Sequence[str] = (),
    cwd: str = SHARED_MEMORY,
    reachable: Sequence[str] = (),
    uid: int | None = None,
    gid: int | None = None,
    capabilities: Sequence[int] = (),
    timeout: float = 30.0,
) -> Child:
    """Start a program via ``launch.py`` and wait until ``ready`` returns true.

    ``files`` (name to content) and ``directories`` are created in its private /dev/shm. It can get to the ``reachable``
    paths even below a private directory. Raises ToolError if it exits early or is not ready within ``timeout`` seconds.
    """
    config = {
        "argv": list(argv),
        "files": dict(files),
        "directories": list(directories),
        "cwd": cwd,
        "reachable": list(reachable),
        "max_open_files": MAX_OPEN_FILES,
        "uid": uid,
        "gid": gid,
        "capabilities": list(capabilities),
        "parent": os.getpid(),
    }
    import_path = str(Path(meshnet.__file__).resolve().parent.parent)
    script = str(Path(__file__).with_name("launch.py"))
    command = [sys.executable, "-I", "-S", script, import_path, json.dumps(config)]
    return start(name, command, namespace, ready=ready, timeout=timeout)


def read_server_file(child: Child, path: str) -> str:
    """Return the text of a file in a running server's private /dev/shm, or "" if it cannot be read."""
    try:
        return read_file(f"/proc/{child.pid}/root", path, MAX_FILE_BYTES).decode("utf-8", "replace")
    except OSError:
        return ""


def is_listening(pid: int, port: int, tables: Sequence[str] = ("tcp", "tcp6")) -> bool:
    """Return whether a TCP port is listening in the network namespace of ``pid``, according to /proc."""
    for name in tables:
        try:
            lines = Path(f"/proc/{pid}/net/{name}").read_text(encoding="ascii").splitlines()[1:]
        except OSError:
            continue
        for line in lines:
            _slot, local, _remote, state, *_ = line.split()
            if state == LISTEN and int(local.rpartition(":")[2], 16) == port:
                return True
    return False


def _embedded_counts(child: Child) -> Counts:
    """Read the embedded proxy's connection counters."""
    stats = child.stats()
    # A connection to the proxy's own port ("direct_refused") counts as a loop: the proxy would forward it to itself.
    loops = stats["loops_refused"] + stats["direct_refused"]
    inbound = stats["accepted_inbound"] + stats.get("udp_accepted_inbound", 0)
    outbound = stats["accepted_outbound"] + stats.get("udp_accepted_outbound", 0)
    return Counts(inbound, outbound, loops, stats["upstream_failures"])


def _envoy_counts(child: Child) -> Counts:
    """Read Envoy's connection counters from its admin interface.

    Envoy does not count redirect loops. A loop shows up as an overflow of Envoy's connection limit.
    """
    if not child.running:
        raise ToolError(f"envoy is no longer running{stderr_excerpt(child.stderr)}")
    stats = json.loads(_admin_get(child, "/stats?format=json&type=Counters&usedonly"))["stats"]
    counters = {stat["name"]: int(stat["value"]) for stat in stats if "value" in stat}
    udp_flows = sum(count for name, count in counters.items() if name.endswith(".downstream_sess_total"))
    failure_counters = (".upstream_cx_connect_fail", ".upstream_cx_connect_timeout")
    return Counts(
        inbound=counters.get("listener.inbound.downstream_cx_total", 0) + udp_flows,
        outbound=counters.get("listener.outbound.downstream_cx_total", 0),
        loops=sum(count for name, count in counters.items() if name.endswith("downstream_global_cx_overflow")),
        failures=sum(count for name, count in counters.items() if name.endswith(failure_counters)),
    )


def _is_envoy_ready(child: Child) -> bool:
    with contextlib.suppress(OSError, ToolError):
        return _admin_get(child, "/ready").strip() == "LIVE"
    return False


def _admin_get(child: Child, path: str) -> str:
    """GET ``path`` from Envoy's admin socket and return the response body. Raises ToolError on a bad response."""
    with socket.socket(socket.AF_UNIX) as sock:
        sock.settimeout(ADMIN_TIMEOUT_SECONDS)
        sock.connect(f"/proc/{child.pid}/root{ADMIN_SOCKET}")
        sock.sendall(f"GET {path} HTTP/1.1\r\nHost: admin\r\nConnection: close\r\n\r\n".encode())
        response = HTTPResponse(sock)
        try:
            response.begin()
            text = response.read().decode(errors="replace")
        except HTTPException as error:
            raise ToolError(f"no valid HTTP response from Envoy's admin interface ({type(error).__name__})") from error
    if response.status != 200 and path != "/ready":  # /ready returns 503 while Envoy is starting
        raise ToolError(f"Envoy's admin interface returned status {response.status} for {path}", detail=text[:400])
    return text
