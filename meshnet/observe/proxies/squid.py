"""Squid: a port in ``tproxy`` mode connects from the client's address, unless ``spoof_client_ip`` forbids it."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from pathlib import PurePosixPath

from meshnet.diagnosis.envoy import MAX_LISTENERS, EnvoyListener
from meshnet.observe.proxies.config import ConfigFiles, option_values, parse_port, read_argv

MAX_DEPTH = 16


def read_listeners(pid: int) -> list[EnvoyListener]:
    paths = option_values(read_argv(pid), "-f") or ["/etc/squid/squid.conf"]
    return parse_squid_listeners(_directives(ConfigFiles(pid), PurePosixPath(paths[-1]), 0))


def _directives(files: ConfigFiles, path: PurePosixPath, depth: int) -> Iterator[list[str]]:
    if depth > MAX_DEPTH:
        raise ValueError("its includes are nested too deeply")
    lines = re.sub(r"(?m)^[ \t]*#.*", "", files.read(path)).replace("\r\n", "\n").replace("\\\n", "").splitlines()
    for words in filter(None, (line.partition("#")[0].split() for line in lines)):
        if words[0] != "include":
            yield words
            continue
        for pattern in words[1:]:
            for included in files.matching(PurePosixPath(pattern)):
                yield from _directives(files, included, depth + 1)


def parse_squid_listeners(directives: Iterable[list[str]]) -> list[EnvoyListener]:
    ports, spoofing = [], []
    open_conditions = 0
    for keyword, *words in directives:
        open_conditions += (keyword == "if") - (keyword == "endif")
        if open_conditions and ("tproxy" in words or keyword == "spoof_client_ip"):
            raise ValueError("it has conditional blocks")
        if keyword in ("http_port", "https_port") and "tproxy" in words[1:]:
            ports.append(parse_port(words[0].rpartition(":")[2]))
        elif keyword == "spoof_client_ip":
            spoofing.append(words)
    if spoofing and spoofing[0] != ["allow", "all"]:  # it depends on the client
        return []
    return [
        EnvoyListener("", "", port, original_source=True, passthrough=True, program="squid")
        for port in filter(None, ports[:MAX_LISTENERS])
    ]
