"""Web servers and their clients: ``web.py serve HOST``, or ``web.py HOST ROW...``.

Each client returns what it got, and the address that its server saw. Every request names the client in
X-Forwarded-For, as a load balancer would.
"""

import hashlib
import http.client
import http.server
import json
import os
import socket
import socketserver
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import unquote, urlsplit

import grpc
from websockets.sync.client import connect
from websockets.sync.server import serve

HTTP1_PORT, WEBSOCKET_PORT, GRPC_PORT, HTTP2_PORT, FRONT_PORT = 8080, 8081, 8082, 8083, 8090
IS_IPV6 = ":" in sys.argv[2 if sys.argv[1] == "serve" else 1]
CLIENT = "fd77::1" if IS_IPV6 else "10.77.0.1"
FORWARDED = {"X-Forwarded-For": CLIENT}
SECONDS = 30
UPLOAD = bytes(range(256)) * 32768


class Server(http.server.ThreadingHTTPServer):
    address_family = socket.AF_INET6 if IS_IPV6 else socket.AF_INET

    def server_bind(self):
        socketserver.TCPServer.server_bind(self)  # without the reverse lookup, which nothing would answer


def authority(host, port):
    return f"[{host}]:{port}" if IS_IPV6 else f"{host}:{port}"


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    first_event_arrived = threading.Semaphore(0)
    crashes = 0

    def answer(self, body, status=200):
        self.send_response(status, "As Sent")
        self.send_header("X-Peer", self.client_address[0])
        if body is not None:
            self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body or b"")

    def do_GET(self):
        if self.path == "/events":  # the second event waits until the client has the first
            self.close_connection = True
            self.answer(None)
            self.wfile.write(b"data: 1\n\n")
            self.wfile.write(b"data: 2\n\n" if self.first_event_arrived.acquire(timeout=SECONDS) else b"")
        elif self.path == "/next":
            self.first_event_arrived.release()
            self.answer(b"")
        elif self.path == "/crashes":
            self.answer(b"%d" % Handler.crashes)
            Handler.crashes = 0
        elif self.path == "/upgrade":
            self.close_connection = True
            head = f"Connection: Upgrade\r\nUpgrade: {self.headers['Upgrade']}\r\nX-Peer: {self.client_address[0]}"
            self.wfile.write(f"HTTP/1.1 101 Switching Protocols\r\n{head}\r\n\r\n".encode())
            self.wfile.write(self.rfile.readline().upper())
        elif self.path == "/headers":
            headers = sorted(item for item in self.headers.items() if item[0].lower() != "x-forwarded-for")
            self.answer(json.dumps(headers).encode())
        else:
            self.answer(self.path.encode())

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.path == "/crash":
            Handler.crashes += 1
            self.close_connection = True
        else:
            self.answer(hashlib.sha256(body).hexdigest().encode())

    def send_error(self, *args):
        Handler.crashes += 1  # a request that is repeated in HTTP/2 ends here
        super().send_error(*args)


def echo_messages(websocket):
    websocket.send(websocket.remote_address[0])
    for message in websocket:
        websocket.send(message)


def echo_stream(requests, context):
    _, _, peer = unquote(context.peer()).partition(":")
    yield urlsplit(f"//{peer}").hostname.encode()
    yield from requests
    context.abort(grpc.StatusCode.OUT_OF_RANGE, "in the trailers")


def run_servers(host):
    server = grpc.server(ThreadPoolExecutor(2))
    methods = {"Echo": grpc.stream_stream_rpc_method_handler(echo_stream)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test", methods)])
    server.add_insecure_port(authority(host, GRPC_PORT))
    server.start()
    listener = socket.create_server((host, WEBSOCKET_PORT), family=Server.address_family)
    threading.Thread(target=serve(echo_messages, sock=listener).serve_forever).start()
    Server((host, HTTP1_PORT), Handler).serve_forever()


def start_request(host, path, method="GET", body=None, headers=None, port=HTTP1_PORT):
    connection = http.client.HTTPConnection(host, port, timeout=SECONDS)
    connection.request(method, path, body, {"Host": "shop", **FORWARDED, **(headers or {})})
    return connection.getresponse()


def request(*arguments, **options):
    response = start_request(*arguments, **options)
    names = sorted(name for name in response.headers if name != "Connection")
    digest = hashlib.sha256(response.read()).hexdigest()
    return [response.status, response.reason, names, response.headers["Server"], digest], response.headers["X-Peer"]


def curl(host, port, path, *options):
    argv = ["curl", "--noproxy", "*", "-sm", str(SECONDS), "-H", f"X-Forwarded-For: {CLIENT}", *options]
    argv += ["-w", "%{http_code}\n%header{x-peer}", f"http://{authority(host, port)}{path}"]
    return subprocess.run(argv, capture_output=True, text=True, check=False).stdout.rsplit("\n", 1)


def upload_over_http2(host):
    with tempfile.NamedTemporaryFile() as file:
        file.write(UPLOAD[:500_000])
        file.flush()
        return curl(host, HTTP2_PORT, f"/put/{os.getpid()}", "--http2-prior-knowledge", "-T", file.name)


def events(host):
    response = start_request(host, "/events")
    first = response.readline()
    request(host, "/next")
    return (first + response.read()).decode(), response.headers["X-Peer"]


def upgrade(host):
    with socket.create_connection((host, HTTP1_PORT), SECONDS) as sock, sock.makefile("rb") as stream:
        head = f"Host: shop\r\nX-Forwarded-For: {CLIENT}\r\nConnection: Upgrade\r\nUpgrade: SPDY/3.1"
        sock.sendall(f"GET /upgrade HTTP/1.1\r\n{head}\r\n\r\n".encode())
        status = stream.readline().decode()
        headers = http.client.parse_headers(stream)
        sock.sendall(b"hello\n")
        return [status, headers["Upgrade"], stream.readline().decode()], headers["X-Peer"]


def websocket(host):
    with connect(f"ws://{authority(host, WEBSOCKET_PORT)}/", additional_headers=FORWARDED, proxy=None) as connection:
        peer = connection.recv(SECONDS)
        connection.send("hello")
        return connection.recv(SECONDS), peer


def grpc_stream(host):
    messages = []
    with grpc.insecure_channel(authority(host, GRPC_PORT), [("grpc.enable_http_proxy", 0)]) as channel:
        call = channel.stream_stream("/test/Echo")
        try:
            for message in call(iter([b"a", b"b"]), timeout=SECONDS, metadata=[("x-forwarded-for", CLIENT)]):
                messages.append(message.decode())
        except grpc.RpcError as error:
            messages += [error.code().name, error.details()]
    return messages[1:], messages[0]


def crash_over_http2(host):
    """Return how often the HTTP/1 server has got a request that it didn't answer."""
    curl(host, HTTP1_PORT, "/crash", "--http2-prior-knowledge", "-d", "x")
    return curl(host, HTTP1_PORT, "/crashes")


MANY_HEADERS = {"X-Forwarded-Proto": "https", "X-Request-Id": "7", "miXed_Case": "1", "Cookie": "c" * 30_000}
CLIENTS = {
    "HTTP/1.0": lambda host: curl(host, HTTP1_PORT, "/", "--http1.0", "-H", "Host:"),
    "HTTP/1.1": lambda host: request(host, "/a//b/../%2F?q=%zz"),
    "headers": lambda host: request(host, "/headers", headers=MANY_HEADERS),
    "nginx in front": lambda _: request("127.0.0.1", "/", port=FRONT_PORT),
    "upload": lambda host: request(host, "/", "POST", UPLOAD, {"Expect": "100-continue"}),
    "events": events,
    "upgrade": upgrade,
    "WebSocket": websocket,
    "HTTP/2": lambda host: curl(host, HTTP2_PORT, "/", "--http2-prior-knowledge"),
    "HTTP/2 upload": upload_over_http2,
    "gRPC": grpc_stream,
    "translated": lambda host: curl(host, HTTP1_PORT, "/", "--http2-prior-knowledge"),
    "crash": crash_over_http2,
}

if __name__ == "__main__":
    if sys.argv[1] == "serve":
        run_servers(sys.argv[2])
    print(json.dumps({row: CLIENTS[row](sys.argv[1]) for row in sys.argv[2:]}))
