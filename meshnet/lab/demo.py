"""The demo: one pod, set up in four ways, and the client address that its application sees in each."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass, field

from meshnet.api.verifier import Verifier
from meshnet.core.model.cidr import Family, format_address
from meshnet.core.model.layout import table
from meshnet.core.model.spec import Inbound, Sidecar, Spec
from meshnet.core.reconciler.session import BackendOption, Session
from meshnet.lab.runs.predict import simulate_step
from meshnet.lab.runs.unprivileged import MARKED_SIDECAR
from meshnet.lab.scenario import APPLICATION_UID, Run, Scenario, Step, Variant
from meshnet.lab.testbed import servers
from meshnet.lab.testbed.access import can_switch_users, missing_kernel_support
from meshnet.lab.testbed.client import Endpoints, HttpConnection
from meshnet.lab.testbed.network import kernel_families
from meshnet.lab.testbed.process import start_application
from meshnet.lab.testbed.servers import ProxyKind
from meshnet.lab.testbed.topology import ADDRESSES, FAMILIES, Layout, Topology
from meshnet.probe.results import ProbeResult
from meshnet.probe.traffic.craft import can_probe as can_probe
from meshnet.proxy.envoy.bootstrap import EnvoyOptions
from meshnet.proxy.settings import settings_from_spec

CLIENT_ADDRESSES = {f"ipv{family}": ADDRESSES["client"][family] for family in FAMILIES}
PASSTHROUGH_ADDRESSES = {f"ipv{family}": ADDRESSES["passthrough"][family] for family in FAMILIES}

WITHOUT_RULES = "without rules"
SETUPS: tuple[tuple[str, Inbound | None], ...] = (
    (WITHOUT_RULES, None),
    ("redirect", Inbound(mode="redirect", original_source=False)),
    ("tproxy", Inbound(mode="tproxy", original_source=False)),
    ("tproxy, original source", Inbound(mode="tproxy", original_source=True)),
)


@dataclass(frozen=True, slots=True)
class SetupResult:
    """The result for one pod setup.

    ``expected`` and ``measured`` hold the client address that the application should see and did see, by family.
    ``proxied_requests`` counts the requests that reached the proxy. ``probes`` counts the test packets that were sent
    to check the rules.
    """

    name: str
    expected: dict[str, str]
    measured: dict[str, str]
    proxied_requests: int = 0
    probes: int = 0
    probes_ok: int = 0

    @property
    def ok(self) -> bool:
        expected_requests = 0 if self.name == WITHOUT_RULES else len(self.expected)
        return (
            self.measured == self.expected
            and self.proxied_requests == expected_requests
            and self.probes_ok == self.probes
        )


@dataclass(frozen=True, slots=True)
class DemoResult:
    """The outcome of a demo."""

    sidecar: ProxyKind
    rows: tuple[SetupResult, ...]
    mode: str = "measured"
    missing: tuple[str, ...] = ()

    @property
    def ok(self) -> bool:
        return all(row.ok for row in self.rows)

    def __str__(self) -> str:
        lines = [
            (
                row.name,
                *row.measured.values(),
                f"{row.proxied_requests} of {len(row.expected)}" if row.name != WITHOUT_RULES else "",
                f"{row.probes_ok} of {row.probes}" if row.probes else "",
                "yes" if row.ok else "NO",
            )
            for row in self.rows
        ]
        proxy = "Envoy" if self.sidecar == "envoy" else "meshnet's embedded proxy"
        client = self.rows[0].expected if self.rows else CLIENT_ADDRESSES
        columns = (f"app sees ({family.replace('ip', 'IP')})" for family in client)
        header = ("rules in the pod", *columns, "requests proxied", "test packets OK", "as expected")
        subject = "addresses are" if len(client) > 1 else "address is"
        intro = f"The client's {subject} {' and '.join(client.values())}. The proxy is {proxy}."
        return f"{intro}\n\n{table(header, lines)}\n\nFor more, see: meshnet lab list"


@dataclass(frozen=True, slots=True)
class PredictedSetup:
    """The simulator's answer for one pod setup. It has the fields of SetupResult too, which stay empty."""

    name: str
    expected: dict[str, str]
    predicted: dict[str, str]
    measured: dict[str, str] = field(default_factory=dict)
    proxied_requests: int = 0
    probes: int = 0
    probes_ok: int = 0

    @property
    def ok(self) -> bool:
        return self.predicted == self.expected


@dataclass(frozen=True, slots=True)
class DemoPrediction:
    """The outcome of a demo without traffic. ``missing`` lists what this machine lacks for real traffic."""

    rows: tuple[PredictedSetup, ...]
    missing: tuple[str, ...]
    mode: str = "predicted"
    sidecar: str = "none"

    @property
    def ok(self) -> bool:
        return all(row.ok for row in self.rows)

    def __str__(self) -> str:
        header = ("rules in the pod", "app would see (IPv4)", "app would see (IPv6)", "as expected")
        lines = [(row.name, *row.predicted.values(), "yes" if row.ok else "NO") for row in self.rows]
        return "\n".join(
            (
                "PREDICTION by meshnet's simulator: no traffic was sent.",
                f"The client's addresses are {' and '.join(CLIENT_ADDRESSES.values())}.",
                f"\n{table(header, lines)}\n",
                "Real traffic needs:",
                *(f"  - {requirement}" for requirement in self.missing),
            )
        )


def predict(missing: tuple[str, ...]) -> DemoPrediction:
    """Simulate the client's request through each setup's rules. Needs no privileges or programs."""
    rows = []
    for name, inbound in SETUPS:
        variant = Variant(spec=_spec(inbound, Sidecar()))
        scenario = Scenario(name, about="", symptom="", fix="", variants=(variant,))
        addresses = {}
        for family in FAMILIES:
            trace = simulate_step(Run(scenario, variant, family, "iptables-nft"), Step("request"))
            assert trace is not None  # a request from the client can always be simulated
            addresses[f"ipv{family}"] = (
                trace.disposition if trace.app_sees is None else format_address(family, trace.app_sees)
            )
        rows.append(PredictedSetup(name, _expected_addresses(inbound), addresses))
    return DemoPrediction(tuple(rows), missing)


def _spec(inbound: Inbound | None, sidecar: Sidecar, families: tuple[Family, ...] = FAMILIES) -> Spec | None:
    return None if inbound is None else Spec(name="demo", families=families, sidecar=sidecar, inbound=inbound)


def _expected_addresses(inbound: Inbound | None, families: tuple[Family, ...] = FAMILIES) -> dict[str, str]:
    addresses = CLIENT_ADDRESSES if inbound is None or inbound.original_source else PASSTHROUGH_ADDRESSES
    return {f"ipv{family}": addresses[f"ipv{family}"] for family in families}


def missing_support(backend: BackendOption) -> tuple[str, ...]:
    """Return what the kernel lacks for ``run``."""
    return missing_kernel_support(backend, filter(None, (_live_spec(inbound) for _, inbound in SETUPS)))


def _live_spec(inbound: Inbound | None) -> Spec | None:
    return _spec(inbound, Sidecar() if can_switch_users() else MARKED_SIDECAR, kernel_families())


def run(backend: BackendOption, proxy_kind: ProxyKind, progress: Callable[[str], None] = lambda _: None) -> DemoResult:
    """Create a client and a pod, and measure each setup. ``progress`` is called with each setup's name as it starts.

    Needs root, at least in a user namespace. With scapy and several uids, the rules are also checked with test packets.

    Raises UnsupportedError if the backend is unavailable, and ToolError if a server fails to start.
    """
    rows = []
    with Topology(Layout()) as topology:
        for name, inbound in SETUPS:
            progress(name)
            rows.append(_measure_setup(name, _live_spec(inbound), topology, backend, proxy_kind))
    return DemoResult(proxy_kind, tuple(rows))


def _measure_setup(
    name: str, spec: Spec | None, topology: Topology, backend: BackendOption, proxy_kind: ProxyKind
) -> SetupResult:
    """Apply ``spec``, send probes and HTTP requests, then remove the rules. If ``spec`` is None, only send requests."""
    pod = topology.pod
    uid = APPLICATION_UID if can_switch_users() else None
    probes: tuple[ProbeResult, ...] = ()
    if spec is not None:
        with Session(pod.fd_ref, backend) as session:
            session.apply(spec)
            if can_probe() and uid is not None:
                probes = Verifier(session, spec, peer=None, progress=lambda *_: None).run().probes
    with contextlib.ExitStack() as stack:
        stack.enter_context(start_application(pod, uid=uid, gid=uid, families=topology.families))
        if spec is None:
            return SetupResult(name, _expected_addresses(None, topology.families), _fetch_client_addresses(topology))
        config = EnvoyOptions(settings_from_spec(spec), admin=servers.ADMIN_SOCKET)
        sidecar = stack.enter_context(servers.start_proxy(proxy_kind, config, pod))
        addresses = _fetch_client_addresses(topology)
        proxied_requests = sidecar.counts().inbound
    with Session(pod.fd_ref, backend) as session:
        session.remove()
    expected = _expected_addresses(spec.inbound, topology.families)
    return SetupResult(name, expected, addresses, proxied_requests, len(probes), sum(probe.ok for probe in probes))


def _fetch_client_addresses(topology: Topology) -> dict[str, str]:
    """Return, per family, the client address that the application sees or a failure such as ``reset``."""
    addresses = {}
    for family in topology.families:
        with HttpConnection(Endpoints(topology.client, family, ADDRESSES["pod"][family], 80)) as connection:
            failure = connection.connect()
            addresses[f"ipv{family}"] = failure or connection.request(close=True)
    return addresses
