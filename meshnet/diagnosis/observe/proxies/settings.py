"""The marks and the fake IP ranges in the configurations of V2Ray, Xray, sing-box and Clash."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from meshnet.core.model.cidr import ADDRESS_BITS, Cidr, enclosing_cidr, parse_address
from meshnet.core.model.errors import InvalidValue
from meshnet.core.model.marks import FULL_MASK
from meshnet.diagnosis.envoy import MAX_SETTINGS, EnvoyListener, find_values

NO_SOCKETS = ("block", "blackhole", "selector", "urltest", "loopback")
OTHER_EXITS = ("auto_redirect", "auto_detect_interface", "default_interface", "bind_interface", "interface", "netns")
"""With one of these, the program chooses a mark itself, or may avoid the rules without one."""


@dataclass(frozen=True, slots=True)
class Settings:
    """What a configuration says for all of its listeners. Without ``marks``, those are unknown."""

    marks: tuple[int, ...]
    fake_ranges: tuple[Cidr, ...]

    def added_to(self, listeners: Iterable[EnvoyListener]) -> list[EnvoyListener]:
        return [replace(listener, onward_marks=self.marks, fake_ranges=self.fake_ranges) for listener in listeners]


def sing_box_settings(configs: Sequence[Any]) -> Settings:
    default = next(find_values(configs, "default_mark"), 0)
    ranges = (text for key in ("inet4_range", "inet6_range") for text in find_values(configs, key))
    is_off = any(isinstance(block, dict) and not block.get("enabled") for block in find_values(configs, "fakeip"))
    return Settings(_outbound_marks(configs, "routing_mark", default), () if is_off else _ranges(ranges))


def v2ray_settings(configs: Sequence[Any]) -> Settings:
    return Settings(_outbound_marks(configs, "mark", 0), _ranges(find_values(configs, "ipPool")))


def clash_settings(text: str) -> Settings:
    def values(key: str) -> list[str]:
        return re.findall(rf"""\b{key}["']?: *+["']?([\w.:/-]++)""", settings)

    settings = re.sub(r"#.*", "", text)
    has_other_exit = re.search(r"(?m)^(tun|iptables):|interface-name", settings)
    marks = () if has_other_exit else _marks(values("routing-mark") or ["0"])
    return Settings(marks, _ranges(values("fake-ip-range6?")) if "fake-ip" in values("enhanced-mode") else ())


def _outbound_marks(configs: Sequence[Any], key: str, default: object) -> tuple[int, ...]:
    if any(setting for name in OTHER_EXITS for setting in find_values(configs, name)):
        return ()
    outbounds = (outbound for config in configs for outbound in config.get("outbounds") or ())
    dialling = (outbound for outbound in outbounds if outbound.get("type", outbound.get("protocol")) not in NO_SOCKETS)
    return _marks(next(find_values(outbound, key), default) for outbound in dialling)


def _marks(settings: Iterable[object]) -> tuple[int, ...]:
    try:
        return tuple(dict.fromkeys(int(str(setting), 0) & FULL_MASK for setting in settings))[:MAX_SETTINGS]
    except ValueError:
        return ()


def _ranges(settings: Iterable[object]) -> tuple[Cidr, ...]:
    ranges = []
    for setting in settings:
        with suppress(InvalidValue, ValueError):
            address, _, prefix = str(setting).partition("/")  # Clash names the first address, not the network
            family, number = parse_address(address)
            if 0 < int(prefix) <= ADDRESS_BITS[family]:
                ranges.append(enclosing_cidr(family, number, int(prefix)))
    return tuple(ranges[:MAX_SETTINGS])
