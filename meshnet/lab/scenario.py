"""The data model of a lab scenario: a pod setup, the steps to run in it, and their expected outcomes.

A scenario has variants, such as one per inbound mode. A *run* executes one variant on one backend and address family. A
step's *outcome* is a short string: the client address that the application saw, or a failure such as ``reset``.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import Literal

from meshnet.core.model.cidr import Cidr, Family
from meshnet.core.model.errors import InvalidValue
from meshnet.core.model.host_spec import AnySpec, HostSpec
from meshnet.core.model.names import SIDECAR_ID
from meshnet.core.model.spec import ConnectTo, Spec
from meshnet.lab.spec_defaults import DEFAULT_PORT, DEFAULT_UID, Default
from meshnet.lab.testbed import redis
from meshnet.lab.testbed.topology import (
    ADDRESSES,
    DEVICES,
    Layout,
    address,
    address_name,
    addresses_of,
    host_with,
    is_outside_address,
)
from meshnet.lab.testbed.topology import APPLICATION_UID as APPLICATION_UID
from meshnet.proxy.envoy.bootstrap import ClientHeader, DeclaredPort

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
    "restart-service",
    "clash",
    "redis-ping",
    "half-close",
]
Transport = Literal["tcp", "udp"]
ClientTls = Literal["none", "anonymous", "certificate"]
Through = Literal["direct", "inbound", "outbound", "both"]
SidecarKind = Literal["embedded", "envoy", "none", "nginx", "haproxy", "go-mmproxy", "squid", "unwrap"]
ApplicationKind = Literal["echo", "nginx", "zookeeper", "redis", "none"]
Listens = Literal["any", "pod", "loopback", "backend", "guest"]
Balancer = Literal["none", "plain", "proxy-protocol", "x-forwarded-for"]
LabBackend = Literal["iptables-legacy", "iptables-nft", "nftables"]
Masquerade = Literal["none", "same-backend", LabBackend]
Use = Literal["sidecar", "front-proxy", "gateway", "udp", "service"]

PROGRAMS = frozenset(("envoy", "nginx", "zookeeper", "haproxy", "go-mmproxy", "squid", "redis"))
FRONT_PROXY_KINDS = ("nginx", "haproxy", "go-mmproxy", "envoy", "unwrap")
ACTIONS_WITHOUT_SERVER = ("dns", "reuse", "apply", "remove", "keep-conntrack", "start-ensemble", "restart-service")
"""These open no connection to an application."""
CLIENT_STEP = "measured"
OWN_POD_STEP = "own pod"
"""The two steps of a historical scenario. Their names are keys of the JSON report."""
ENVOY_ERROR = "status 503"
"""Envoy's answer on an HTTP port if it cannot connect to the application."""
LOOP = "loop"
LOOP_THRESHOLD = 500
"""A step counts as a loop if the sidecar accepts more connections than this. Must be below its connection limit."""


@dataclass(frozen=True, slots=True)
class Sidecar:
    """The sidecar that a scenario runs. Fields that are None take their value from the spec.

    ``declared`` lists the application ports in Envoy's configuration. ``address_header`` is the header in which the
    sidecar passes on the client's address. ``require_client_certificate`` enables mutual TLS for inbound connections.
    With a ``front_port``, the proxy listens on that port and forwards to the application's first port.
    """

    kind: SidecarKind = "envoy"
    declared: tuple[DeclaredPort, ...] = ()
    connect_to: ConnectTo | None = None
    address_header: ClientHeader = "nothing"
    uid: int | None = None
    gid: int | None = None
    original_source: bool | None = None
    require_client_certificate: bool = False
    front_port: int = 0

    def __post_init__(self) -> None:
        if self.front_port and self.kind not in FRONT_PROXY_KINDS:
            raise InvalidValue(f"{self.kind} cannot be a front proxy", f"use one of {', '.join(FRONT_PROXY_KINDS)}")
        if not self.front_port and self.kind in ("nginx", "go-mmproxy", "unwrap"):
            raise InvalidValue(f"{self.kind} works only as a front proxy", "set sidecar.frontPort")
        if self.require_client_certificate and self.kind != "envoy":
            raise InvalidValue("sidecar.requireClientCertificate works only with Envoy", "set sidecar.kind to envoy")


@dataclass(frozen=True, slots=True)
class Application:
    """The application that a scenario runs, and the TCP ports and addresses that it listens on.

    nginx takes the client's address from ``trusted_header``. If ``uid`` is None, the application runs as the current
    user, which is the only option without root.
    """

    kind: ApplicationKind = "echo"
    ports: tuple[int, ...] = (DEFAULT_PORT,)
    listens: Listens = "any"
    trusted_header: ClientHeader = "nothing"
    uid: int | None = DEFAULT_UID

    @property
    def host(self) -> str:
        """The host that it runs on."""
        return self.listens if self.listens in ("backend", "guest") else "pod"

    @property
    def has_default_ports(self) -> bool:
        return any(isinstance(port, Default) for port in self.ports)


@dataclass(frozen=True, slots=True)
class Step:
    """One action in a scenario, and its expected outcome.

    ``origin``, ``target``: where the connection starts and ends, as IP addresses or keys of ADDRESSES such as "pod".
    ``expect``: the address that the application should see (in the same form), or an outcome such as "reset".
    ``through``: the sidecar listeners that the connection should pass through.
    ``connection``: a name for a connection that stays open across steps.
    ``tls``: the client's TLS mode. "none" is plain TCP, and "anonymous" is TLS without a client certificate.
    ``cgroup``: the service that connects or is restarted.
    ``label``: what reports call the step, if not by its name.
    """

    name: str
    do: Action = "request"
    expect: str = ""
    through: Through | None = None
    origin: str = "client"
    target: str = "pod"
    port: int = DEFAULT_PORT
    ports: tuple[int, ...] = ()
    uid: int | None = None
    connection: str = ""
    transport: Transport = "tcp"
    source_port: int = 0
    tls: ClientTls = "none"
    cgroup: str = ""
    label: str = ""

    def __post_init__(self) -> None:
        if self.do == "restart-service" and not self.cgroup:
            raise InvalidValue(f"step {self.name!r} names no service to restart", "set its cgroup")
        if not addresses_of(self.origin).keys() & addresses_of(self.target).keys():
            raise InvalidValue(f"step {self.name!r} mixes IPv4 and IPv6", "use an origin and a target of one family")

    @property
    def title(self) -> str:
        return self.label or self.name

    @property
    def family(self) -> Family | None:
        """The only family that the step can run in, if its origin or target is an IP address."""
        families = addresses_of(self.origin).keys() & addresses_of(self.target).keys()
        return families.pop() if len(families) == 1 else None

    @property
    def is_from_outside(self) -> bool:
        """Whether the sender is neither in the pod nor behind it."""
        return host_with(self.origin) not in ("pod", "guest", *DEVICES)

    @property
    def is_to_service(self) -> bool:
        """Whether the target is a Service in front of the pod. For a client, any address outside the lab is one."""
        return address_name(self.target) == "service" or (self.is_from_outside and is_outside_address(self.target))

    @property
    def server_host(self) -> str:
        """The host that the target leads to."""
        return "pod" if self.is_to_service else host_with(self.target)

    @property
    def server_ports(self) -> tuple[int, ...]:
        return self.ports or (self.port,)

    @property
    def needs_server(self) -> bool:
        return self.do not in ACTIONS_WITHOUT_SERVER

    @property
    def bound_address(self) -> str:
        """The address that the sender binds, or "" if its host chooses one."""
        return "" if self.origin in ADDRESSES else self.origin

    def expected(self, family: Family, spec: Spec | None = None) -> str:
        """Return the expected outcome for one family, such as ``10.244.9.20, inbound``."""
        outcome = address(self.expect, family)
        if self.expect == "passthrough" and spec is not None:
            outcome = spec.passthrough.for_family(family).address
        if outcome == redis.ADMITTED_BY_NEW_VERSIONS:
            outcome = redis.ADMITTED if redis.trusts_loopback_network() else redis.DENIED
        return f"{outcome}, {self.through}" if self.through else outcome


@dataclass(frozen=True, slots=True)
class ForeignRules:
    """Rules that a scenario has as text, with the routing and sidecar settings for them.

    ``raw_rules.py`` reads ``text``. With ``policy_routing``, packets with mark 1337 are delivered locally.
    ``proxy_id`` is the sidecar's uid and gid, or None for the current ones. If the text began as the output of
    ``meshnet compile``, the sidecar follows the ``spec`` that the rules add up to.
    """

    text: str
    policy_routing: bool = True
    route_localnet: bool = False
    mode: Literal["redirect", "tproxy"] = "tproxy"
    mark: int = 0
    proxy_id: int | None = SIDECAR_ID
    spec: Spec | None = None


@dataclass(frozen=True, slots=True)
class Variant:
    """One setup of the pod: with a spec, with raw rules, or without rules.

    If ``applied`` is false, the pod starts without the rules, and a step can apply them later. Set ``balancer`` to put
    a load balancer in front of the pod. The value selects how the balancer reports the client's address.
    ``backend_spec`` is applied on the backend host. ``masquerade`` is the backend of an unrelated MASQUERADE rule.
    The server outside the pod listens where the steps need it, and also on ``remote_ports`` in ``remote_networks``.
    """

    name: str = ""
    spec: AnySpec | None = None
    rules: ForeignRules | None = None
    applied: bool = True
    sidecar: Sidecar = Sidecar()
    application: Application = Application()
    balancer: Balancer = "none"
    sysctls: tuple[tuple[str, int], ...] = ()
    families: tuple[Family, ...] = (4, 6)
    backends: tuple[LabBackend, ...] = ("iptables-legacy", "iptables-nft", "nftables")
    steps: tuple[Step, ...] = ()
    backend_spec: AnySpec | None = None
    masquerade: Masquerade = "none"
    remote_ports: tuple[int, ...] = (80,)
    remote_networks: tuple[Cidr, ...] = ()

    def __post_init__(self) -> None:
        if self.spec and self.rules is not None:
            raise InvalidValue("a variant cannot have both a spec and rules", "remove one of them")
        names = [step.name for step in self.steps]
        if duplicates := [name for name in names if names.count(name) > 1]:
            raise InvalidValue(f"duplicate step name {duplicates[0]!r}", "give each step a unique name")

    @property
    def interception(self) -> Spec | None:
        """The pod's Interception, whether it is applied or pasted as rules."""
        if self.rules is not None:
            return self.rules.spec
        return self.spec if isinstance(self.spec, Spec) else None

    def steps_in(self, family: Family) -> tuple[Step, ...]:
        """Return the steps without those that have an address of the other family, or use such a connection."""
        others = [step for step in self.steps if step.family not in (None, family)]
        connections = {step.connection for step in others if step.connection}
        return tuple(step for step in self.steps if step not in others and step.connection not in connections)

    def server_host(self, step: Step) -> str:
        """Return the host that gets a step's connection, after the load balancer."""
        is_balanced = self.balancer != "none" and step.server_host == "second-pod"
        return "pod" if is_balanced else step.server_host

    @property
    def cgroups(self) -> tuple[str, ...]:
        """The cgroups that the spec or a step names."""
        selected = self.spec.cgroup_paths if self.spec else ()
        return (*selected, *(step.cgroup for step in self.steps if step.cgroup))

    @property
    def sends_datagrams(self) -> bool:
        return any(step.do == "request" and step.transport == "udp" for step in self.steps)


@dataclass(frozen=True, slots=True)
class Scenario:
    """A problem to reproduce: its description, its variants and the network that they run in."""

    name: str
    about: str
    symptom: str
    fix: str
    variants: tuple[Variant, ...]
    layout: Layout = Layout()
    # The report shows these two variants side by side. "scenario/variant" refers to a variant of another scenario.
    problem_variant: str = ""
    fix_variant: str = ""
    use: Use = "sidecar"
    cause: str = ""
    references: tuple[str, ...] = ()  # the URLs of the bug's issues and pull requests
    old_name: str = ""  # its name in earlier releases, which still selects it

    def __post_init__(self) -> None:
        for variant in self.variants:
            if (variant.backend_spec or variant.application.listens == "backend") and not self.layout.backend:
                raise InvalidValue(f"variant {variant.name!r} needs a backend host", "set topology.backend to true")
            if variant.application.listens == "guest" and not self.layout.guest:
                raise InvalidValue(f"variant {variant.name!r} needs a guest", "set topology.guest to true")
            spec = variant.spec
            is_outbound_only = isinstance(spec, HostSpec) or (spec and spec.outbound.active and not spec.inbound.active)
            if absent := {step.origin for step in variant.steps}.intersection(DEVICES) - set(self.layout.namespaces):
                raise InvalidValue(f"a step starts at {min(absent)}, which doesn't exist", "add it to topology.devices")
            if variant.sidecar.kind in ("haproxy", "squid") and not (variant.sidecar.front_port or is_outbound_only):
                hint = "use a spec that intercepts only outbound traffic, or set sidecar.frontPort"
                raise InvalidValue(f"{variant.sidecar.kind} cannot be a sidecar", hint)

    @property
    def runs(self) -> tuple[Run, ...]:
        return tuple(
            Run(self, variant, family, backend)
            for variant in self.variants
            for backend in variant.backends
            for family in variant.families
        )

    @property
    def requirements(self) -> frozenset[str]:
        """The programs and kernel features that it requires, plus ``multiple-users`` if it runs as other users."""
        requirements: set[str] = set()
        for variant in self.variants:
            requirements |= {variant.sidecar.kind, variant.application.kind} & PROGRAMS
            if variant.sidecar.kind == "nginx":
                requirements.add("nginx-stream")
            if variant.cgroups:
                requirements.add("cgroup-v2")
            if any(key.replace(".", "/").startswith("net/bridge/") for key, _ in variant.sysctls):
                requirements.add("br_netfilter")
            if variant.balancer != "none":
                requirements.add("haproxy")
            if variant.application.uid is not None or variant.sidecar.uid is not None:
                requirements.add("multiple-users")
            if variant.sidecar.require_client_certificate:
                requirements.add("openssl")
        return frozenset(requirements)


@dataclass(frozen=True, slots=True)
class Run:
    """A scenario variant, together with the backend and IP family to run it on."""

    scenario: Scenario
    variant: Variant
    family: Family
    backend: LabBackend

    @property
    def name(self) -> str:
        """A name that is unique within the scenario, such as ``tproxy nft ipv4``."""
        variant = self.variant
        backend = self.backend.removeprefix("iptables-")
        family = f"ipv{self.family}"
        is_only_run = len(variant.backends) == len(variant.families) == 1
        if variant.rules and variant.name and is_only_run:
            return variant.name
        uses_backend = variant.spec or variant.backend_spec or variant.rules
        parts = (variant.name, backend, family) if uses_backend else (variant.name, family)
        return " ".join(filter(None, parts))

    @property
    def steps(self) -> tuple[Step, ...]:
        return self.variant.steps_in(self.family)

    @property
    def expected(self) -> dict[str, str]:
        """The expected outcomes by step name."""
        spec = self.variant.interception
        return {step.name: step.expected(self.family, spec) for step in self.steps if step.expect}


def changing_steps(scenario: Scenario) -> set[str]:
    """Return the names of the steps whose expected outcome depends on the variant."""
    expectations = {(step.name, step.expect, step.through) for variant in scenario.variants for step in variant.steps}
    return {name for name, count in Counter(name for name, _, _ in expectations).items() if count > 1}
