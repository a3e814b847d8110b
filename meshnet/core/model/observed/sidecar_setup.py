"""How a running embedded sidecar connects onward. It may have been started with another spec than the rules."""

from __future__ import annotations

from typing import NamedTuple


class SidecarSetup(NamedTuple):
    """What the sidecar does with TCP that arrives on ``ports``.

    With ``original_source``, it connects to the application as its client, with ``inbound_mark``. Otherwise it uses one
    of the ``source_addresses``.
    """

    ports: tuple[int, ...]
    original_source: bool
    inbound_mark: int
    outbound_mark: int
    source_addresses: tuple[str, ...]
    connects_to_loopback: bool
