"""The application of the lab: an HTTP server that answers with the addresses it sees.

``python -m meshnet.lab.application '{"port": 80, "uid": 1000}'``. ``GET /peer`` gives the peer's address alone,
``/port`` its port, any other path ``{"peer": …, "peer_port": …, "local": "address:port"}``. Writes ``ready`` on stdout
when it listens.
"""

from __future__ import annotations

import json
import socket
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from meshnet.model.errors import EXIT_FAILED
from meshnet.sidecar.listener import create_listener
from meshnet.sidecar.origin import endpoint_from_sockaddr
from meshnet.sidecar.privilege import CAP_NET_BIND_SERVICE, die_with_parent, drop_privileges, limit_capabilities

TOLD = {"port": 80, "uid": None, "gid": None, "families": (4, 6), "hosts": ("", "")}
"""What the application is told. ``uid`` and ``gid`` None stay as they are. ``hosts`` has an address for each family."""


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    timeout = 30
    wbufsize = -1  # an answer in one piece, which no delayed acknowledgement holds up

    def do_GET(self) -> None:
        peer, local = endpoint_from_sockaddr(self.client_address), endpoint_from_sockaddr(self.connection.getsockname())
        said = {"peer": peer.host, "peer_port": peer.port, "local": str(local)}
        body = {"/peer": peer.host, "/port": str(peer.port)}.get(self.path, json.dumps(said)).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """Say nothing: what is written on stderr is kept as a reason for a failure."""


class Server(ThreadingHTTPServer):
    daemon_threads = True

    def __init__(self, listener: socket.socket) -> None:
        super().__init__(("", 0), Handler, bind_and_activate=False)
        self.socket.close()
        self.socket = listener
        listener.setblocking(True)

    def handle_error(self, *_: object) -> None:
        """A client that went away is nobody's fault."""


def main(arguments: list[str]) -> int:
    """Serve until killed; the exit code is one of those in ``model.errors``."""
    told = TOLD | json.loads(arguments[0])
    try:
        drop_privileges(told["uid"], told["gid"], (CAP_NET_BIND_SERVICE,))
        die_with_parent()
        ends = zip(told["families"], told["hosts"] or ("", ""), strict=False)
        servers = [Server(create_listener(family, told["port"], host)) for family, host in ends]
        limit_capabilities(())
    except OSError as error:
        print(f"application: {error}", file=sys.stderr)
        return EXIT_FAILED
    threads = [threading.Thread(target=server.serve_forever, daemon=True) for server in servers]
    for thread in threads:
        thread.start()
    print("ready", flush=True)  # which ends this process if its parent has gone
    for thread in threads:
        thread.join()
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
