"""A leg to probe: one connection of the chain that carries a request."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, StrEnum, auto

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


class Excuse(Enum):
    """What may stop a leg's first packet without failing it, because its server, port or interface is made up."""

    NONE = auto()
    DEFAULT_DROP = auto()  # a policy, or a rule that names neither the port nor the sender
    ANY_FIREWALL = auto()


@dataclass(frozen=True, slots=True)
class ReplyRoute:
    """The ``gateway`` or ``interface`` that a reply must use, and the ``mark`` with which the rules send it there."""

    mark: int
    gateway: str = ""
    interface: str = ""


@dataclass(frozen=True, slots=True)
class Leg:
    """A connection, and what must happen to it.

    ``proxy_ports``: those of the listener that must intercept it, or None if it must not be intercepted.
    ``exits``: the interfaces by which its packets may leave. If there are none, any will do.
    ``needs_route``: it uses a temporary interface, so the namespace's own routes don't lead there.
    ``may_hide_client``: NAT may change its source, because the spec doesn't pass that on to the application.
    ``tests_only_source``: it ends with its first packet, and fails only if NAT changes the source.
    """

    kind: LegKind
    flow: Flow
    predicted: Prediction
    proxy_ports: PortRange | None = None
    exits: tuple[str, ...] = ()
    excuse: Excuse = Excuse.NONE
    needs_route: bool = False
    tests_only_source: bool = False
    reply_route: ReplyRoute | None = None
    title: str = ""
    may_hide_client: bool = False

    @property
    def has_local_client(self) -> bool:
        return self.flow.direction == "out"

    @property
    def has_local_server(self) -> bool:
        return self.proxy_ports is not None or self.flow.direction == "in" or self.flow.interface == "lo"

    @property
    def keeps_source(self) -> bool:
        """Whether the server must see the client's address. Source NAT is normal for what local programs send."""
        if self.may_hide_client:
            return False
        return self.flow.direction == "in" or self.flow.transparent or self.kind is LegKind.PROXY_TO_APPLICATION

    @property
    def name(self) -> str:
        return self.title or f"{self.kind}: {self.flow.transport.upper()} port {self.flow.port}"
