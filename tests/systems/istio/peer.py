"""The application and the clients in the mesh. It uses nothing of meshnet.

serve [localhost]        answer with the client's address, and with " mtls" if the proxy has named its certificate
ask JSON                 make the requests {name: [protocol, host, port, text]}, and print the answers by name
load HOST PORT COUNT     make short HTTP connections, 16 at a time, and count each answer
hold HOST PORT           use one connection and open new ones until standard input closes, and count each answer
"""

import collections
import contextlib
import json
import select
import signal
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

PORTS = {"http": 8080, "tcp": 9000, "tcp-greeting": 9001, "http-other": 9003}
LOCALHOST_PORT = 9002
TIMEOUT_SECONDS = 4
LATE_SECONDS = 70
"""Longer than conntrack remembers a half-closed connection by default."""


def answer(sock, client, port):
    with sock, contextlib.suppress(OSError):
        if port == PORTS["tcp-greeting"]:
            sock.sendall(client)
        while request := sock.recv(65536):
            if request.startswith(b"late"):
                time.sleep(LATE_SECONDS)
            if not request.startswith(b"GET "):
                sock.sendall(client)
                continue
            body = client + b" mtls" if b"x-forwarded-client-cert" in request else client
            sock.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
            if b"Connection: close" in request:
                return


def serve(on_localhost):
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    listeners = [socket.create_server(("", port)) for port in PORTS.values()]
    if on_localhost:
        listeners.append(socket.create_server(("127.0.0.1", LOCALHOST_PORT)))
    while True:
        for listener in select.select(listeners, [], [])[0]:
            sock, (client, _) = listener.accept()
            threading.Thread(
                target=answer, args=(sock, client.encode(), listener.getsockname()[1]), daemon=True
            ).start()


def exchange(sock, text):
    sock.sendall(text.encode())
    return sock.recv(999).decode(errors="replace") or "closed"


def wait_half_closed(sock):
    sock.sendall(b"late: who am I, server?\n")
    time.sleep(2)  # Envoy drops a connection that ends while its listener filters still inspect it
    sock.shutdown(socket.SHUT_WR)
    sock.settimeout(LATE_SECONDS + 20)
    return sock.recv(999).decode() or "closed"


def fetch(sock, host):
    sock.sendall(f"GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode())
    with sock.makefile("rb") as stream:
        head, _, body = stream.read().decode().partition("\r\n\r\n")
    if not head:
        return "closed"
    status = head.split()[1]
    return body if status == "200" else status


def ask(protocol, host, port, text=""):
    """Return the answer, an HTTP error's status, or how the connection failed. For HTTP, ``text`` is the Host."""
    try:
        with socket.create_connection((host, port), TIMEOUT_SECONDS) as sock:
            if protocol == "half-close":
                return wait_half_closed(sock)
            if protocol.startswith("http"):
                return fetch(sock, text or f"{host}:{port}")
            return exchange(sock, "" if protocol == "tcp-greeting" else f"{text}who am I, server?\n")
    except TimeoutError:
        return "timeout"
    except socket.gaierror:
        return "unknown name"
    except OSError:
        return "closed"


def hold(host, port):
    with socket.create_connection((host, port), 60) as sock:
        yield exchange(sock, "who am I, server?\n")
        print("connected", flush=True)
        while not select.select([sys.stdin], [], [], 0.2)[0]:
            yield exchange(sock, "who am I, server?\n")
            with socket.create_connection((host, port), 60) as new_sock:
                yield exchange(new_sock, "who am I, server?\n")


def ask_all(requests):
    with ThreadPoolExecutor(16) as pool:
        return list(pool.map(lambda request: ask(*request), requests))


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["serve", *options]:
            serve("localhost" in options)
        case ["ask", text]:
            by_name = json.loads(text)
            print(json.dumps(dict(zip(by_name, ask_all(by_name.values()), strict=True))))
        case ["load", host, port, count]:
            print(json.dumps(collections.Counter(ask_all([("http", host, int(port))] * int(count)))))
        case ["hold", host, port]:
            print(json.dumps(collections.Counter(hold(host, int(port)))))
        case _:
            sys.exit(__doc__)
