"""A DNS server that identifies itself in every reply, so that a client can tell which server it reached.

Run as ``python -m meshnet.lab.testbed.resolver '{"name": "resolver", "port": 53, "hosts": ["203.0.113.53"]}'``.
It serves UDP and TCP, and prints ``ready`` once it is listening.
"""

from __future__ import annotations

import json
import selectors
import socket
import struct
import sys

from meshnet.core.model.errors import EXIT_FAILED, describe_error
from meshnet.proxy.runtime.privilege import CAP_NET_BIND_SERVICE, die_with_parent, drop_privileges
from meshnet.proxy.wire import dns_message

CLIENT_TIMEOUT_SECONDS = 2.0
MAX_QUERY_BYTES = 512
LENGTH_PREFIX_BYTES = 2


def main(arguments: list[str]) -> int:
    """Serve until killed, or return an exit code if start-up fails. ``arguments[0]`` is the JSON config."""
    config = json.loads(arguments[0])
    kinds = (socket.SOCK_DGRAM, socket.SOCK_STREAM)
    try:
        uid = gid = config.get("uid")  # the group has the same id as the user
        drop_privileges(uid, gid, (CAP_NET_BIND_SERVICE,))
        die_with_parent()
        sockets = [_bind_socket(host, config["port"], kind) for host in config["hosts"] for kind in kinds]
    except OSError as error:
        print(f"cannot start the resolver: {describe_error(error)}", file=sys.stderr)
        return EXIT_FAILED
    print("ready", flush=True)
    _serve(sockets, config["name"])
    return 0


def build_reply(query: bytes, name: str) -> bytes:
    """Return a reply that has ``name`` as its TXT record, or b"" if the message is not a query."""
    parsed = dns_message.parse_query(query)
    if parsed is None:
        return b""
    records = [dns_message.txt_record(name)] if parsed.record_type == dns_message.TXT else []
    return dns_message.build_reply(parsed, records, ttl=0)


def _bind_socket(host: str, port: int, kind: socket.SocketKind) -> socket.socket:
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, kind)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    sock.bind((host, port))
    if kind == socket.SOCK_STREAM:
        sock.listen(16)
    return sock


def _serve(sockets: list[socket.socket], server_name: str) -> None:
    selector = selectors.DefaultSelector()
    for sock in sockets:
        selector.register(sock, selectors.EVENT_READ)
    while True:
        for key, _ in selector.select():
            readable = key.fileobj
            assert isinstance(readable, socket.socket)
            reply = _reply_over_udp if readable.type == socket.SOCK_DGRAM else _reply_over_tcp
            try:
                reply(readable, server_name)
            except OSError:
                continue  # this client disconnected, so keep serving the others


def _reply_over_udp(sock: socket.socket, name: str) -> None:
    query, client = sock.recvfrom(MAX_QUERY_BYTES)
    if reply := build_reply(query, name):
        sock.sendto(reply, client)


def _reply_over_tcp(sock: socket.socket, name: str) -> None:
    accepted, _ = sock.accept()
    with accepted:
        accepted.settimeout(CLIENT_TIMEOUT_SECONDS)
        query = accepted.recv(LENGTH_PREFIX_BYTES + MAX_QUERY_BYTES)[LENGTH_PREFIX_BYTES:]
        if reply := build_reply(query, name):
            accepted.sendall(struct.pack("!H", len(reply)) + reply)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
