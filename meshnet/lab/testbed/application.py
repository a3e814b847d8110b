"""The lab's echo application: an HTTP server that responds with the addresses that it sees.

Run as ``python -m meshnet.lab.testbed.application '{"port": 80, "uid": 1000}'``. It prints ``ready`` once it is
listening. ``GET /peer`` returns the client's address and ``GET /port`` its port. Any other path returns ``{"peer": …,
"peer_port": …, "local": "address:port"}``. With ``udp_hosts``, it also answers each datagram to those addresses with
the sender's address. ``ports`` lists several ports in place of ``port``. ``GET /late`` is a slow ``/peer``.
"""

from __future__ import annotations

import contextlib
import json
import socket
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from meshnet.core.model.errors import EXIT_FAILED, describe_error
from meshnet.proxy.listener import create_listener
from meshnet.proxy.original_destination import endpoint_from_sockaddr
from meshnet.proxy.runtime.privilege import CAP_NET_BIND_SERVICE, die_with_parent, drop_privileges, limit_capabilities

LATE_SECONDS = 1.5
WILDCARD_HOSTS = ("", "")
DEFAULT_CONFIG = {"port": 80, "uid": None, "gid": None, "families": (4, 6), "hosts": WILDCARD_HOSTS, "udp_hosts": ()}
"""A ``uid`` or ``gid`` of None is left unchanged. ``hosts`` has one bind address per family, where "" means all."""


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    timeout = 30
    wbufsize = -1  # send each response in one write, so that a delayed ACK cannot stall it

    def do_GET(self) -> None:
        peer = endpoint_from_sockaddr(self.client_address)
        local = endpoint_from_sockaddr(self.connection.getsockname())
        addresses = {"peer": peer.host, "peer_port": peer.port, "local": str(local)}
        bodies_by_path = {"/peer": peer.host, "/late": peer.host, "/port": str(peer.port)}
        body = bodies_by_path.get(self.path, json.dumps(addresses)).encode()
        if self.path == "/late":
            time.sleep(LATE_SECONDS)
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """Don't log requests, so that stderr contains only errors."""


class Server(ThreadingHTTPServer):
    """An HTTP server that uses an existing listening socket."""

    daemon_threads = True

    def __init__(self, listener: socket.socket) -> None:
        super().__init__(("", 0), Handler, bind_and_activate=False)
        self.socket.close()
        self.socket = listener
        listener.setblocking(True)

    def handle_error(self, *_: object) -> None:
        """Ignore errors, since clients are expected to disconnect abruptly."""


def bind_udp(host: str, port: int) -> socket.socket:
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM)
    if ":" in host:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
    sock.bind((host, port))
    return sock


def answer_datagrams(sock: socket.socket) -> None:
    while True:
        _, sender = sock.recvfrom(512)
        with contextlib.suppress(OSError):  # some scenarios have no route back, on purpose
            sock.sendto(f"{sender[0]}\n".encode(), sender)


def main(arguments: list[str]) -> int:
    """Serve until killed, or return an exit code if start-up fails. ``arguments[0]`` is the JSON config."""
    config = DEFAULT_CONFIG | json.loads(arguments[0])
    try:
        drop_privileges(config["uid"], config["gid"], (CAP_NET_BIND_SERVICE,))
        die_with_parent()
        ports = config.get("ports", [config["port"]])
        bind_addresses = zip(config["families"], config["hosts"] or WILDCARD_HOSTS, strict=False)
        servers = [Server(create_listener(family, port, host)) for family, host in bind_addresses for port in ports]
        udp_sockets = [bind_udp(host, port) for host in config["udp_hosts"] for port in ports]
        limit_capabilities(())
    except OSError as error:
        print(f"cannot start the application: {describe_error(error)}", file=sys.stderr)
        return EXIT_FAILED
    # Without a poll interval, an idle server never wakes up.
    threads = [threading.Thread(target=server.serve_forever, args=(None,), daemon=True) for server in servers]
    threads += [threading.Thread(target=answer_datagrams, args=(sock,), daemon=True) for sock in udp_sockets]
    for thread in threads:
        thread.start()
    # If the parent exited before die_with_parent() was called, this raises BrokenPipeError and ends the process.
    print("ready", flush=True)
    for thread in threads:
        thread.join()
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
