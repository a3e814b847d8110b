"""meshnet's embedded sidecar, which reports how it connects."""

from __future__ import annotations

from collections.abc import Iterator

from meshnet.core.kernel.netns import Namespace
from meshnet.diagnosis.envoy import EnvoyListener
from meshnet.host.health.proxies import read_sidecar_setups

PROGRAM = "meshnet sidecar"


def read_listeners(namespace: Namespace) -> Iterator[EnvoyListener]:
    """Yield the TCP listeners of each sidecar that answers. One from before 0.8.0 doesn't describe them."""
    for setup in read_sidecar_setups(namespace):
        for port in setup.ports:
            yield EnvoyListener(
                name="",
                address="",
                port=port,
                program=PROGRAM,
                original_source=setup.original_source,
                mark=setup.inbound_mark,
                source_addresses=setup.source_addresses,
                passthrough=not setup.connects_to_loopback,
                onward_marks=(setup.outbound_mark,),
            )
