"""The options of inject, which come from an earlier injection, the command line and a workload's annotations."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields, replace
from typing import Any, NamedTuple

from meshnet.core.model.errors import InvalidValue, UsageError
from meshnet.core.model.spec import Spec
from meshnet.core.model.text import printable
from meshnet.kube.inject.containers import DEFAULT_SPEC
from meshnet.kube.inject.resources import NONE, parse_quantity
from meshnet.kube.objects import Object
from meshnet.proxy.settings import MAX_CONNECTIONS, MAX_TIMEOUT_SECONDS

PREFIX = "meshnet/"
INJECT_KEY = f"{PREFIX}inject"
HEADER_OPTIONS = ("proxy-protocol", "forwarded-for")
PORT_OPTIONS = ("http", "http2", "tcp")
SWITCH_WORDS = dict.fromkeys(("true", "yes", "on", "enabled"), True)
SWITCH_WORDS |= dict.fromkeys(("false", "no", "off", "disabled"), False)


class Kind(NamedTuple):
    metavar: str
    is_valid: Callable[[str], bool]
    hint: str


class Header(NamedTuple):
    """The header that carries the client's address, and the flag that chose it.

    ``client_address`` and ``peers`` are the values of inbound.clientAddress and inbound.trustedPeers.
    """

    flag: str
    client_address: str
    peers: tuple[str, ...]


def _is_between(text: str, convert: Callable[[str], float], lowest: int, highest: int) -> bool:
    try:
        number = convert(text)
    except ValueError:
        number = math.nan
    return lowest <= number <= highest


def _seconds(lowest: int) -> Kind:
    hint = f"use a number of seconds from {lowest} to {MAX_TIMEOUT_SECONDS}"
    return Kind("SECONDS", lambda text: _is_between(text, float, lowest, MAX_TIMEOUT_SECONDS), hint)


AMOUNT = Kind(
    "AMOUNT",
    lambda text: text == NONE or parse_quantity(text) is not None,
    "use a quantity such as 100m or 64Mi, or none",
)
COUNT = Kind("N", lambda text: _is_between(text, int, 1, MAX_CONNECTIONS), f"use a number from 1 to {MAX_CONNECTIONS}")

RESOURCES = dict.fromkeys(("cpu-request", "cpu-limit", "memory-request", "memory-limit"), AMOUNT)
LIMITS = {
    **dict.fromkeys(("max-connections", "max-per-client", "max-flows"), COUNT),
    **dict.fromkeys(("idle-timeout", "half-closed-timeout"), _seconds(1)),
    "drain-timeout": _seconds(0),
}
"""Options of ``meshnet sidecar``."""

TUNABLES = RESOURCES | LIMITS
"""Each is a flag --NAME and an annotation meshnet/NAME."""


@dataclass(frozen=True, slots=True)
class Options:
    """The flags of inject. ``spec`` is as it was given, and ``tunables`` has the (name, text) of those that are set."""

    image: str = ""
    spec: Spec = DEFAULT_SPEC
    envoy: str = ""
    http: tuple[int, ...] = ()
    tcp: tuple[int, ...] = ()
    bind_to_lo: bool = True
    cni: bool = False
    proxy_protocol: tuple[str, ...] = ()
    forwarded_for: tuple[str, ...] = ()
    inbound_only: bool | None = None
    tunables: tuple[tuple[str, str], ...] = ()
    http2: tuple[int, ...] = ()

    @property
    def header(self) -> Header | None:
        """The header that these options take the client's address from."""
        if self.proxy_protocol:
            return Header("--proxy-protocol", "proxy-protocol", self.proxy_protocol)
        return Header("--forwarded-for", "x-forwarded-for", self.forwarded_for) if self.forwarded_for else None

    @property
    def leaves_outbound_alone(self) -> bool:
        return self.header is not None if self.inbound_only is None else self.inbound_only

    @property
    def limits(self) -> dict[str, str]:
        return {name: text for name, text in self.tunables if name in LIMITS}

    def with_values(self, values: Mapping[str, Any]) -> Options:
        """Return a copy with these values, by the names of their flags. None is the default."""
        tunables = dict(self.tunables) | {name: values[name] for name in TUNABLES if name in values}
        changes: dict[str, Any] = {
            field.name: field.default if values[name] is None else values[name]
            for name, field in FIELDS.items()
            if name in values
        }
        chosen = tuple((name, tunables[name]) for name in TUNABLES if tunables.get(name) is not None)
        return replace(self, **changes, tunables=chosen)

    def overridden(self, flags: Mapping[str, Any]) -> Options:
        """Like ``with_values``, but drop the earlier values that the new ones contradict."""
        declared = {port for name in PORT_OPTIONS for port in flags.get(name) or ()}
        kept_ports = {
            name: tuple(port for port in getattr(self, name) if port not in declared) for name in PORT_OPTIONS
        }
        remainder = self.with_values(kept_ports)
        if not flags.get("envoy", self.envoy):
            remainder = self.with_values(dict.fromkeys((*PORT_OPTIONS, "bind-to-lo")))
        if any(map(flags.get, HEADER_OPTIONS)):
            remainder = replace(remainder, proxy_protocol=(), forwarded_for=())
        return remainder.with_values(flags)


FIELDS = {field.name.replace("_", "-"): field for field in fields(Options) if field.name != "tunables"}
NAMES = (*FIELDS, *TUNABLES)


def check_tunable(name: str, value: object, place: str) -> str:
    """Return the value as text. Raises InvalidValue, which names ``place``."""
    text = str(value).strip()
    if not (text.isascii() and TUNABLES[name].is_valid(text)):
        raise InvalidValue(f"invalid value {printable(text, 40)!r} for {place}", TUNABLES[name].hint)
    return text


def annotated_values(annotations: Object) -> dict[str, str]:
    keys = {name: PREFIX + name for name in TUNABLES if PREFIX + name in annotations}
    return {name: check_tunable(name, annotations[key], f"the annotation {key}") for name, key in keys.items()}


def has_opted_out(annotations_and_labels: Object) -> bool:
    word = str(annotations_and_labels.get(INJECT_KEY, "true"))
    if word.lower() not in SWITCH_WORDS:
        raise UsageError(f"invalid value {printable(word, 40)!r} for {INJECT_KEY}", 'use "true" or "false"')
    return not SWITCH_WORDS[word.lower()]
