"""Read the order in which the kernel searches interfaces for a source address.

Netlink lists them by index instead. That differs on a node in a container, whose eth0 brings a high index with it.
"""

from __future__ import annotations

import fcntl
import socket
import struct
from array import array

from meshnet.core.kernel.netlink.client import decode_string

# From linux/sockios.h and linux/if.h.
SIOCGIFCONF = 0x8912
IFCONF = struct.Struct("iP")
IFREQ = struct.Struct(f"16s{struct.calcsize('LLH3B0L')}x")  # a label, and a union as large as struct ifmap


def oldest_ipv4_interfaces_first() -> list[str]:
    """Return the interface of each IPv4 address, in the order in which they joined the current namespace."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        size, _ = IFCONF.unpack(fcntl.ioctl(sock, SIOCGIFCONF, IFCONF.pack(0, 0)))
        entries = array("B", bytes(size))
        pointer, _ = entries.buffer_info()
        size, _ = IFCONF.unpack(fcntl.ioctl(sock, SIOCGIFCONF, IFCONF.pack(size, pointer)))
    labels = (decode_string(label) for (label,) in IFREQ.iter_unpack(entries[:size]))
    return [label.partition(":")[0] for label in labels]
