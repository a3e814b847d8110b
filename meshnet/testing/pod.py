"""A pod under test: its client, its rules, its servers, and what becomes of a call.

Everything is in network namespaces without a name, so that nothing is left of a test, however it ended.
"""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from meshnet.compiler.pipeline import compile_spec
from meshnet.lab import predict, servers
from meshnet.lab.capture import Capture
from meshnet.lab.client import Endpoints as From
from meshnet.lab.client import HttpConnection
from meshnet.lab.installed import has_envoy
from meshnet.lab.process import start_application
from meshnet.lab.scenario import APPLICATION_UID, Application, Row, Scenario, Sidecar, Step, Variant
from meshnet.lab.steps import listeners_used
from meshnet.lab.story import SidecarTraits, build_arrows
from meshnet.lab.testbed import MAX_CONNECTIONS, SEGMENT_SIZES, SIDECAR_OVERRIDES
from meshnet.lab.topology import ADDRESSES, Layout, Topology
from meshnet.model.cidr import format_address
from meshnet.model.errors import MeshnetError, UsageError
from meshnet.model.value import replace, value
from meshnet.reconciler.counters import sum_by_rule_id
from meshnet.reconciler.session import Session
from meshnet.rules.extensions.nat import Translate
from meshnet.rules.extensions.tproxy import Tproxy
from meshnet.sidecar.config import settings_from_spec
from meshnet.sidecar.envoy import EnvoyOptions
from meshnet.spec.fields import HEADER
from meshnet.spec.load import load_text

if TYPE_CHECKING:
    from collections.abc import Sequence

    from meshnet.kernel.netns import Namespace
    from meshnet.lab.scenario import LabBackend
    from meshnet.lab.servers import Counts, ProxyKind
    from meshnet.lab.story import Arrow
    from meshnet.model.cidr import Family
    from meshnet.model.spec import Spec
    from meshnet.rules.trace import Trace

Who = Literal["inbound-proxy", "outbound-proxy", "direct", "loop", "nobody"]
CAPTURING: tuple[Who, ...] = ("inbound-proxy", "outbound-proxy")
UNANSWERED = ("reset", "refused", "timeout", "unreachable")


@value
class Answered:
    """What became of a call: who answered, whom the application saw, what the sidecar counted, which packets passed."""

    who: Who
    saw: str
    counts: Counts
    arrows: tuple[Arrow, ...]


def from_client(port: int = 80, *, family: Family = 4) -> tuple[Family, Step]:
    """A flow from the client to a port of the pod."""
    return family, Step("call", port=port)


def from_pod(
    to: str = "remote", port: int = 80, *, uid: int = APPLICATION_UID, family: Family = 4
) -> tuple[Family, Step]:
    """A flow from a process of a user in the pod; ``to`` is ``remote``, ``client``, ``pod`` or ``loopback``."""
    if to not in ("remote", "client", "pod", "loopback"):
        raise UsageError(f"a pod calls nobody of this name ({to})", hint="remote, client, pod or loopback")
    return family, Step("call", origin="pod", target=to, port=port, uid=uid)


class Pod:
    """A client and a pod on one cable, both families. A context manager; ``addresses`` says who has which."""

    addresses = ADDRESSES

    def __init__(self, backend: LabBackend = "iptables-nft") -> None:
        self.backend: LabBackend = backend
        self.spec: Spec | None = None
        self.sidecar: servers.Sidecar | None = None
        self._ports: list[int] = []
        self._outside = False
        self._stack = contextlib.ExitStack()
        self._topology = Topology(Layout())

    def __enter__(self) -> Pod:
        try:
            self._stack.enter_context(self._topology)
            self._capture = self._stack.enter_context(Capture(self.namespace, ("eth0", "lo")))
        except BaseException:
            self._stack.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    @property
    def namespace(self) -> Namespace:
        return self._topology.pod

    @property
    def client(self) -> Namespace:
        """The namespace of the client, which holds the rest of the world's addresses too."""
        return self._topology.client

    def apply(self, spec: str | Spec) -> None:
        """Make the pod do what a spec says: the text of a document, or of its fields alone, or a Spec. SpecError."""
        try:
            self.spec = _read(spec) if isinstance(spec, str) else spec
            with self._session() as session:
                session.apply(self.spec)
        except MeshnetError as error:
            error.add_note("\n".join(error.lines()))  # pytest shows it; the message alone says how many problems
            raise

    def remove(self) -> None:
        """Take the rules away again."""
        with self._session() as session:
            session.remove()
        self.spec = None

    def start_application(self, port: int = 80, *, uid: int | None = APPLICATION_UID) -> None:
        """The HTTP application that names its peer, on a port of the pod."""
        self._stack.enter_context(start_application(self.namespace, port=port, uid=uid, gid=uid))
        self._ports.append(port)

    def start_sidecar(self, kind: str | Path | Sequence[str] = "auto") -> servers.Sidecar:
        """Start a sidecar for the applied spec, under the spec's first uid and gid, and wait until it listens.

        ``envoy`` and ``embedded`` get a configuration that fits the spec; ``auto`` is Envoy if it is installed. A file
        is an Envoy configuration of your own, and a list a command that runs your own proxy. UsageError, ToolError.
        """
        own = Path(kind) if isinstance(kind, str | Path) and Path(kind).is_file() else kind
        if isinstance(own, str) and own not in ("auto", "envoy", "embedded"):
            hint = "auto, envoy, embedded, the path of an Envoy configuration, or a command as a list"
            raise UsageError(f"unknown sidecar {kind!r}", hint=hint)
        if self.spec is None:
            raise UsageError("a sidecar ahead of its spec", hint="pod.apply(spec) first")
        settings = replace(settings_from_spec(self.spec), **SIDECAR_OVERRIDES)
        if isinstance(own, str):
            chosen: ProxyKind = "envoy" if own == "envoy" or (own == "auto" and has_envoy()) else "embedded"
            told = EnvoyOptions(settings, admin=servers.ADMIN_SOCKET, connections=MAX_CONNECTIONS)
            made = servers.start_proxy(chosen, told, self.namespace)
        else:
            made = servers.start_custom_proxy(own, settings, self.namespace, lambda _: self._captured())
        self.sidecar = self._stack.enter_context(made)
        return self.sidecar

    def _captured(self) -> servers.Counts:
        """For a sidecar that doesn't count: the packets that rules have led to it, by direction."""
        assert self.spec is not None
        with self._session() as session:
            rules = compile_spec(session.resolve(self.spec)[0], session.facts).rules()
            packets = sum_by_rule_id(session.counters())
        leading = {rule.id for rule in rules if isinstance(rule.target, Translate | Tproxy)}
        inbound, outbound = (
            sum(packets.get(name, 0) for name in leading if name.split(".")[1] == way) for way in ("in", "out")
        )
        return servers.Counts(inbound, outbound)

    def who_answers(self, flow: tuple[Family, Step]) -> Who:
        """Who answers a call: the sidecar's inbound or outbound side, nobody's (``direct``), or ``nobody``."""
        return self.call(flow).who

    def call(self, flow: tuple[Family, Step]) -> Answered:
        """Make a call and tell everything of it."""
        family, step = flow
        if step.target in ("remote", "client") and not self._outside:
            self._stack.enter_context(start_application(self.client, port=80))
            self._outside = True
        before = self.sidecar.counts() if self.sidecar is not None else servers.Counts()
        origin = self.namespace if step.origin == "pod" else self.client
        where = From(origin, family, ADDRESSES[step.target][family], step.port, step.uid)
        self._capture.drain()
        with HttpConnection(where) as made:
            saw = made.connect() or made.request(last=True)
        told = SidecarTraits(SEGMENT_SIZES, has_sidecar=self.sidecar is not None)
        arrows, _ = build_arrows(self._capture.drain(), told)
        counts = (self.sidecar.counts() if self.sidecar is not None else servers.Counts()).since(before)
        return Answered(_who(saw, counts), saw, counts, tuple(arrows))

    def assert_app_sees(self, address: str, flow: tuple[Family, Step] | None = None) -> None:
        """The application sees this address, or that of a place by its name (``client``, ``passthrough``, …)."""
        given = flow or from_client()
        expected = ADDRESSES[address][given[0]] if address in ADDRESSES else address
        answered = self.call(given)
        if answered.saw != expected:
            self._fail(f"the application sees {answered.saw}, not {expected}", given, answered)

    def assert_captured(self, flow: tuple[Family, Step], by: Who | None = None) -> None:
        """The sidecar gets this call; ``by`` says which side of it."""
        if by not in (None, *CAPTURING):
            raise UsageError(f"nothing of this name captures ({by})", hint=" or ".join(CAPTURING))
        answered = self.call(flow)
        wanted = (by,) if by is not None else CAPTURING
        if answered.who not in wanted:
            self._fail(f"answered by {answered.who}, not by {' or '.join(wanted)}", flow, answered)

    def assert_direct(self, flow: tuple[Family, Step]) -> None:
        """Nobody takes this call on its way."""
        answered = self.call(flow)
        if answered.who != "direct":
            self._fail(f"answered by {answered.who}, not directly", flow, answered)

    def _fail(self, what: str, flow: tuple[Family, Step], answered: Answered) -> None:
        lines = [what, "", "expected by the simulator:", *self._expected(flow), "", "seen:", *_seen(answered)]
        raise AssertionError("\n".join(lines))

    def _expected(self, flow: tuple[Family, Step]) -> list[str]:
        family, step = flow
        row = self._row(family, step)
        story_told = predict.simulate_step(row, step)
        if story_told is not None:
            saw = "" if story_told.app_sees is None else f"; it sees {format_address(family, story_told.app_sees)}"
            made = [f"  {story_told.sentence}{saw}"]
            for item in story_told.steps:
                made += [f"  {item.title}", *_hops(item.trace)]
            return made
        trace = predict.trace_first_packet(row, step)
        return ["  the simulator has no word on this call"] if trace is None else [*_hops(trace), f"  {trace.reason}"]

    def _row(self, family: Family, step: Step) -> Row:
        variant = Variant(
            spec=self.spec,
            sidecar=Sidecar("none" if self.sidecar is None else "envoy"),
            application=Application(ports=tuple(self._ports) or (80,)),
            steps=(step,),
        )
        return Row(Scenario("test", "", "", "", (variant,)), variant, family, self.backend)

    def _session(self) -> Session:
        return Session(self.namespace.fd_ref, self.backend)


def _read(text: str) -> Spec:
    head = "" if "apiVersion" in text else "".join(f"{key}: {word}\n" for key, word in HEADER.items())
    return load_text(head + text, "spec")


def _who(saw: str, counts: Counts) -> Who:
    if counts.loops:
        return "loop"
    way = listeners_used(counts)
    if way != "direct":
        return "inbound-proxy" if way == "inbound" else "outbound-proxy"
    return "nobody" if saw in UNANSWERED else "direct"


def _hops(trace: Trace) -> list[str]:
    made = []
    for hop in trace.hops:
        where = f"{hop.table} {hop.chain}:{hop.number}" if hop.number else hop.chain
        comment = f" ({hop.rule.comment})" if hop.rule is not None and hop.rule.comment else ""
        made.append(f"    {hop.hook:<12} {where:<32} {hop.verdict}{comment}")
    return made


def _seen(answered: Answered) -> Sequence[str]:
    counts = answered.counts
    lines = [f"  {item.at:9.3f} ms  {item.interface:<5} {item.source} > {item.target}  {item.text}" +
             (f"   <-- {item.problem}" if item.problem else "") for item in answered.arrows]  # fmt: skip
    return [*lines, f"  the sidecar counted {counts.inbound} inbound and {counts.outbound} outbound connections"]
