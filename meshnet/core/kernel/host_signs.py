"""Tell a machine's own network namespace from a pod's, for the messages that matter only on a host."""

from __future__ import annotations

from meshnet.core.kernel import debug
from meshnet.core.kernel.facts import runs_systemd
from meshnet.core.kernel.netns import Namespace

HOST_PORTS = {22: "SSH", 10250: "the kubelet"}
LISTEN_STATE = b"0A"


def may_be_host(namespace: Namespace) -> bool:
    """Return whether a command's target may be a host: the command runs there, or it has a host's services."""
    return namespace.ref.kind == "current" or namespace.is_initial or bool(host_sign(namespace))


def host_sign(namespace: Namespace) -> str:
    """Return why the namespace looks like a host's, such as "systemd runs", or "" if no reason could be found."""
    with debug.suppress(OSError, ValueError), namespace.entered():
        if runs_systemd():
            return "systemd runs"
        for table, totals in (("tcp", "sockstat"), ("tcp6", "sockstat6")):
            if ports := _listening_ports(table, totals) & HOST_PORTS.keys():
                port = min(ports)
                return f"port {port} ({HOST_PORTS[port]}) is open"
    return ""


def _listening_ports(table: str, totals: str) -> set[int]:
    ports: set[int] = set()
    # Reading the table walks all sockets of the node, which a new pod without sockets shouldn't wait for.
    with open(f"/proc/thread-self/net/{totals}", "rb") as file:
        if f"{table.upper()}: inuse 0".encode() in file.read():
            return ports
    with open(f"/proc/thread-self/net/{table}", "rb") as file:
        next(file, None)  # the heading
        for line in file:
            _, local_address, _, state, *_ = line.split()
            if state != LISTEN_STATE:  # the kernel lists all listeners first
                break
            ports.add(int(local_address.rpartition(b":")[2], 16))
    return ports
