"""Proxies on the client's side: what each port expects, and the relay that they send everything to."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import PurePosixPath
from typing import Any

from meshnet.core.model.ports import Transport
from meshnet.diagnosis.envoy import MAX_UPSTREAMS, UNKNOWN_RELAY, EnvoyListener, ListenerMode
from meshnet.diagnosis.observe.proxies.config import ConfigFiles, option_values, parse_endpoint, parse_port
from meshnet.diagnosis.observe.proxies.outbounds import (
    Outbound,
    relay_endpoint,
    sing_box_outbounds,
    usable_upstreams,
    v2ray_outbounds,
)
from meshnet.diagnosis.observe.proxies.settings import clash_settings, sing_box_settings, v2ray_settings

TOR_PORTS: dict[str, ListenerMode] = {"socksport": "explicit", "httptunnelport": "explicit"}
CLASH_EXPLICIT_PORTS = ("port", "socks-port", "mixed-port")
CLASH_CAPTURE_PORTS: dict[str, ListenerMode] = {"redir-port": "redirect", "tproxy-port": "tproxy"}
TRANSPORTS: tuple[Transport, ...] = ("tcp", "udp")
EXPLICIT_PROTOCOLS = ("socks", "http", "mixed")


def _listener(
    program: str, port: object, mode: ListenerMode, transport: Transport = "tcp", relay: str = ""
) -> EnvoyListener:
    number = parse_port(str(port).rpartition(":")[2]) or 0
    upstreams = (relay_endpoint(relay),) if relay else ()
    return EnvoyListener("", "", number, upstreams=upstreams, program=program, transport=transport, mode=mode)


def _directives(text: str) -> list[tuple[str, str]]:
    lines = (line.partition("#")[0].split() for line in text.splitlines())
    return [(words[0].lower(), words[1]) for words in lines if len(words) > 1]


def _json(text: str) -> Any:
    """These programs allow comments."""
    return json.loads(re.sub(r"(?m)(?:^|(?<=[\s,]))(?://|#).*", "", text))


def read_shadowsocks(files: ConfigFiles) -> Iterator[EnvoyListener]:
    paths = option_values(files.argv, "-c")
    config = _json(files.read(paths[-1])) if paths else {}
    server = next(iter(option_values(files.argv, "-s")), config.get("server"))
    server_port = next(iter(option_values(files.argv, "-p")), config.get("server_port"))
    port = next(iter(option_values(files.argv, "-l")), config.get("local_port"))
    has_plugin = "--plugin" in files.argv or "plugin" in config  # another process connects to the server
    relay = "" if has_plugin else f"{server}:{server_port}"
    uses_tproxy = "-T" in files.argv or config.get("tcp_tproxy")
    yield _listener("ss-redir", port, "tproxy" if uses_tproxy else "redirect", "tcp", relay)
    yield _listener("ss-redir", port, "tproxy", "udp", relay)


def read_redsocks(files: ConfigFiles) -> Iterator[EnvoyListener]:
    text = files.read((option_values(files.argv, "-c") or ["redsocks.conf"])[-1])
    text = re.sub(r"(?s)/\*.*?(?:\*/|\Z)|//[^\n]*+", "", text)
    for section, body in re.findall(r"\b(redsocks|redudp)\s*+\{([^{}]*+)\}", text):
        settings = dict(re.findall(r'\b(\w++)\s*+=\s*+"?([^";\s]*+)', body))
        port = settings.get("local_port", settings.get("bind"))
        if section == "redsocks":
            relay = settings.get("relay", f"{settings.get('ip')}:{settings.get('port')}")
            yield _listener("redsocks", port, "redirect", "tcp", relay)
        elif not settings.keys() & {"dest_ip", "dest"}:
            yield _listener("redsocks", port, "tproxy", "udp")


def _json_files(files: ConfigFiles, *options: str) -> list[Any]:
    paths = option_values(files.argv, *options) or ["config.json"]
    return [_json(text) for path in paths for text in files.read_all(path, "*.json")]


def _relayed(outbounds: Sequence[Outbound], listener: EnvoyListener) -> EnvoyListener:
    return replace(listener, upstreams=usable_upstreams(outbounds, listener.transport))


def read_v2ray(files: ConfigFiles) -> Iterator[EnvoyListener]:
    configs = _json_files(files, "-c", "-config", "--config", "-confdir", "-d")
    yield from v2ray_settings(configs).added_to(_v2ray_listeners(configs))


def _v2ray_listeners(configs: Sequence[Any]) -> Iterator[EnvoyListener]:
    outbounds = v2ray_outbounds(configs)
    for inbound in (inbound for config in configs for inbound in config.get("inbounds", ())):
        port = inbound.get("port")
        settings = inbound.get("settings", {})
        if inbound.get("protocol") in EXPLICIT_PROTOCOLS and not settings.get("allowTransparent"):
            yield _listener("v2ray", port, "explicit")
        elif settings.get("followRedirect"):
            uses_tproxy = inbound.get("streamSettings", {}).get("sockopt", {}).get("tproxy") == "tproxy"
            yield _relayed(outbounds, _listener("v2ray", port, "tproxy" if uses_tproxy else "redirect"))
            yield _relayed(outbounds, _listener("v2ray", port, "tproxy", "udp"))
        elif inbound.get("protocol") == "dokodemo-door" and not settings.get("address"):
            yield _listener("v2ray", port, "explicit")


def read_sing_box(files: ConfigFiles) -> Iterator[EnvoyListener]:
    configs = _json_files(files, "-c", "--config", "-C", "--config-directory")
    yield from sing_box_settings(configs).added_to(_sing_box_listeners(configs))


def _sing_box_listeners(configs: Sequence[Any]) -> Iterator[EnvoyListener]:
    outbounds = sing_box_outbounds(configs)
    for inbound in (inbound for config in configs for inbound in config.get("inbounds", ())):
        port = inbound.get("listen_port")
        if inbound.get("type") in EXPLICIT_PROTOCOLS:
            yield _listener("sing-box", port, "explicit")
        elif inbound.get("type") == "tproxy":
            for transport in TRANSPORTS:
                yield _relayed(outbounds, _listener("sing-box", port, "tproxy", transport))
        elif inbound.get("type") == "redirect":
            yield _relayed(outbounds, _listener("sing-box", port, "redirect"))


def read_clash(files: ConfigFiles) -> Iterator[EnvoyListener]:
    directories = [f"{directory}/config.yaml" for directory in option_values(files.argv, "-d")]
    text = files.read((option_values(files.argv, "-f") or directories or ["config.yaml"])[-1])
    yield from clash_settings(text).added_to(_clash_listeners(text))


def _clash_listeners(text: str) -> Iterator[EnvoyListener]:
    """Its groups choose among the relays at run time."""
    upstreams = (UNKNOWN_RELAY,) if re.search(r"(?m)^(proxies|proxy-providers):", text) else ()
    for key, port in re.findall(r"(?m)^([a-z-]++): *+(\d++)", text):
        if key in CLASH_EXPLICIT_PORTS:
            yield _listener("clash", port, "explicit")
        elif key in CLASH_CAPTURE_PORTS:
            yield replace(_listener("clash", port, CLASH_CAPTURE_PORTS[key]), upstreams=upstreams)
            yield replace(_listener("clash", port, "tproxy", "udp"), upstreams=upstreams)


def read_dnsmasq(files: ConfigFiles) -> Iterator[EnvoyListener]:
    """Only servers for all domains count."""
    paths = option_values(files.argv, "-C", "--conf-file") or ["/etc/dnsmasq.conf"]
    texts = [files.read(path) for path in paths if path != "/dev/null"]
    for directory in option_values(files.argv, "-7", "--conf-dir"):
        texts += map(files.read, files.matching(PurePosixPath(directory.partition(",")[0], "*")))
    words = [*files.argv, *(f"--{line.strip()}" for text in texts for line in text.splitlines())]
    servers = (text.partition("#") for text in option_values(words, "-S", "--server"))
    endpoints = filter(None, (parse_endpoint(f"[{host}]:{port or 53}") for host, _, port in servers))
    listener = _listener("dnsmasq", (option_values(words, "-p", "--port") or ["53"])[-1], "any", "udp")
    if upstreams := tuple(endpoints)[:MAX_UPSTREAMS]:
        yield from (replace(listener, upstreams=upstreams, transport=transport) for transport in TRANSPORTS)


def read_tor(files: ConfigFiles) -> Iterator[EnvoyListener]:
    directives = _directives(files.read((option_values(files.argv, "-f") or ["/etc/tor/torrc"])[-1]))
    if "socksport" not in dict(directives):
        directives.append(("socksport", "9050"))
    yield from (_listener("tor", port, TOR_PORTS[key]) for key, port in directives if key in TOR_PORTS)


def read_privoxy(files: ConfigFiles) -> Iterator[EnvoyListener]:
    directives = _directives(files.read(files.argv[-1]))
    if dict(directives).get("accept-intercepted-requests") != "1":
        yield from (_listener("privoxy", port, "explicit") for key, port in directives if key == "listen-address")
