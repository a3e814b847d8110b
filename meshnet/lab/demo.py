"""The demo: one pod, set up in four ways, and the client address that its application sees in each."""

from __future__ import annotations

import contextlib
from importlib.util import find_spec

from meshnet.compiler.pipeline import resolve
from meshnet.lab import servers
from meshnet.lab.client import Endpoints, HttpConnection
from meshnet.lab.process import start_application
from meshnet.lab.scenario import APPLICATION_UID
from meshnet.lab.topology import ADDRESSES, FAMILIES, Layout, Topology
from meshnet.model.layout import table
from meshnet.model.spec import Inbound, Spec
from meshnet.model.value import value
from meshnet.probe.verify import verify
from meshnet.reconciler.session import Session
from meshnet.sidecar.config import settings_from_spec
from meshnet.sidecar.envoy import EnvoyOptions

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from meshnet.lab.servers import ProxyKind
    from meshnet.probe.verify import ProbeResult
    from meshnet.reconciler.session import BackendOption

CLIENT = {f"ipv{family}": ADDRESSES["client"][family] for family in FAMILIES}
PASSTHROUGH = {f"ipv{family}": ADDRESSES["passthrough"][family] for family in FAMILIES}
HEAD = ("rules in the pod", "application sees (IPv4)", "(IPv6)", "through the proxy", "probes", "as expected")
SETUPS: tuple[tuple[str, Inbound | None], ...] = (
    ("without rules", None),
    ("redirect", Inbound(mode="redirect", original_source=False)),
    ("tproxy", Inbound(mode="tproxy", original_source=False)),
    ("tproxy, original source", Inbound(mode="tproxy", original_source=True)),
)


@value
class Row:
    """One way to set the pod up. ``seen`` is by family, and ``through_sidecar`` how many requests the proxy got."""

    name: str
    expected: dict[str, str]
    seen: dict[str, str]
    through_sidecar: int = 0
    probes: int = 0
    probes_ok: int = 0

    @property
    def ok(self) -> bool:
        captured = 0 if self.name == SETUPS[0][0] else len(FAMILIES)
        return (self.seen, self.through_sidecar, self.probes_ok) == (self.expected, captured, self.probes)


@value
class DemoResult:
    """The outcome of a demo."""

    sidecar: ProxyKind
    rows: tuple[Row, ...]

    @property
    def ok(self) -> bool:
        return all(row.ok for row in self.rows)

    def __str__(self) -> str:
        lines = [
            (
                *(row.name, *row.seen.values(), f"{row.through_sidecar} of 2" if row is not self.rows[0] else ""),
                *(f"{row.probes_ok} of {row.probes}" if row.probes else "", "yes" if row.ok else "NO"),
            )
            for row in self.rows
        ]
        proxy = "Envoy" if self.sidecar == "envoy" else "meshnet's own"
        about = f"The client is {' and '.join(CLIENT.values())}. The proxy is {proxy}."
        return f"{about}\n\n{table(HEAD, lines)}\n\nFor more, see: meshnet lab list"


def can_probe() -> bool:
    """Whether scapy, which the probes need, is installed."""
    return find_spec("scapy") is not None


def run(backend: BackendOption, kind: ProxyKind, progress: Callable[[str], None] = lambda _: None) -> DemoResult:
    """Build client and pod, and set the pod up in each way; ``progress`` is called with a way's name as it begins.

    Without scapy there are no probes. PermissionMissing, UnsupportedError without iptables, ToolError.
    """
    rows = []
    with Topology(Layout()) as topology:
        for name, inbound in SETUPS:
            progress(name)
            spec = None if inbound is None else Spec(name="demo", families=FAMILIES, inbound=inbound)
            rows.append(_show(name, spec, topology, backend, kind))
    return DemoResult(kind, tuple(rows))


def _show(name: str, spec: Spec | None, topology: Topology, backend: BackendOption, kind: ProxyKind) -> Row:
    pod = topology.pod
    probes: tuple[ProbeResult, ...] = ()
    if spec is not None:
        with Session(pod.fd_ref, backend) as session:
            session.apply(spec)
            settled, families = resolve(spec, session.facts)
            if can_probe():
                probes = verify(session.namespace, settled, families, peer=topology.client).probes
    with contextlib.ExitStack() as stack:
        stack.enter_context(start_application(pod, uid=APPLICATION_UID, gid=APPLICATION_UID))
        if spec is None:
            return Row(name, CLIENT, _ask(topology))
        told = EnvoyOptions(settings_from_spec(spec), admin=servers.ADMIN_SOCKET)
        sidecar = stack.enter_context(servers.start_proxy(kind, told, pod))
        seen, through = _ask(topology), sidecar.counts().inbound
    with Session(pod.fd_ref, backend) as session:
        session.remove()
    expected = CLIENT if spec.inbound.original_source else PASSTHROUGH
    return Row(name, expected, seen, through, len(probes), sum(probe.ok for probe in probes))


def _ask(topology: Topology) -> dict[str, str]:
    """The address that the application names as its peer, or how the request ended."""
    seen = {}
    for family in FAMILIES:
        with HttpConnection(Endpoints(topology.client, family, ADDRESSES["pod"][family], 80)) as call:
            seen[f"ipv{family}"] = call.connect() or call.request(last=True)
    return seen
