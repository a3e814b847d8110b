"""HAProxy: ``source … usesrc clientip``."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from itertools import islice, pairwise

from meshnet.diagnosis.envoy import MAX_LISTENERS, MAX_UPSTREAMS, EnvoyListener
from meshnet.diagnosis.observe.proxies.config import ConfigFiles, option_values, parse_port

SECTIONS = ("global", "defaults", "listen", "frontend", "backend", "peers", "ring", "log-forward")
ADDRESS_POSITIONS = {"server": 1, "server-template": 2}
NOT_TCP = ("/", "unix@", "abns@", "udp", "quic", "dgram+")


@dataclass(slots=True)
class _Section:
    keeps_address: bool = False
    backends: list[str] = field(default_factory=list)
    ports: list[int] = field(default_factory=list)
    servers: list[tuple[str, bool | None]] = field(default_factory=list)  # None: as the section says


def read_listeners(files: ConfigFiles) -> list[EnvoyListener]:
    return parse_haproxy_listeners(_configuration(files))


def read_header_ports(files: ConfigFiles) -> set[int]:
    """Return the ports that demand a PROXY header."""
    lines = (line.partition("#")[0].split() for line in _configuration(files).splitlines())
    addresses = (words[1] for words in lines if words[:1] == ["bind"] and "accept-proxy" in words)
    return set(filter(None, (parse_port(part.rpartition(":")[2]) for text in addresses for part in text.split(","))))


def _configuration(files: ConfigFiles) -> str:
    paths = option_values(files.argv, "-f")
    if not paths:
        raise ValueError("it has no -f option")
    return "\n".join(text for path in paths for text in files.read_all(path, "*.cfg"))


def parse_haproxy_listeners(text: str) -> list[EnvoyListener]:
    """Only numeric ports and addresses are understood. Raises ValueError for conditional blocks."""
    sections = _parse_sections(text)
    servers = {
        name: list(_transparent_servers(section)) for (kind, name), section in sections.items() if kind != "frontend"
    }
    binds = ((key, section, port) for key, section in sections.items() for port in section.ports)
    listeners = []
    for (kind, name), section, port in islice(binds, MAX_LISTENERS):
        backends = section.backends[:MAX_UPSTREAMS] + ([name] if kind == "listen" else [])
        if targets := list(
            islice((server for backend in backends for server in servers.get(backend, ())), MAX_UPSTREAMS)
        ):
            fixed = tuple((address, number or port) for address, number in targets if address)
            listener = EnvoyListener("", "", port, original_source=True, program="haproxy")
            listeners.append(replace(listener, upstreams=fixed, passthrough=len(fixed) < len(targets)))
    return listeners


def _parse_sections(text: str) -> dict[tuple[str, str], _Section]:
    sections = {}
    defaults = {"": _Section()}
    section = _Section()
    for keyword, *words in filter(None, (line.partition("#")[0].split() for line in text.splitlines())):
        options = dict(pairwise(words))
        first = words[0] if words else ""
        if keyword == ".if":
            raise ValueError("it has conditional blocks")
        if keyword in SECTIONS:
            parent = defaults.get(options.get("from", " " if keyword == "defaults" else ""), _Section())
            section = _Section(parent.keeps_address)
            if keyword == "defaults":
                defaults[""] = defaults[first] = section
            elif keyword in ("listen", "frontend", "backend"):
                sections[keyword, first] = section
        elif words:
            _add_directive(section, keyword, words)
    return sections


def _add_directive(section: _Section, keyword: str, words: list[str]) -> None:
    options = dict(pairwise(words))
    keeps_address = options.get("usesrc") in ("client", "clientip")
    if keyword == "source" or (keyword == "default-server" and "source" in options):
        section.keeps_address = keeps_address
    elif keyword in ("default_backend", "use_backend"):
        section.backends.append(words[0])
    elif keyword == "bind":
        ports = (address.rpartition(":")[2] for address in words[0].split(",") if not address.startswith(NOT_TCP))
        section.ports += [int(port) for port in ports if parse_port(port) is not None]
    elif keyword in ADDRESS_POSITIONS and len(words) > ADDRESS_POSITIONS[keyword]:
        section.servers.append((words[ADDRESS_POSITIONS[keyword]], keeps_address if "source" in options else None))


def _transparent_servers(section: _Section) -> Iterator[tuple[str, int]]:
    """Yield (address, port), with "" and 0 for those that the client dialled."""
    for endpoint, keeps_address in section.servers:
        host, _, port = (endpoint if ":" in endpoint else f"{endpoint}:").rpartition("@")[2].rpartition(":")
        try:
            address = ipaddress.ip_address(host.strip("[]").partition("%")[0].replace("*", "::"))
        except ValueError:  # a host name or a Unix socket
            continue
        if (section.keeps_address if keeps_address is None else keeps_address) and parse_port(port or "0") is not None:
            yield "" if address.is_unspecified else str(address), int(port or 0)
