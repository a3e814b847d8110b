"""Look a name up as the pod's application would: in its /etc/hosts, and then with the resolvers in its resolv.conf."""

from __future__ import annotations

import secrets
import socket
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass

from meshnet.core.kernel.netns import NamespaceRef
from meshnet.core.kernel.process.container_files import read_file
from meshnet.core.model.cidr import Family, format_address, parse_address
from meshnet.core.model.errors import describe_error
from meshnet.core.model.flow import Flow
from meshnet.core.model.value import replace
from meshnet.probe.connect.endpoints import Destination
from meshnet.probe.connect.lookup import MAX_DATAGRAM_BYTES, TRIES, TRY_SECONDS
from meshnet.probe.connect.outbound_verdict import RCODES
from meshnet.probe.traffic.client import open_with_mark
from meshnet.probe.traffic.connections import readable
from meshnet.proxy.dns.host_files import HostFiles
from meshnet.proxy.wire import dns_message

RECORD_TYPES = {4: dns_message.A, 6: dns_message.AAAA}
MAX_HOSTS_LINES = 100
MAX_CANDIDATES = 33  # Kubernetes allows 32 search domains
LOOKUP_SECONDS = 25


@dataclass(frozen=True, slots=True)
class Reply:
    """A resolver's reply to one query. Without an ``rcode`` there was none, and ``problem`` says why."""

    rcode: int | None = None
    addresses: tuple[str, ...] = ()
    problem: str = "does not answer"


@dataclass(frozen=True, slots=True)
class Lookup:
    """The addresses of a name and their ``source``, or the ``problem`` and perhaps its ``fix``."""

    addresses: tuple[str, ...] = ()
    source: str = ""
    problem: str = ""
    fix: str = ""


Ask = Callable[[str, str, Family], Reply]
"""Asks a resolver for a name's addresses in one family."""


class PodFiles(HostFiles):
    """How a pod resolves names."""

    @property
    def asks_resolvers(self) -> bool:
        """Whether nsswitch.conf has a source that may use DNS. An unknown one, such as ``resolve``, may."""
        return not self._modules <= {"files", "myhostname"}


def read_host_files(ref: NamespaceRef, pids: Sequence[int], name: str) -> PodFiles:
    """Return a pod's settings for a name. The first of its processes that has a file supplies it. Raises OSError."""

    def read(file: str) -> str:
        places = [(f"/proc/{pid}/root", f"/etc/{file}") for pid in pids]
        if ref.kind == "name":  # ip-netns(8) mounts this file over the one in /etc
            places.insert(0, ("/", f"/etc/netns/{ref.text}/{file}"))
        if not pids:
            places.append(("/", f"/etc/{file}"))
        return next(_contents(places), "")

    hosts = [line for line in read("hosts").lower().splitlines() if name in line.split()]
    return PodFiles(read("resolv.conf"), "\n".join(hosts[:MAX_HOSTS_LINES]), read("nsswitch.conf"), own_name="")


def _contents(places: Sequence[tuple[str, str]]) -> Iterator[str]:
    for root, path in places:
        try:
            yield read_file(root, path).decode(errors="replace")
        except (FileNotFoundError, ProcessLookupError):
            continue


def resolve(destination: Destination, files: PodFiles, families: Collection[Family], ask: Ask) -> Lookup:
    """Return a destination's addresses in the pod's families. Only ``ask`` does I/O."""
    name = destination.name
    assert name is not None
    if fixed := tuple(address for address in files.fixed_addresses(name) if parse_address(address)[0] in families):
        return Lookup(fixed, "/etc/hosts")
    if not files.asks_resolvers:
        problem = f"/etc/hosts has no address for {name}, and /etc/nsswitch.conf does not list dns"
        return Lookup(problem=problem, fix="write `hosts: files dns` in the pod's /etc/nsswitch.conf")
    candidates = [name] if destination.host.endswith(".") else files.candidates(name)[:MAX_CANDIDATES]
    servers = [server.host for server in files.servers]
    deadline = time.monotonic() + LOOKUP_SECONDS
    problem = ""
    is_searching = True
    for candidate in candidates:
        if not is_searching and candidate != name:
            continue
        server, reply = _ask_in_turn(servers, candidate, sorted(families), ask)
        if reply.addresses:
            return Lookup(reply.addresses, f"the resolver {server}")
        if reply.rcode not in (dns_message.NO_ERROR, dns_message.NO_SUCH_NAME):
            problem = problem or f"the resolver {server} {_describe(reply)}"
        # After a timeout, libc skips the rest of the search list.
        is_searching = reply.rcode is not None and time.monotonic() < deadline
    versions = " or ".join(f"IPv{family}" for family in sorted(families))
    return Lookup(problem=problem or f"the resolver {servers[0]} knows no {versions} address for {name}")


def _ask_in_turn(servers: list[str], name: str, families: Sequence[Family], ask: Ask) -> tuple[str, Reply]:
    """Return the first resolver that knows the answer, and move it to the front. If none does, return the first."""
    failures = []
    for server in list(servers):
        reply = ask(server, name, families[0])
        if reply.rcode not in (dns_message.NO_ERROR, dns_message.NO_SUCH_NAME):
            failures.append((server, reply))
            continue
        servers.remove(server)
        servers.insert(0, server)
        others = [address for family in families[1:] for address in ask(server, name, family).addresses]
        return server, Reply(reply.rcode, (*reply.addresses, *others))
    return max(failures, key=lambda failure: failure[1].rcode is not None)


def _describe(reply: Reply) -> str:
    if reply.rcode is None:
        return reply.problem
    return f"answers {RCODES.get(reply.rcode, f'error {reply.rcode}')}"


def ask_resolver(flow: Flow, name: str, family: Family) -> Reply:
    """Send a query with a flow's owner, to its destination. Call this in the pod."""
    query = dns_message.build_query(name, RECORD_TYPES[family], secrets.randbits(16))
    progress = ""
    try:
        message = _ask_over_udp(flow, query) if flow.transport == "udp" else None
        if message and int.from_bytes(message[2:4]) & dns_message.TRUNCATED:
            progress = "truncates its answer over UDP, and over TCP "
        if message is None or progress:
            message = _ask_over_tcp(replace(flow, transport="tcp"), query)
        addresses = dns_message.answered_addresses(message)
    except TimeoutError:
        return Reply(problem=f"{progress}does not answer")
    except OSError as error:
        return Reply(problem=f"{progress}cannot be reached ({describe_error(error)})")
    except ValueError:
        return Reply(problem=f"{progress}sends a malformed reply")
    in_family = tuple(address for address in addresses if parse_address(address)[0] == family)
    return Reply(message[3] & dns_message.RCODE_MASK, in_family)


def _ask_over_udp(flow: Flow, query: bytes) -> bytes:
    with open_with_mark(flow) as sock:
        sock.connect((format_address(flow.family, flow.destination), flow.port))
        for _ in range(TRIES):
            sock.send(query)
            deadline = time.monotonic() + TRY_SECONDS
            for _ in readable(sock, seconds=TRY_SECONDS):
                if (message := sock.recv(MAX_DATAGRAM_BYTES))[:2] == query[:2]:
                    return message
                if time.monotonic() > deadline:
                    break
    raise TimeoutError


def _ask_over_tcp(flow: Flow, query: bytes) -> bytes:
    with open_with_mark(flow) as sock:
        sock.settimeout(TRIES * TRY_SECONDS)
        sock.connect((format_address(flow.family, flow.destination), flow.port))
        sock.sendall(len(query).to_bytes(2) + query, socket.MSG_NOSIGNAL)
        stream = b""
        for _ in readable(sock, seconds=TRIES * TRY_SECONDS):
            data = sock.recv(MAX_DATAGRAM_BYTES)
            stream += data
            if not data or len(stream) >= 2 + int.from_bytes(stream[:2]):
                return stream[2:]
    raise TimeoutError
