"""The protocols of a test application. In each, the server tells its client the address that it sees."""

import socket
import ssl
from functools import cache
from tempfile import NamedTemporaryFile

from meshnet.lab.testbed.certificate import certificate, client_context

PROTOCOLS = ("plain", "http", "greeting", "tls")
CLIENT_MSS = 700
"""A proxy doesn't pass it on, so it shows the server that a request came directly."""


def serve(protocol, connection):
    """Answer one client. Like real servers, all but the greeting one reject bytes that they don't expect."""
    connection.settimeout(20)
    is_direct = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) <= CLIENT_MSS
    answer = b"bypass" if is_direct else connection.getpeername()[0].encode()
    if protocol == "greeting":
        connection.sendall(answer + b"\n")
        if connection.recv(4096) not in (b"", b"quit"):
            connection.sendall(b"unknown command\n")
    elif protocol == "tls":
        with _server_context().wrap_socket(connection, server_side=True) as session:
            serve("http", session)
    elif protocol == "http":
        status = b"200 OK" if connection.recv(4096).startswith(b"GET ") else b"400 Bad Request"
        connection.sendall(b"HTTP/1.1 %b\r\nContent-Length: %d\r\n\r\n%b" % (status, len(answer), answer))
    elif connection.recv(4096).startswith((b"who", b"GET ")):
        connection.sendall(answer)


def ask(protocol, sock):
    """Return the address that the server reports, or whatever else it says."""
    if protocol == "greeting":
        greeting = sock.recv(100)
        sock.sendall(b"quit")
        return (greeting + sock.recv(100)).decode().strip()
    if protocol == "tls":
        with client_context(with_certificate=False).wrap_socket(sock) as session:
            return ask("http", session)
    if protocol == "http":
        sock.sendall(b"GET / HTTP/1.1\r\nHost: pod\r\n\r\n")
        head, _, body = sock.recv(4096).partition(b"\r\n\r\n")
        return (body if head.startswith(b"HTTP/1.1 200") else head).decode()
    sock.sendall(b"who am I")
    return sock.recv(100).decode()


@cache
def _server_context():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    with NamedTemporaryFile("w") as file:
        file.write(certificate())
        file.flush()
        context.load_cert_chain(file.name)
    return context
