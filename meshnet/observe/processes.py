"""Find out what the programs in a namespace listen on."""

from __future__ import annotations

from collections.abc import Iterable

from meshnet.diagnosis.envoy import EnvoyListener, parse_envoy_listeners
from meshnet.kernel.netns import Namespace
from meshnet.model.errors import UsageError
from meshnet.model.flow import Flow
from meshnet.model.sockets import ListeningSocket
from meshnet.observe.envoy_admin import ADMIN_PORTS, fetch_config_dump
from meshnet.observe.files import File, read_text


def find_listeners(sockets: Iterable[ListeningSocket], flow: Flow, port: int, address: int) -> list[ListeningSocket]:
    """Return the listening sockets that would receive a flow delivered to ``address`` and ``port``."""
    on_port = [listener for listener in sockets if (listener.transport, listener.port) == (flow.transport, port)]
    return [
        listener for listener in on_port if flow.family in listener.families and listener.address in (None, address)
    ]


def read_envoy_listeners(
    namespace: Namespace, sockets: Iterable[ListeningSocket], config_dump: File | None
) -> tuple[EnvoyListener, ...]:
    """Return the listeners in a saved ``/config_dump``, or else those that Envoy's admin port reports."""
    if config_dump is not None:
        return parse_envoy_listeners(*read_text(config_dump, "config dump"))
    ports = {listener.port for listener in sockets if listener.transport == "tcp"}
    text = fetch_config_dump(namespace, [port for port in ADMIN_PORTS if port in ports])
    try:
        return parse_envoy_listeners(text, "Envoy's admin port") if text else ()
    except UsageError:
        return ()  # the program on this port is not Envoy
