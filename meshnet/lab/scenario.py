"""What a scenario is: the pod as it is set up, the steps that are taken in it, and what each of them should show.

A scenario has variants (one difference each, such as the mode), and each is run on its backends and families: a row
is one such run, in places of its own. Whatever a step shows is one word: the address that the application saw, or
how the call ended; with ``through`` also which listeners of the sidecar it passed.
"""

from __future__ import annotations

from typing import Literal

from meshnet.lab.topology import ADDRESSES, Layout
from meshnet.model.errors import InvalidValue
from meshnet.model.value import value
from meshnet.sidecar.envoy import ClientHeader

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.model.cidr import Family
    from meshnet.model.spec import ConnectTo, Spec
    from meshnet.sidecar.envoy import DeclaredPort

Action = Literal[
    "request",
    "open",
    "reuse",
    "out-of-window",
    "dns",
    "share-source-port",
    "client-port",
    "apply",
    "remove",
    "keep-conntrack",
    "start-ensemble",
]
Transport = Literal["tcp", "udp"]
ClientTls = Literal["none", "anonymous", "certificate"]
Through = Literal["direct", "inbound", "outbound", "both"]
SidecarKind = Literal["embedded", "envoy", "none"]
ApplicationKind = Literal["echo", "nginx", "zookeeper", "none"]
Listens = Literal["any", "pod", "loopback"]
Balancer = Literal["none", "plain", "proxy-protocol", "x-forwarded-for"]
LabBackend = Literal["iptables-legacy", "iptables-nft", "nftables"]

APPLICATION_UID = 1000
LOOP = "loop"
LOOP_THRESHOLD = 500
"""More connections than this, taken by the sidecar for one call, are a loop; its bound of open ones lies above."""


@value
class Sidecar:
    """``uid`` and ``gid`` of None are those of the spec. ``dials`` and ``keeps`` of None are what the spec says
    in ``inbound.connectTo`` and ``inbound.originalSource``.

    ``require_client_certificate``: who calls the pod has to speak TLS and show one.
    """

    kind: SidecarKind = "envoy"
    declared: tuple[DeclaredPort, ...] = ()
    connect_to: ConnectTo | None = None
    address_header: ClientHeader = "nothing"
    uid: int | None = None
    gid: int | None = None
    original_source: bool | None = None
    require_client_certificate: bool = False

    def __post_init__(self) -> None:
        if self.require_client_certificate and self.kind != "envoy":
            raise InvalidValue(f"requireClientCertificate of a sidecar that speaks no TLS ({self.kind})", "kind: envoy")


@value
class Application:
    """``ports`` are TCP. ``uid`` of None is as started, which is all that there is without root."""

    kind: ApplicationKind = "echo"
    ports: tuple[int, ...] = (80,)
    listens: Listens = "any"
    trusted_header: ClientHeader = "nothing"
    uid: int | None = APPLICATION_UID


@value
class Step:
    """One thing that is done. ``sees`` is a place's name, whose address the row's family decides, or another word.

    ``tls``: the call is made by TLS, with a certificate of the client or without.
    """

    name: str
    do: Action = "request"
    expect: str = ""
    through: Through | None = None
    origin: str = "client"
    target: str = "pod"
    port: int = 80
    ports: tuple[int, ...] = ()
    uid: int | None = None
    connection: str = ""
    transport: Transport = "tcp"
    source_port: int = 0
    tls: ClientTls = "none"

    def expected(self, family: Family) -> str:
        """The word that this step should show."""
        seen = ADDRESSES[self.expect][family] if self.expect in ADDRESSES else self.expect
        return f"{seen}, {self.through}" if self.through else seen


@value
class ForeignRules:
    """Somebody else's rule set, as saved, with the policy routing it has, and what its sidecar does beside it."""

    text: str
    policy_routing: bool = True
    route_localnet: bool = False
    mode: Literal["redirect", "tproxy"] = "tproxy"
    mark: int = 0


@value
class Variant:
    """One way to set the pod up: by a spec, by somebody's rules, or by neither.

    ``balancer`` is how a load balancer in the second pod names its clients to the pod.
    """

    name: str = ""
    spec: Spec | None = None
    rules: ForeignRules | None = None
    applied: bool = True
    sidecar: Sidecar = Sidecar()
    application: Application = Application()
    balancer: Balancer = "none"
    sysctls: tuple[tuple[str, int], ...] = ()
    families: tuple[Family, ...] = (4, 6)
    backends: tuple[LabBackend, ...] = ("iptables-legacy", "iptables-nft", "nftables")
    steps: tuple[Step, ...] = ()

    def __post_init__(self) -> None:
        if self.spec and self.rules is not None:
            raise InvalidValue("a spec and a rule set at once", "one of them")
        if len({step.name for step in self.steps}) != len(self.steps):
            raise InvalidValue("two steps of one name", "a name of its own for each")


@value
class Scenario:
    name: str
    about: str
    symptom: str
    fix: str
    variants: tuple[Variant, ...]
    layout: Layout = Layout()

    @property
    def rows(self) -> tuple[Row, ...]:
        return tuple(
            Row(self, variant, family, backend)
            for variant in self.variants
            for backend in variant.backends
            for family in variant.families
        )

    @property
    def needs(self) -> frozenset[str]:
        """What has to be installed, or be granted, by the names in ``available``; ``ids`` are those of other users."""
        found: set[str] = set()
        for variant in self.variants:
            found |= {variant.sidecar.kind, variant.application.kind} & {"envoy", "nginx", "zookeeper"}
            if variant.balancer != "none":
                found.add("haproxy")
            if variant.application.uid is not None or variant.sidecar.uid is not None:
                found.add("ids")
            if variant.sidecar.require_client_certificate:
                found.add("openssl")
        return frozenset(found)


@value
class Row:
    """One run: a variant on one backend in one family."""

    scenario: Scenario
    variant: Variant
    family: Family
    backend: LabBackend

    @property
    def name(self) -> str:
        """Unique in its scenario. Somebody else's rule set has one backend and family, and no words for them."""
        variant = self.variant
        where = [] if variant.rules is not None else [self.backend.removeprefix("iptables-"), f"ipv{self.family}"]
        if not variant.spec and not variant.rules:
            where = where[1:]
        return " ".join(filter(None, (variant.name, *where)))

    @property
    def expected(self) -> dict[str, str]:
        return {step.name: step.expected(self.family) for step in self.variant.steps if step.expect}
