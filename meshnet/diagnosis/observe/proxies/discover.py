"""Read the configuration of each known proxy that has a listener.

Such a proxy closes its connection as soon as its client gives up, so often only the configuration shows how it dials.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import islice

from meshnet.core.model.observed.sockets import ListeningSocket, Process
from meshnet.diagnosis.envoy import MAX_LISTENERS, EnvoyListener
from meshnet.diagnosis.known_proxies import WEB_SERVERS
from meshnet.diagnosis.observe.processes import Programs
from meshnet.diagnosis.observe.proxies import clients, haproxy, mmproxy, nginx, squid, ssh, sslh, unwrap
from meshnet.diagnosis.observe.proxies.config import ConfigFiles, master_pid
from meshnet.diagnosis.snapshot import Unseen

MAX_PROCESSES = 8
UNREADABLE = (OSError, ValueError, AttributeError, TypeError, RecursionError)  # JSON may have any shape


@dataclass(frozen=True, slots=True)
class Reader:
    """How to read one proxy program's configuration.

    ``mention`` finds a setting that makes the program connect from its client's address.
    """

    title: str
    read: Callable[[ConfigFiles], Iterable[EnvoyListener]]
    mention: str = ""


def _read_stunnel(files: ConfigFiles) -> Iterable[EnvoyListener]:
    files.read(files.argv[1] if files.argv[1:] else "/etc/stunnel/stunnel.conf")
    return ()


READERS = {
    name: reader
    for names, reader in {
        ("haproxy",): Reader("HAProxy", haproxy.read_listeners, r"\busesrc\s++(?:client|hdr_ip)"),
        ("nginx", "openresty"): Reader("nginx", nginx.read_listeners, r"_bind\s++[^\s$]*+\$\S++\s++transparent"),
        ("squid",): Reader("Squid", squid.read_listeners, r"(?<!\S)tproxy\b"),
        ("go-mmproxy",): Reader("mmproxy", mmproxy.read_listeners),
        ("sslh", "sslh-fork", "sslh-select", "sslh-ev"): Reader("sslh", sslh.read_listeners),
        ("stunnel", "stunnel4"): Reader("stunnel", _read_stunnel, r"\btransparent\s*+=\s*+(?:source|both|yes)"),
        ("ss-redir",): Reader("ss-redir", clients.read_shadowsocks),
        ("redsocks", "redsocks2"): Reader("redsocks", clients.read_redsocks),
        ("v2ray", "xray"): Reader("V2Ray", clients.read_v2ray),
        ("sing-box",): Reader("sing-box", clients.read_sing_box),
        ("clash", "mihomo", "clash-meta"): Reader("Clash", clients.read_clash),
        ("dnsmasq",): Reader("dnsmasq", clients.read_dnsmasq),
        ("ssh",): Reader("ssh", ssh.read_listeners),
        ("tor",): Reader("Tor", clients.read_tor),
        ("privoxy",): Reader("Privoxy", clients.read_privoxy),
    }.items()
    for name in names
}
UNWRAP = Reader("unwrap", unwrap.read_listeners)


def add_proxy_configurations(programs: Programs) -> Programs:
    listeners = list(programs.envoy_listeners)
    unseen = list(programs.unseen)
    owners = dict.fromkeys(sock.process for sock in programs.sockets if sock.process)
    proxies = (owner for owner in owners if owner.name in READERS or unwrap.is_unwrap(owner))
    for process in islice(proxies, MAX_PROCESSES):
        configured, gaps = _read(process, [sock for sock in programs.sockets if sock.process == process])
        listeners += configured
        unseen += gaps
    return replace(programs, envoy_listeners=tuple(dict.fromkeys(listeners)), unseen=tuple(dict.fromkeys(unseen)))


def read_relay_ports(sockets: Iterable[ListeningSocket]) -> tuple[int, ...]:
    """Return the ports on which a web server is configured as a proxy."""
    return _read_ports(sockets, dict.fromkeys(WEB_SERVERS, nginx.read_relay_ports))


def read_header_ports(sockets: Iterable[ListeningSocket]) -> tuple[int, ...]:
    """Return the ports on which a server is configured to demand a PROXY header."""
    readers = dict.fromkeys(WEB_SERVERS, nginx.read_header_ports) | {"haproxy": haproxy.read_header_ports}
    return _read_ports(sockets, readers)


def _read_ports(
    sockets: Iterable[ListeningSocket], readers: Mapping[str, Callable[[ConfigFiles], set[int]]]
) -> tuple[int, ...]:
    ports: set[int] = set()
    servers = dict.fromkeys(sock.process for sock in sockets if sock.process and sock.process.name in readers)
    for process in islice(servers, MAX_PROCESSES):
        with suppress(*UNREADABLE):
            ports |= readers[process.name](ConfigFiles(master_pid(process.pid)))
    return tuple(sorted(ports))


def _read(process: Process, sockets: Sequence[ListeningSocket]) -> tuple[list[EnvoyListener], list[Unseen]]:
    reader = READERS.get(process.name, UNWRAP)
    ports = {(sock.transport, sock.port) for sock in sockets}
    texts: list[str] = []
    try:
        # unwrap's workers have its arguments, and a parent with the same name may be any other Python program.
        files = ConfigFiles(process.pid if reader is UNWRAP else master_pid(process.pid))
        texts = files.texts
        configured = list(islice(reader.read(files), MAX_LISTENERS))
    except UNREADABLE as error:
        if not (reader.mention and (process.net_admin or process.net_raw)):  # it can't use its clients' addresses
            return [], []
        summary = f"cannot read {reader.title}'s configuration ({getattr(error, 'strerror', error)})"
        gap = Unseen(reader.title.lower(), summary, "run doctor with --watch while a client is connecting")
        return _presumed(reader, sockets) if not texts or mentions(reader, texts) else [], [gap]
    listeners = [listener for listener in configured if (listener.transport, listener.port) in ports]
    is_understood = any(listener.original_source or listener.mode != "any" for listener in listeners)
    return listeners if is_understood or not mentions(reader, texts) else _presumed(reader, sockets), []


def mentions(reader: Reader, texts: Iterable[str]) -> bool:
    return bool(reader.mention) and any(re.search(reader.mention, re.sub(r"(?m)#.*|^ *+;.*", "", t)) for t in texts)


def _presumed(reader: Reader, sockets: Sequence[ListeningSocket]) -> list[EnvoyListener]:
    """Return listeners that keep the client's address, for backends that are unknown."""
    ports = dict.fromkeys(sock.port for sock in sockets if sock.transport == "tcp")
    return [EnvoyListener("", "", port, original_source=True, program=reader.title.lower()) for port in list(ports)[:8]]
