"""A leg to probe: one connection of the chain that carries a request."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from meshnet.core.model.flow import Flow, Prediction
from meshnet.core.model.ports import PortRange


class LegKind(StrEnum):
    """The two ends of a leg, as results name them."""

    CLIENT_TO_PROXY = "client to proxy"
    PROXY_TO_APPLICATION = "proxy to application"
    CLIENT_TO_APPLICATION = "client to application"
    PROXY_TO_OWN_POD = "proxy to its own pod"
    APPLICATION_TO_PROXY = "application to proxy"
    APPLICATION_TO_DNS_PROXY = "application to DNS proxy"
    APPLICATION_TO_SERVER = "application to server"
    PROXY_TO_SERVER = "proxy to server"
    RETURN_PATH = "proxy to backend"

    @property
    def client(self) -> str:
        """The end that connects, for messages."""
        return self.split()[0]


@dataclass(frozen=True, slots=True)
class Leg:
    """A connection, and what must happen to it.

    ``proxy_ports``: those of the listener that must intercept it, or None if it must not be intercepted.
    ``exits``: the interfaces by which its packets may leave. If there are none, any will do.
    ``may_be_blocked``: a firewall may stop its first packet, because the server or the interface is made up.
    ``needs_route``: it uses a temporary interface, so the namespace's own routes don't lead there.
    """

    kind: LegKind
    flow: Flow
    predicted: Prediction
    proxy_ports: PortRange | None = None
    exits: tuple[str, ...] = ()
    may_be_blocked: bool = False
    needs_route: bool = False

    @property
    def has_local_client(self) -> bool:
        return self.flow.direction == "out"

    @property
    def has_local_server(self) -> bool:
        return self.proxy_ports is not None or self.flow.direction == "in" or self.flow.interface == "lo"

    @property
    def keeps_source(self) -> bool:
        """Whether the server must see the client's address. Source NAT is normal for what local programs send."""
        return self.flow.direction == "in" or self.flow.transparent or self.kind is LegKind.PROXY_TO_APPLICATION

    @property
    def name(self) -> str:
        return f"{self.kind}: {self.flow.transport.upper()} port {self.flow.port}"
