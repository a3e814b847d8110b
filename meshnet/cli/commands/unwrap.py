"""``meshnet unwrap``: let an application see the client that a PROXY protocol header names."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from typing import TypeVar

import click

from meshnet.cli.options import Seconds, backend_option, netns_options
from meshnet.core.kernel import systemd
from meshnet.core.kernel.netns import (
    CURRENT_NAMESPACE,
    ContainerPid,
    namespace_ref,
    open_namespace,
    require_capabilities,
)
from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.errors import InvalidValue, UsageError
from meshnet.core.model.own_proxy import SocketRange, UnwrapEntry, parse_listen, parse_target
from meshnet.core.reconciler.session import BackendOption
from meshnet.proxy.connection_log import RecordWriter
from meshnet.proxy.limited_log import STDOUT_FD, print_line
from meshnet.proxy.runtime.workers import MAX_DEFAULT_WORKERS as MAX_DEFAULT_WORKERS
from meshnet.proxy.settings import MAX_CONNECTIONS
from meshnet.proxy.unwrap.settings import UdpHeaders, Unwrap
from meshnet.service.supervisor.events import EventHub
from meshnet.service.supervisor.services import Supervisor, prepare_process
from meshnet.service.supervisor.unwrap import Place, UnwrapService
from meshnet.service.task import Task

T = TypeVar("T")


@click.command()
@click.option(
    "--listen",
    multiple=True,
    required=True,
    metavar="ADDRESS:PORT",
    help="Where the sender connects. [::] includes IPv4. The port can be a range, as in 80-89. Can be repeated.",
)
@click.option(
    "--to",
    multiple=True,
    required=True,
    metavar="ADDRESS:PORT",
    help="The application. Give one IPv4 and one IPv6 address to keep the addresses of all clients. "
    "Without a port, it gets the listener's. A range of ports must be as long as that of --listen.",
)
@click.option(
    "--trust",
    multiple=True,
    required=True,
    metavar="CIDR",
    help="The senders, which can claim any client's address. All others are refused. Can be repeated.",
)
@click.option("--udp", is_flag=True, help="Unwrap UDP instead of TCP.")
@click.option(
    "--udp-headers",
    type=click.Choice(["auto", "first", "every"]),
    help="Which datagrams of a sender's socket have a header. With 'first', as for frp, later headers are dropped.  "
    "[default: auto]",
)
@netns_options
@backend_option
@click.option(
    "--max-connections",
    type=click.IntRange(1, MAX_CONNECTIONS),
    metavar="N",
    help="Maximum open connections or UDP flows in each process. The default is that of `meshnet sidecar`.",
)
@click.option(
    "--workers",
    type=click.IntRange(1, 64),
    metavar="N",
    help=f"Processes that relay TCP.  [default: one for each core, up to {MAX_DEFAULT_WORKERS}; "
    "1 with --max-connections]",
)
@click.option(
    "--drain-timeout",
    type=Seconds(),
    default=3,
    show_default=True,
    metavar="SECONDS",
    help="After SIGTERM, wait this long for open connections to finish.",
)
@click.option("--log", metavar="FILE", help="Log each connection to FILE as a line of JSON. Use - for standard error.")
def unwrap(
    *,
    listen: tuple[str, ...],
    to: tuple[str, ...],
    trust: tuple[str, ...],
    udp: bool,
    udp_headers: UdpHeaders | None,
    netns: str | None,
    pid: int | None,
    backend: BackendOption,
    max_connections: int | None,
    workers: int | None,
    drain_timeout: float,
    log: str | None,
) -> None:
    """Remove the PROXY protocol header, and connect to the application from the client's address.

    This reads versions 1 and 2, as frp, HAProxy and cloud load balancers send them. It adds its rules as a named spec,
    prints `ready`, replaces a worker that dies or hangs, restores the rules after a firewall flush, and removes them
    when it stops. After `kill -9`, the next start or `meshnet remove` does.

    With --container, --listen is on this host and --to is inside the container, which is followed across restarts.
    With --netns and --pid, both are in that namespace, and the command ends with it.

    \b
    Examples:
      meshnet unwrap --listen 127.0.0.1:2525 --to 127.0.0.1:25 --to '[::1]:25' --trust 127.0.0.1
      meshnet unwrap --udp --listen 0.0.0.0:5353 --to 127.0.0.1:53 --trust 10.0.0.0/24
      meshnet unwrap --listen 0.0.0.0:2525 --to 127.0.0.1:25 --trust 10.0.0.7 --container mail
    """
    if udp_headers and not udp:
        raise UsageError("--udp-headers needs --udp")
    if udp and workers not in (None, 1):
        raise UsageError("--udp works with one process only", hint="remove --workers")
    entry = UnwrapEntry(
        _parse_all("--listen", parse_listen, listen),
        _targets(to),
        _parse_all("--trust", parse_cidr, (cidr.strip() for text in trust for cidr in text.split(","))),
        udp_headers=udp_headers,
        max_connections=max_connections,
        workers=workers,
    )
    try:
        settings = Unwrap.from_entry(entry, "udp" if udp else "tcp", drain_timeout)
    except InvalidValue as error:
        raise UsageError(f"--to: {error.message}", hint=error.hint) from error
    place = _place(netns, pid)
    require_capabilities(("CAP_NET_ADMIN",), "connecting from a client's address")
    prepare_process()
    if any(cidr.covers_all for cidr in settings.trusted):
        _log("warning: with this --trust, anyone who can reach --listen can claim any address")
    events = EventHub(None if log is None else RecordWriter(log))
    supervisor = Supervisor(_log, events, needs_proxies=True)
    with open_namespace(CURRENT_NAMESPACE if isinstance(pid, ContainerPid) else namespace_ref(netns, pid)) as namespace:
        supervisor.report_in(namespace)
    service = UnwrapService(settings, place, backend, _log, events.outlet)
    with supervisor:
        supervisor.services[service] = service
        supervisor.run([_Answers(service)], _announce_ready, drains_on=["terminate"])


class _Answers(Task):
    """Answers SIGUSR1 with the counters. SIGHUP has nothing to read again."""

    def __init__(self, service: UnwrapService) -> None:
        self._service = service

    def report(self) -> None:
        if self._service.workers:
            print_line(json.dumps({"stats": self._service.workers.stats()}))

    def reload(self) -> None:
        _log("nothing to reload, because the settings are on the command line; `meshnet up` reloads a spec's")


def _place(netns: str | None, pid: int | None) -> Place:
    ref = namespace_ref(netns, pid)
    if not isinstance(pid, ContainerPid):
        return Place(ref, ref)
    return Place(CURRENT_NAMESPACE, ref, pid.name)


def _parse_all(option: str, parse: Callable[[str], T], texts: Iterable[str]) -> tuple[T, ...]:
    try:
        return tuple(dict.fromkeys(map(parse, texts)))
    except InvalidValue as error:
        raise UsageError(f"{option}: {error.message}", hint=error.hint) from error


def _targets(texts: Iterable[str]) -> tuple[SocketRange, ...]:
    targets = _parse_all("--to", parse_target, texts)
    if len({target.address.family for target in targets}) < len(targets):
        hint = "give one address for IPv4 and one for IPv6, and run another command for another application"
        raise UsageError("--to has two addresses of one family", hint=hint)
    return targets


def _log(line: str) -> None:
    print_line(f"unwrap: {line}")


def _announce_ready() -> None:
    print_line("ready", STDOUT_FD)
    systemd.notify_ready()
