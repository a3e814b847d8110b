"""Make the connection of ``doctor --try``, as the user or from the container in ``--from``."""

from __future__ import annotations

import os
import pwd
import signal
import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from meshnet.core.kernel.netns import Namespace
from meshnet.core.kernel.process.fork import fork
from meshnet.core.model.cidr import format_address
from meshnet.core.model.errors import UsageError, describe_error
from meshnet.core.model.observed.symptom import Symptom
from meshnet.diagnosis.doctor.record.passage import format_endpoint
from meshnet.diagnosis.observe.host import read_network_config
from meshnet.proxy.wire import dns_message

WAIT_SECONDS = 2.5
HTTP_PORTS = (80, 8000, 8080)
DNS_PORT = 53
HTTP_REQUEST = b"HEAD / HTTP/1.1\r\nHost: %b\r\nConnection: close\r\n\r\n"
MAX_ERROR_BYTES = 500
MAX_ANSWER_BYTES = 1 << 16


@contextmanager
def attempt(symptom: Symptom, namespaces: Sequence[Namespace]) -> Iterator[int]:
    """Connect in a child process. Yield a descriptor that becomes readable when the child has finished.

    Raises UsageError if the client is in none of the namespaces, or if the child can't act as that client.
    """
    namespace = _namespace_of_client(symptom, namespaces)
    reader, writer = os.pipe()

    def connect() -> None:
        try:
            with namespace.entered():
                _connect(symptom)
                os._exit(0)  # an ordinary user can't leave the namespace again
        except OSError as error:
            os.write(writer, describe_error(error).encode())

    with open(reader, "rb", buffering=0) as problems:
        pid = fork(connect)
        os.close(writer)
        try:
            yield reader
        finally:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
        if problem := problems.read(MAX_ERROR_BYTES):
            raise UsageError(f"--try cannot act as that client: {problem.decode(errors='replace')}", "use --watch")


def _namespace_of_client(symptom: Symptom, namespaces: Sequence[Namespace]) -> Namespace:
    if symptom.source is None:
        return namespaces[0]
    for namespace in namespaces:
        addresses = (address for link in read_network_config(namespace).links for address in link.addresses)
        if any((address.family, address.number) == (symptom.family, symptom.source) for address in addresses):
            return namespace
    raise UsageError(
        f"--try cannot connect from {format_address(symptom.family, symptom.source)}, which is another machine",
        "use --watch 10 instead, and connect from there",
    )


def _connect(symptom: Symptom) -> None:
    if symptom.uid is not None and symptom.gid is not None and symptom.uid != os.geteuid():
        os.setgroups(_groups(symptom.uid, symptom.gid))
        os.setgid(symptom.gid)
        os.setuid(symptom.uid)
    signal.alarm(int(3 * WAIT_SECONDS))  # in case doctor is killed
    kind = socket.SOCK_STREAM if symptom.transport == "tcp" else socket.SOCK_DGRAM
    with socket.socket(socket.AF_INET if symptom.family == 4 else socket.AF_INET6, kind) as sock:
        if symptom.source is not None:
            sock.bind((format_address(symptom.family, symptom.source), 0))
        sock.settimeout(WAIT_SECONDS)
        with suppress(OSError):  # the recording shows what went wrong
            sock.connect((format_address(symptom.family, symptom.destination), symptom.port))
            sock.send(_request(symptom))
            sock.recv(MAX_ANSWER_BYTES)


def _groups(uid: int, gid: int) -> list[int]:
    try:
        return os.getgrouplist(pwd.getpwuid(uid).pw_name, gid)
    except KeyError:
        return []


def _request(symptom: Symptom) -> bytes:
    """Return a harmless request if the port's protocol is known. Otherwise the server gets no data."""
    if symptom.transport == "udp":
        return dns_message.build_query("localhost", dns_message.A) if symptom.port == DNS_PORT else b""
    host = format_endpoint(symptom.family, (symptom.destination, symptom.port))
    return HTTP_REQUEST % host.encode() if symptom.port in HTTP_PORTS else b""
