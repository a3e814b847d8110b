"""Locate the targets of a running ``unwrap``, so that its return path is judged only where requests use it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from meshnet.core.kernel.netlink.rtnetlink import route_to
from meshnet.core.model.cidr import LOOPBACK
from meshnet.core.model.observed.application import PORT_HOLDERS, Application
from meshnet.core.model.observed.sockets import ListeningSocket


class Backend(NamedTuple):
    """A target, and the interface that leads to it.

    ``is_certain`` is False for a local port without a known server, which DNAT may pass on to a container.
    """

    application: Application
    interface: str
    is_certain: bool

    @property
    def is_local(self) -> bool:
        """Whether its connections are sure to stay on this host."""
        _, family, address, _ = self.application
        return LOOPBACK[family].contains(family, address) or (self.is_certain and self.interface == "lo")


def locate(applications: Iterable[Application], listeners: Sequence[ListeningSocket]) -> Iterator[Backend]:
    """Yield a backend for each target in the current namespace. Its interface is "" if it has no route."""
    for application in applications:
        route = route_to(application.family, application.address)
        if route and route.kind == "local":
            yield Backend(application, "lo", application.program(listeners) not in ("", *PORT_HOLDERS))
        else:
            yield Backend(application, route.device if route else "", is_certain=True)
