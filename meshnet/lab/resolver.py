"""A DNS server of the lab: whatever it is asked, it answers with its own name, so that one sees who was reached.

``python -m meshnet.lab.resolver '{"name": "resolver", "port": 53, "hosts": ["203.0.113.53"]}'``; UDP and TCP. Writes
``ready`` on stdout when it listens.
"""

from __future__ import annotations

import json
import selectors
import socket
import struct
import sys

from meshnet.model.errors import EXIT_FAILED
from meshnet.sidecar.privilege import CAP_NET_BIND_SERVICE, die_with_parent, drop_privileges

PEER_SECONDS = 2.0


def main(arguments: list[str]) -> int:
    """Answer until killed; the exit code is one of those in ``model.errors``."""
    told = json.loads(arguments[0])
    kinds = (socket.SOCK_DGRAM, socket.SOCK_STREAM)
    try:
        drop_privileges(told.get("uid"), told.get("uid"), (CAP_NET_BIND_SERVICE,))
        die_with_parent()
        made = [_opened(host, told["port"], kind) for host in told["hosts"] for kind in kinds]
    except OSError as error:
        print(f"resolver: {error}", file=sys.stderr)
        return EXIT_FAILED
    print("ready", flush=True)
    _serve(made, told["name"])
    return 0


def build_reply(question: bytes, name: str) -> bytes:
    """The answer to a query of one question: a TXT record that holds the name (RFC 1035 sections 4.1 and 3.3.14)."""
    text = name.encode()
    head = question[:2] + struct.pack("!5H", 0x8180, 1, 1, 0, 0)
    record = struct.pack("!3HIH", 0xC00C, 16, 1, 0, len(text) + 1) + bytes((len(text),)) + text
    return head + question[12:] + record


def _opened(host: str, port: int, kind: socket.SocketKind) -> socket.socket:
    made = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, kind)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    made.bind((host, port))
    if kind == socket.SOCK_STREAM:
        made.listen(16)
    return made


def _serve(sockets: list[socket.socket], name: str) -> None:
    selector = selectors.DefaultSelector()
    for made in sockets:
        selector.register(made, selectors.EVENT_READ)
    while True:
        for key, _ in selector.select():
            ready = key.fileobj
            assert isinstance(ready, socket.socket)
            try:
                (_datagram if ready.type == socket.SOCK_DGRAM else _stream)(ready, name)
            except OSError:
                continue  # the caller went away: its trouble ends there


def _datagram(made: socket.socket, name: str) -> None:
    question, caller = made.recvfrom(512)
    made.sendto(build_reply(question, name), caller)


def _stream(made: socket.socket, name: str) -> None:
    accepted, _ = made.accept()
    with accepted:
        accepted.settimeout(PEER_SECONDS)
        question = accepted.recv(514)[2:]
        if len(question) > 12:
            whole = build_reply(question, name)
            accepted.sendall(struct.pack("!H", len(whole)) + whole)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
