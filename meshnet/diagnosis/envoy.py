"""Parse the listeners in Envoy's ``config_dump``: their addresses, ports and packet marks."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any

from meshnet.model.errors import UsageError
from meshnet.model.text import printable

MAX_LISTENERS = 1000
ORIGINAL_DST, ORIGINAL_SRC = "envoy.filters.listener.original_dst", "envoy.filters.listener.original_src"


@dataclass(frozen=True, slots=True)
class EnvoyListener:
    """One listener in Envoy's configuration.

    With ``original_source``, Envoy connects to the application from the client's address and sets ``mark`` on the
    packets.
    """

    name: str
    address: str
    port: int
    transparent: bool = False
    original_destination: bool = False
    original_source: bool = False
    mark: int = 0


def parse_envoy_listeners(text: str, file_name: str) -> tuple[EnvoyListener, ...]:
    """Return the listeners in a ``config_dump`` or a JSON bootstrap file. Raises UsageError for any other text."""
    try:
        document = json.loads(text)
        listeners = list(islice(_parse_listeners(document), MAX_LISTENERS))
    except (ValueError, TypeError, KeyError, AttributeError, OverflowError, RecursionError) as error:
        hint = "get Envoy's configuration with: curl -s localhost:15000/config_dump"
        raise UsageError(f"{file_name} is not a valid Envoy configuration in JSON format", hint=hint) from error
    return tuple(listeners)


def _listener_configs(document: Any) -> Iterator[dict[str, Any]]:
    """Yield the JSON object of each static or active dynamic listener."""
    if not document.keys() & {"configs", "static_resources", "dynamic_resources", "admin"}:
        raise KeyError("configs")
    yield from document.get("static_resources", {}).get("listeners", ())
    for section in document.get("configs", ()):
        for entry in section.get("static_listeners", ()):
            yield entry["listener"]
        for entry in section.get("dynamic_listeners", ()):
            if "active_state" in entry:
                yield entry["active_state"]["listener"]


def _parse_listeners(document: Any) -> Iterator[EnvoyListener]:
    """Yield a listener for each IP address. Internal listeners and those on Unix sockets have none."""
    # Istio has an unbound listener for each Service, which must not push the bound ones past the limit.
    for config in sorted(_listener_configs(document), key=lambda config: config.get("bind_to_port") is False):
        for entry in (config, *config.get("additional_addresses", ())):
            if address := entry.get("address", {}).get("socket_address"):
                yield _parse_listener(config, address)


def _filter_name(entry: dict[str, Any]) -> object:
    """Envoy selects a filter by its type, so the name can be anything."""
    type_name = entry.get("typed_config", {}).get("@type", "").rpartition(".")[2]
    return {"OriginalDst": ORIGINAL_DST, "OriginalSrc": ORIGINAL_SRC}.get(type_name, entry.get("name"))


def _parse_listener(config: dict[str, Any], address: dict[str, Any]) -> EnvoyListener:
    filters = {_filter_name(entry): entry.get("typed_config", {}) for entry in config.get("listener_filters", ())}
    return EnvoyListener(
        name=printable(str(config.get("name", ""))),
        address=printable(str(address.get("address", ""))),
        port=int(address.get("port_value", 0)) & 0xFFFF,
        transparent=bool(config.get("transparent")),
        original_destination=ORIGINAL_DST in filters or bool(config.get("use_original_dst")),
        original_source=ORIGINAL_SRC in filters,
        mark=int(filters.get(ORIGINAL_SRC, {}).get("mark", 0)) & 0xFFFFFFFF,
    )
