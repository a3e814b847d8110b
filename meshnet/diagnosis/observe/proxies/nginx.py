"""nginx: ``proxy_bind $remote_addr transparent``, in http and stream servers."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import chain, islice
from pathlib import PurePosixPath

from meshnet.diagnosis.envoy import MAX_LISTENERS, MAX_UPSTREAMS, EnvoyListener
from meshnet.diagnosis.observe.proxies.config import ConfigFiles, option_values, parse_endpoint, parse_port

DEFAULT_FILES = (
    "/etc/nginx/nginx.conf",
    "/usr/local/nginx/conf/nginx.conf",
    "/usr/local/openresty/nginx/conf/nginx.conf",
)
TOKEN = re.compile(r"""\#.*|"(?:[^"\\]|\\.)*+"|'(?:[^'\\]|\\.)*+'|[{};]|(?:\$\{\w++\}|[^\s{};])++""")
MAX_DEPTH = 20
PROTOCOLS = ("proxy", "grpc", "fastcgi", "uwsgi", "scgi", "memcached")


@dataclass(slots=True)
class _Block:
    words: list[str]
    children: list[_Block] = field(default_factory=list)

    def named(self, name: str) -> list[_Block]:
        return [child for child in self.children if child.words[0] == name and (child.words[1:] or child.children)]


def read_listeners(files: ConfigFiles) -> list[EnvoyListener]:
    return parse_nginx_listeners(*_configuration(files))


def read_relay_ports(files: ConfigFiles) -> set[int]:
    """Return the ports of the servers that pass some of their connections or requests on."""
    text, include = _configuration(files)
    root = _Block([])
    _parse(text, root, include, 0)
    servers = (server for module in root.children for server in module.named("server") if _passes_on(server))
    listens = (listen for server in servers for listen in server.named("listen") or [_Block(["listen", "80"])])
    return set(filter(None, (_listen_port(listen.words[:2][-1]) for listen in listens)))


def read_header_ports(files: ConfigFiles) -> set[int]:
    """Return the ports that demand a PROXY header."""
    text, include = _configuration(files)
    root = _Block([])
    _parse(text, root, include, 0)
    servers = (server for module in root.children for server in module.named("server"))
    listens = (listen for server in servers for listen in server.named("listen") if "proxy_protocol" in listen.words)
    return set(filter(None, (_listen_port(listen.words[1]) for listen in listens)))


def _passes_on(block: _Block) -> bool:
    return block.words[0] in ("proxy_pass", "grpc_pass") or any(map(_passes_on, block.children))


def _configuration(files: ConfigFiles) -> tuple[str, Callable[[str], Iterator[str]]]:
    argv = files.argv
    if argv[0].startswith("nginx: master"):  # its title holds the original arguments
        argv = argv[0].split()
    prefix = PurePosixPath(*option_values(argv, "-p")[-1:])
    *others, last = [prefix / path for path in option_values(argv, "-c")[-1:] or DEFAULT_FILES]
    path = next((path for path in others if _exists(files, path)), last)

    def include(pattern: str) -> Iterator[str]:
        return map(files.read, files.matching(path.parent / pattern))

    return files.read(path), include


def _exists(files: ConfigFiles, path: PurePosixPath) -> bool:
    try:
        files.read(path)
    except FileNotFoundError:
        return False
    return True


def parse_nginx_listeners(text: str, include: Callable[[str], Iterator[str]]) -> list[EnvoyListener]:
    """``include`` returns the texts of the files that match a pattern. Raises ValueError for invalid nesting."""
    root = _Block([])
    _parse(text, root, include, 0)
    listeners = (
        listener for name in ("http", "stream") for module in root.named(name) for listener in _listeners(module)
    )
    return list(islice(listeners, MAX_LISTENERS))


def _parse(text: str, parent: _Block, include: Callable[[str], Iterator[str]], depth: int) -> None:
    stack = [parent]
    words: list[str] = []
    for word in TOKEN.findall(text):
        if not stack or depth + len(stack) > MAX_DEPTH:
            raise ValueError("its blocks or includes are nested wrongly")
        if word == "}":
            stack.pop()
        elif word == ";" and len(words) == 2 and words[0] == "include":
            for included in include(words[1]):
                _parse(included, stack[-1], include, depth + len(stack))
        elif word in (";", "{"):
            stack[-1].children.append(_Block(words or [""]))
            stack += stack[-1].children[-1:] if word == "{" else []
        elif word[0] != "#":
            words.append(word.strip("\"'"))
        words = [] if word in ("{", "}", ";") else words
    if words or len(stack) != 1:
        raise ValueError("its blocks or includes are nested wrongly")


def _listeners(module: _Block) -> Iterator[EnvoyListener]:
    groups = {
        group.words[-1]: [server.words[1] for server in group.named("server")[:MAX_UPSTREAMS] if server.words[1:]]
        for group in module.named("upstream")
    }
    inherited = {protocol: _keeps_address(module, protocol, False) for protocol in PROTOCOLS}
    shared_responses = module.named("proxy_responses")[-1:]
    for server in module.named("server"):
        passes = (_transparent_targets(server, protocol, inherited[protocol]) for protocol in PROTOCOLS)
        targets = list(islice(chain.from_iterable(passes), MAX_UPSTREAMS))
        endpoints = (parse_endpoint(server, port) for host, port in targets for server in groups.get(host, [host]))
        upstreams = tuple(dict.fromkeys(filter(None, islice(endpoints, MAX_UPSTREAMS))))
        responses = server.named("proxy_responses") or shared_responses
        is_one_way = any(directive.words[1:] == ["0"] for directive in responses)
        for listen in server.named("listen") or [_Block(["listen", "80"])]:
            port = _listen_port(listen.words[:2][-1])
            if targets and port:
                yield EnvoyListener(
                    "",
                    "",
                    port,
                    original_source=True,
                    upstreams=upstreams,
                    program="nginx",
                    transport="udp" if "udp" in listen.words else "tcp",
                    mode="one-way" if is_one_way and "udp" in listen.words else "any",
                )


def _listen_port(text: str) -> int | None:
    """An address without a port means port 80."""
    if text.startswith("unix:"):
        return None
    endpoint = parse_endpoint(text, 80)
    return endpoint[1] if endpoint else parse_port(text.rpartition(":")[2])


def _keeps_address(block: _Block, protocol: str, inherited: bool) -> bool:
    binds = block.named(f"{protocol}_bind")
    if not binds:
        return inherited
    words = binds[-1].words
    return words[2:] == ["transparent"] and "$" in words[1]  # a fixed address is not the client's


def _transparent_targets(block: _Block, protocol: str, inherited: bool) -> Iterator[tuple[str, int]]:
    """Yield the host or upstream group of each ``proxy_pass``, and its default port."""
    keeps_address = _keeps_address(block, protocol, inherited)
    if keeps_address:
        for directive in block.named(f"{protocol}_pass"):
            scheme, _, rest = directive.words[-1].rpartition("://")
            yield re.split(r"/|\$(?:request_)?uri", rest)[0], 443 if scheme == "https" else 80
    for location in block.named("location"):
        yield from _transparent_targets(location, protocol, keeps_address)
