"""Real servers in a namespace: Envoy as the sidecar, nginx as the application. Started, awaited, counted, ended.

Each has an empty /dev/shm of its own (``launch``), where its files lie: nothing of it reaches the host, and nothing
is left when it is killed. The lab reads them through /proc.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import socket
import sys
from http.client import HTTPException, HTTPResponse
from pathlib import Path

import meshnet
from meshnet.kernel import netns
from meshnet.kernel.container_files import read_file
from meshnet.kernel.mounts import SHARED_MEMORY
from meshnet.kernel.run import find_program
from meshnet.lab.certificate import require_mutual_tls
from meshnet.lab.installed import envoy_binary, nginx_binary
from meshnet.lab.process import Child, start, start_sidecar
from meshnet.model.errors import MissingToolError, ToolError
from meshnet.model.value import value
from meshnet.sidecar.config import Settings
from meshnet.sidecar.envoy import EnvoyOptions, build_bootstrap
from meshnet.sidecar.privilege import CAP_NET_ADMIN, CAP_NET_BIND_SERVICE

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from typing import Literal

    from meshnet.lab.process import Enterable
    from meshnet.model.cidr import Family

    ProxyKind = Literal["envoy", "embedded"]
    Behind = Literal["nothing", "proxy-protocol", "x-forwarded-for"]

ADMIN_SOCKET = f"{SHARED_MEMORY}/admin.sock"
ANY_HOST: Mapping[Family, str] = {4: "*", 6: "::"}
ACCESS_LOG = f"{SHARED_MEMORY}/access.log"
LARGEST_FILE = 16 * 1024 * 1024
OPEN_FILES = 8192
ANSWER_SECONDS = 5.0
LISTEN = "0A"
"""TCP_LISTEN of net/tcp_states.h, as /proc/net/tcp prints it."""

_numbers = itertools.count()


@value
class Counts:
    """What a sidecar counted since its start: connections taken, and those that it refused or could not pass on."""

    inbound: int = 0
    outbound: int = 0
    loops: int = 0
    failures: int = 0

    def since(self, before: Counts) -> Counts:
        return Counts(
            self.inbound - before.inbound,
            self.outbound - before.outbound,
            self.loops - before.loops,
            self.failures - before.failures,
        )


class Sidecar:
    """A running sidecar of either kind. A context manager: leaving it stops the process."""

    def __init__(self, kind: str, child: Child, count: Callable[[Child], Counts]) -> None:
        self.kind = kind
        self.child = child
        self._count = count

    def counts(self) -> Counts:
        return self._count(self.child)

    def stop(self) -> None:
        self.child.stop()

    def __enter__(self) -> Sidecar:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()


def start_proxy(
    kind: ProxyKind, told: EnvoyOptions, namespace: Enterable, *, require_client_certificate: bool = False
) -> Sidecar:
    """Start a sidecar as the settings' uid and gid, with CAP_NET_ADMIN. MissingToolError, ToolError.

    The embedded proxy takes the settings alone.
    """
    if kind == "embedded":
        return Sidecar(kind, start_sidecar(told.settings, namespace), _embedded_counts)
    configuration = build_bootstrap(told)
    if require_client_certificate:
        require_mutual_tls(configuration)
    text = json.dumps(configuration)
    return Sidecar(kind, _envoy(text, ".json", told.settings, namespace, _admin_says_ready), _envoy_counts)


def start_custom_proxy(
    command: Path | Sequence[str], settings: Settings, namespace: Enterable, count: Callable[[Child], Counts]
) -> Sidecar:
    """Start somebody's own Envoy configuration or program, as ``start_proxy`` does with its own.

    It is ready when it listens on the ports in the settings. MissingToolError, ToolError, OSError.
    """

    def ready(child: Child) -> bool:
        return all(is_listening(child.pid, port) for port in settings.listener_ports)

    if isinstance(command, Path):
        text = command.read_text(encoding="utf-8")
        return Sidecar("envoy", _envoy(text, command.suffix, settings, namespace, ready), count)
    program = find_program(command[0])
    if program is None:
        raise MissingToolError(f"there is no program {command[0]}")
    argv = [str(Path(program).absolute()), *command[1:]]
    child = launch_server(
        Path(program).name,
        argv,
        namespace,
        folder=str(Path.cwd()),
        uid=settings.uid,
        gid=settings.gid,
        capabilities=(CAP_NET_ADMIN, CAP_NET_BIND_SERVICE),
        ready=ready,
    )
    return Sidecar("other", child, count)


def _envoy(text: str, suffix: str, settings: Settings, namespace: Enterable, ready: Callable[[Child], bool]) -> Child:
    # Two in one namespace would meet at the abstract sockets of a base id; memory is each one's own.
    number = os.getpid() % 100_000 * 1000 + next(_numbers) % 1000
    file = f"bootstrap{suffix}"
    argv = [envoy_binary(), "-c", file, "--base-id", str(number), "--concurrency", "1", "-l", "warning"]
    return launch_server(
        "envoy",
        argv,
        namespace,
        files={file: text},
        uid=settings.uid,
        gid=settings.gid,
        capabilities=(CAP_NET_ADMIN,),
        ready=ready,
    )


def detect_sidecar() -> tuple[ProxyKind, str]:
    """Envoy if it starts here; else the embedded proxy, and why Envoy can't be used. PermissionMissing."""
    try:
        with (
            netns.create_anonymous() as namespace,
            start_proxy("envoy", EnvoyOptions(Settings(), admin=ADMIN_SOCKET), namespace),
        ):
            return "envoy", ""
    except ToolError as error:
        return "embedded", ": ".join([error.message, *error.detail.strip().splitlines()[-1:]])


def start_nginx(
    namespace: Enterable,
    *,
    port: int = 80,
    uid: int | None = None,
    gid: int | None = None,
    families: Sequence[Family] = (4, 6),
    trusted_header: Behind = "nothing",
    trusted: Sequence[str] = (),
    hosts: Mapping[Family, str] = ANY_HOST,
) -> Child:
    """nginx that answers with the client's address and logs it. ``behind`` is what it believes, of ``trusted``.

    ``hosts`` are the addresses that it listens on, by default all.

    One process: a worker would outlive a master that was killed. MissingToolError, ToolError.
    """
    argv = [nginx_binary(), "-p", f"{SHARED_MEMORY}/", "-e", "stderr", "-c", "nginx.conf"]
    return launch_server(
        "nginx",
        argv,
        namespace,
        files={"nginx.conf": nginx_configuration(port, families, trusted_header, trusted, hosts)},
        folders=("temporary",),
        uid=uid,
        gid=gid,
        capabilities=(CAP_NET_BIND_SERVICE,),
        ready=lambda child: is_listening(child.pid, port),
    )


def nginx_configuration(
    port: int,
    families: Sequence[Family],
    trusted_header: Behind,
    trusted: Sequence[str],
    hosts: Mapping[Family, str] = ANY_HOST,
) -> str:
    """The text of nginx.conf."""
    proxied = " proxy_protocol" if trusted_header == "proxy-protocol" else ""
    places = {4: f"{hosts[4]}:{port}", 6: f"[{hosts[6]}]:{port} ipv6only=on"}
    believed = [f"set_real_ip_from {block};" for block in trusted]
    if trusted_header != "nothing":
        header = "proxy_protocol" if trusted_header == "proxy-protocol" else "X-Forwarded-For"
        believed.append(f"real_ip_header {header};")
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
            *(f"listen {places[family]}{proxied};" for family in families),
            *believed,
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
    folders: Sequence[str] = (),
    folder: str = SHARED_MEMORY,
    uid: int | None = None,
    gid: int | None = None,
    capabilities: Sequence[int] = (),
    within: float = 30.0,
) -> Child:
    """Start a program by ``launch``, with files in its own /dev/shm, and wait until it is ``ready``. ToolError."""
    told = {
        "argv": list(argv),
        "files": dict(files),
        "folders": list(folders),
        "folder": folder,
        "files_open": OPEN_FILES,
        "uid": uid,
        "gid": gid,
        "capabilities": list(capabilities),
        "parent": os.getpid(),
    }
    package = str(Path(meshnet.__file__).resolve().parent.parent)
    script = str(Path(__file__).with_name("launch.py"))
    command = [sys.executable, "-I", "-S", script, package, json.dumps(told)]
    return start(name, command, namespace, ready=ready, ready_within=within)


def read_server_file(child: Child, path: str) -> str:
    """The text of a file in a running server's own /dev/shm; empty when it has none."""
    try:
        return read_file(f"/proc/{child.pid}/root", path, LARGEST_FILE).decode("utf-8", "replace")
    except OSError:
        return ""


def is_listening(pid: int, port: int) -> bool:
    """Whether anything in the network namespace of a process listens on a TCP port. Asked of /proc, not by a call."""
    for name in ("tcp", "tcp6"):
        try:
            lines = Path(f"/proc/{pid}/net/{name}").read_text(encoding="ascii").splitlines()[1:]
        except OSError:
            continue
        for line in lines:
            words = line.split()
            if words[3] == LISTEN and int(words[1].rpartition(":")[2], 16) == port:
                return True
    return False


def _embedded_counts(child: Child) -> Counts:
    found = child.stats()
    loops = found["loops_refused"] + found["direct_refused"]
    return Counts(found["accepted_inbound"], found["accepted_outbound"], loops, found["upstream_failures"])


def _envoy_counts(child: Child) -> Counts:
    found = json.loads(_admin(child, "/stats?format=json&type=Counters&usedonly"))["stats"]
    numbers = {item["name"]: int(item["value"]) for item in found if "value" in item}
    failed = ("upstream_cx_connect_fail", "upstream_cx_connect_timeout")
    return Counts(
        numbers.get("listener.inbound.downstream_cx_total", 0),
        numbers.get("listener.outbound.downstream_cx_total", 0),
        sum(number for name, number in numbers.items() if name.endswith("downstream_global_cx_overflow")),
        sum(number for name, number in numbers.items() if name.rpartition(".")[2] in failed),
    )


def _admin_says_ready(child: Child) -> bool:
    with contextlib.suppress(OSError, ToolError):
        return _admin(child, "/ready").strip() == "LIVE"
    return False


def _admin(child: Child, path: str) -> str:
    """An answer of Envoy's admin interface, by its socket in its own /dev/shm."""
    with socket.socket(socket.AF_UNIX) as made:
        made.settimeout(ANSWER_SECONDS)
        made.connect(f"/proc/{child.pid}/root{ADMIN_SOCKET}")
        made.sendall(f"GET {path} HTTP/1.1\r\nHost: admin\r\nConnection: close\r\n\r\n".encode())
        response = HTTPResponse(made)
        try:
            response.begin()
            text = response.read().decode(errors="replace")
        except HTTPException as error:
            raise ToolError(f"envoy's admin interface gave no answer ({type(error).__name__})") from error
    if response.status != 200 and path != "/ready":
        raise ToolError("envoy's admin interface gave no good answer", detail=text[:400])
    return text
