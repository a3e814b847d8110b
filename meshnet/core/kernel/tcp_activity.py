"""Tell from the kernel's counters whether the current namespace can have open connections. A new pod has none."""

from __future__ import annotations


def has_tcp_sockets() -> bool:
    """Return whether any TCP socket listens, is connected or was closed in the last minute."""
    for line in (*_read("sockstat"), *_read("sockstat6")):
        protocol, *words = line.split()
        counters = dict(zip(words[::2], words[1::2], strict=False))
        if protocol in (b"TCP:", b"TCP6:") and _is_any_counted(counters, b"inuse", b"tw"):
            return True
    return False


def has_forwarded() -> bool:
    """Return whether the namespace has ever forwarded a packet."""
    counters: dict[bytes, bytes] = {}
    if lines := _read("snmp"):  # a line of names, and then a line of numbers
        counters.update(zip(lines[0].split(), lines[1].split(), strict=True))
    for line in _read("snmp6"):
        name, number = line.split()
        counters[name] = number
    return _is_any_counted(counters, b"ForwDatagrams", b"Ip6OutForwDatagrams")


def _is_any_counted(counters: dict[bytes, bytes], *names: bytes) -> bool:
    return any(counters.get(name, b"0") != b"0" for name in names)


def _read(name: str) -> list[bytes]:
    try:
        with open(f"/proc/thread-self/net/{name}", "rb") as file:
            return file.read().splitlines()
    except FileNotFoundError:  # no IPv6
        return []
