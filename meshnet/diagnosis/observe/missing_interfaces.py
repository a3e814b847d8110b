"""Find the interfaces in the stored specs' ``to.interfaces`` that can't carry traffic, such as a stopped VPN's."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from meshnet.core.kernel.netlink.interfaces import Interface
from meshnet.core.model.host_spec import HostSpec
from meshnet.core.model.names import matches_interface
from meshnet.core.model.observed.health import MissingSender
from meshnet.host.store_format import Stored


def missing_interfaces(stored: Stored, devices: Sequence[Interface]) -> Iterator[MissingSender]:
    """Yield the interfaces of each ``direct`` rule that has none which is up."""
    for spec in (entry.spec for entry in stored.specs if isinstance(entry.spec, HostSpec)):
        for names in dict.fromkeys(rule.to.interfaces for rule in spec.rules if rule.action == "direct"):
            named = [device for device in devices if matches_interface(names, device.name)]
            if names and not any(device.is_up for device in named):
                reason = "that interface is down" if named else "that interface does not exist"
                yield MissingSender("interface", spec.name, " or ".join(names), reason)
