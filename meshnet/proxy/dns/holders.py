"""Tell whose share of the table of names a query uses. One host can have any number of addresses."""

from __future__ import annotations

import functools
import time
from collections.abc import Mapping

from meshnet.core.kernel import debug
from meshnet.core.kernel.netlink.neighbours import neighbour_macs
from meshnet.core.model.cidr import Family, enclosing_cidr
from meshnet.core.model.errors import MeshnetError
from meshnet.proxy.dns.choice import Asker
from meshnet.proxy.dns.name_shares import Holder
from meshnet.proxy.local_addresses import as_remote

NETWORK_PREFIXES: dict[Family, int] = {4: 24, 6: 64}


def holder_of(asker: Asker) -> Holder | None:
    """Return the client's group if it is local, its MAC address if it is a neighbour, or else its address.

    A sandbox has a table of its own, and needs no share.
    """
    if asker.group.is_sandbox:
        return None
    if asker.group.is_local:
        return Holder(f"group {asker.group.port}")
    return _remote_holder(asker.client, int(time.monotonic()))


@functools.lru_cache(maxsize=256)
def _remote_holder(client: str, second: int) -> Holder:
    family, number, _ = as_remote(client.partition("%")[0])
    if mac := _neighbours(second).get((family, number)):
        return Holder(mac)
    return Holder(client, str(enclosing_cidr(family, number, NETWORK_PREFIXES[family])))


@functools.lru_cache(maxsize=1)
def _neighbours(_second: int) -> Mapping[tuple[Family, int], str]:
    try:
        return neighbour_macs()
    except (OSError, MeshnetError) as error:  # the shares of networks still hold
        debug.log_discarded(error)
        return {}
