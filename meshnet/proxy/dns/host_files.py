"""Read how this host resolves names, from resolv.conf, hosts and nsswitch.conf, and follow their changes."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from meshnet.core.model.hostname import normalise_host_name
from meshnet.core.model.own_proxy import DNS_PORT
from meshnet.core.model.ports import Transport
from meshnet.proxy.original_destination import Endpoint, endpoint_from_sockaddr

PATHS = (Path("/etc/resolv.conf"), Path("/etc/hosts"), Path("/etc/nsswitch.conf"))
MAX_SERVERS = 3
LOOPBACK = ("127.0.0.1", "::1")


class HostFiles:
    """The settings in the three files. Like libc, this skips what it can't read."""

    def __init__(self, resolv_conf: str, hosts: str, nsswitch: str, own_name: str) -> None:
        lines = list(_lines(resolv_conf.replace(";", "#")))
        servers = filter(None, (_endpoint(words[0]) for key, words in lines if key == "nameserver"))
        self.servers = tuple(dict.fromkeys(servers))[:MAX_SERVERS] or (Endpoint(LOOPBACK[0], DNS_PORT),)
        self.own_name = own_name.lower()
        self.version = hash((resolv_conf, hosts, nsswitch, own_name))
        searches = [words for key, words in lines if key in ("search", "domain")] or [own_name.split(".", 1)[1:]]
        domains = os.environ.get("LOCALDOMAIN", "").split() or searches[-1]
        self.search_domains = [domain.lower().removesuffix(".") for domain in domains]
        options = [word for key, words in lines if key == "options" for word in words]
        options += os.environ.get("RES_OPTIONS", "").split()
        self._ndots = int(["1", *re.findall(r"\bndots:([0-9]{1,2})", " ".join(options))][-1])
        self.transport: Transport = "tcp" if "use-vc" in options else "udp"
        self.hosts = _parse_hosts(hosts)
        databases = dict(_lines(re.sub(r"\[.*?\]|:", " ", nsswitch)))
        self._modules = set(databases.get("hosts", ("files", "dns")))

    def candidates(self, name: str) -> list[str]:
        """Return the names that the search list makes of one, in the order of resolv.conf(5)."""
        longer = list(filter(None, (normalise_host_name(f"{name}.{domain}") for domain in self.search_domains)))
        return [name, *longer] if name.count(".") >= self._ndots else [*longer, name]

    def name_tried_later(self, name: str) -> str | None:
        """Return the name without its search domain, if the rest has dots and ``ndots`` makes libc try it last."""
        shortest = min((name.removesuffix(f".{domain}") for domain in self.search_domains), key=len, default=name)
        return shortest if shortest != name and 0 < shortest.count(".") < self._ndots else None

    def fixed_addresses(self, name: str) -> tuple[str, ...]:
        """Return the addresses that a name has without DNS."""
        return LOOPBACK if is_localhost(name) else self.hosts.get(name, ())

    def needs_libc(self, name: str) -> bool:
        """Return whether a module such as mdns, myhostname or libvirt may know a name that DNS doesn't."""
        is_local = name.partition(".")[2] in ("", "local") or name == self.own_name
        return is_local and not self._modules <= {"files", "dns"}


def is_localhost(name: str) -> bool:
    """Return whether a name always means the asker's own loopback (RFC 6761 section 6.3)."""
    return name == "localhost" or name.endswith(".localhost")


def host_files() -> HostFiles:
    """Return the settings as they were at most a second ago. It is the same object until a file changes."""
    return _files_at(int(time.monotonic()))


@functools.lru_cache(maxsize=1)
def _files_at(_second: int) -> HostFiles:
    return _read_files(tuple(map(_version, PATHS)), socket.gethostname())


@functools.lru_cache(maxsize=1)
def _read_files(_versions: object, own_name: str) -> HostFiles:
    resolv_conf, hosts, nsswitch = map(_read, PATHS)
    return HostFiles(resolv_conf, hosts, nsswitch, own_name)


def _version(path: Path) -> object:
    try:
        with path.open("rb") as file:  # so that a file counts as changed once it can be opened again
            status = os.fstat(file.fileno())
    except OSError:
        return None
    return status.st_dev, status.st_ino, status.st_ctime_ns, status.st_size


def _read(path: Path) -> str:
    try:
        return path.read_bytes().decode(errors="replace")
    except OSError:
        return ""


def _lines(text: str) -> Iterator[tuple[str, list[str]]]:
    """Yield the first word and the other words of each line that has both."""
    for line in text.splitlines():
        if len(words := line.partition("#")[0].split()) > 1:
            yield words[0], words[1:]


def _parse_hosts(text: str) -> dict[str, tuple[str, ...]]:
    hosts: dict[str, tuple[str, ...]] = {}
    parse = functools.cache(_endpoint)  # a blocklist repeats one address
    for address, names in _lines(text.lower()):
        if endpoint := parse(address):
            for name in names:
                if endpoint.host not in (earlier := hosts.get(name, ())):
                    hosts[name] = (*earlier, endpoint.host)
    return hosts


def _endpoint(address: str) -> Endpoint | None:
    with contextlib.suppress(OSError, ValueError):
        sockaddr: Any = socket.getaddrinfo(address.encode(), DNS_PORT, flags=socket.AI_NUMERICHOST)[0][4]
        return endpoint_from_sockaddr(sockaddr)
    return None
