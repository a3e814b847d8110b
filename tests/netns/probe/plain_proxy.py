"""A sidecar that meshnet knows nothing about. Its arguments are the inbound mode and a mark, or "" to hide clients."""

import contextlib
import socket
import struct
import sys
import threading
from pathlib import Path

SO_ORIGINAL_DST = 80
PASSTHROUGH = {socket.AF_INET: "127.0.0.6", socket.AF_INET6: "::6"}
SLOTS = threading.Semaphore(30)  # ends a redirect loop


def original_destination(client):
    if client.family == socket.AF_INET:
        port, address = struct.unpack("!2xH4s8x", client.getsockopt(socket.SOL_IP, SO_ORIGINAL_DST, 16))
    else:
        port, address = struct.unpack("!2xH4x16s4x", client.getsockopt(socket.IPPROTO_IPV6, SO_ORIGINAL_DST, 28))
    return socket.inet_ntop(client.family, address), port


def copy(source, target):
    with contextlib.suppress(OSError):
        while data := source.recv(4096):
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_WR)


def relay(client, is_inbound, mark):
    with contextlib.suppress(OSError), client, socket.socket(client.family) as onward:
        if is_inbound and mark:
            onward.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
            onward.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, int(mark))
            onward.bind((client.getpeername()[0], 0))
        elif is_inbound:
            onward.bind((PASSTHROUGH[client.family], 0))
        onward.settimeout(20)
        onward.connect(original_destination(client))
        threading.Thread(target=copy, args=(client, onward)).start()
        copy(onward, client)
        client.shutdown(socket.SHUT_RD)
    SLOTS.release()


def serve(listener, is_inbound, mark):
    while True:
        client, _ = listener.accept()
        if SLOTS.acquire(blocking=False):
            threading.Thread(target=relay, args=(client, is_inbound, mark)).start()
        else:
            client.close()


def main(mode, mark):
    Path("/proc/self/comm").write_text("plain-proxy")
    for family in PASSTHROUGH:
        for port in (15001, 15006):
            listener = socket.create_server(("", port), family=family)
            with contextlib.suppress(PermissionError):
                listener.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, mode == "tproxy")
            threading.Thread(target=serve, args=(listener, port == 15006, mark)).start()
    print("ready", flush=True)
    threading.Event().wait()


if __name__ == "__main__":
    main(*sys.argv[1:])
