"""A test pod with real rules and servers, and assertions about where its connections go.

A "flow" describes a connection to make. Create one with ``from_client`` or ``from_pod``. All namespaces are anonymous,
so nothing is left behind even if a test crashes.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from meshnet.core.compiler.pipeline import compile_spec
from meshnet.core.kernel.netlink.sockets import read_listeners
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model import arguments
from meshnet.core.model.cidr import Family, format_address, parse_cidr
from meshnet.core.model.errors import InvalidValue, MeshnetError, ToolError, UsageError
from meshnet.core.model.host_spec import AnySpec
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import replace
from meshnet.core.reconciler.counters import sum_by_rule_id
from meshnet.core.reconciler.session import BACKEND_OPTIONS, Session
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.trace import Trace
from meshnet.core.spec.fields import HEADER
from meshnet.core.spec.tree import parse_tree
from meshnet.host.user_files import Document, File, SpecInput, as_spec, decode_spec_fields, read_text
from meshnet.lab import spec_defaults
from meshnet.lab.diagram.arrows import CLIENT, Arrow, build_arrows
from meshnet.lab.report.evidence import client_lane_name
from meshnet.lab.runs import predict
from meshnet.lab.runs.record import sidecar_traits
from meshnet.lab.runs.testbed import MAX_CONNECTIONS, SIDECAR_OVERRIDES
from meshnet.lab.scenario import Application, LabBackend, Run, Scenario, Sidecar, Step, Variant
from meshnet.lab.spec_defaults import DEFAULT_PORT, DEFAULT_UID, Default
from meshnet.lab.testbed import servers, topology
from meshnet.lab.testbed.capture import Capture
from meshnet.lab.testbed.client import Endpoints, HttpConnection
from meshnet.lab.testbed.installed import has_envoy
from meshnet.lab.testbed.process import start_application, stderr_excerpt
from meshnet.lab.testbed.servers import Counts, ProxyKind
from meshnet.lab.testbed.topology import ADDRESSES, Layout, Topology
from meshnet.proxy.envoy.bootstrap import EnvoyOptions
from meshnet.proxy.settings import settings_from_spec

Responder = Literal["inbound-proxy", "outbound-proxy", "direct", "loop", "failed"]
PROXY_RESPONDERS: tuple[Responder, ...] = ("inbound-proxy", "outbound-proxy")
DESTINATIONS = ("remote", "client", "pod", "loopback")
CONNECTION_FAILURES = ("reset", "refused", "timeout", "unreachable")
OUTCOMES: dict[Responder, str] = {
    "inbound-proxy": "inbound-proxy intercepted it",
    "outbound-proxy": "outbound-proxy intercepted it",
    "direct": "it bypassed the sidecar",
    "loop": "it caused a redirect loop",
    "failed": "it failed",
}


@dataclass(frozen=True, slots=True)
class CallResult:
    """The result of one test request.

    ``app_sees`` is the source address that the application saw, or a failure such as "timeout". ``counts`` is the
    increase in the sidecar's connection counters, and ``packets`` are the packets captured in the pod.
    """

    answered_by: Responder
    app_sees: str
    counts: Counts = field(default_factory=Counts)
    packets: tuple[Arrow, ...] = ()


def from_client(port: int = DEFAULT_PORT, *, family: Family = 4) -> tuple[Family, Step]:
    """Return a flow from the client to one of the pod's ports.

    If the spec lists its ports and you name none, ``assert_app_sees`` and ``assert_captured`` use an intercepted one.
    """
    _check_family(family)
    return family, Step(name="call", port=_as_port(port))


def from_pod(
    to: str = "remote", port: int = DEFAULT_PORT, *, uid: int = DEFAULT_UID, family: Family = 4
) -> tuple[Family, Step]:
    """Return a flow that starts in the pod, as user ``uid``.

    ``to`` is "remote" (a host on another network), "client", "pod" (the pod's own address), "loopback", or an IP
    address, which also decides the family. A destination outside the pod gets a server on ``port``.
    """
    _check_family(family)
    arguments.check_optional_numbers(arguments.IDS, uid=uid)
    step = Step(name="call", origin="pod", target=_as_destination(to), port=_as_port(port), uid=uid)
    return step.family or family, step


def _as_destination(to: str) -> str:
    if to in DESTINATIONS:
        return to
    with contextlib.suppress(InvalidValue):
        host = topology.parse_host(str(to))
        if host not in ADDRESSES:
            return host
    raise UsageError(f"unknown destination {to!r}", hint="use 'remote', 'client', 'pod', 'loopback' or an IP address")


def _as_port(port: int | str) -> int:
    if isinstance(port, Default):
        return port
    number = int(port) if isinstance(port, str) and port.isdecimal() else port
    arguments.check_number("port", number, arguments.PORTS)
    return int(number)


def _check_flow(flow: object) -> None:
    if not (isinstance(flow, tuple | list) and len(flow) == 2 and isinstance(flow[1], Step)):
        raise arguments.invalid("flow", flow, "use from_client() or from_pod()")


def _check_family(family: object) -> None:
    if family not in (4, 6):
        raise UsageError(f"invalid argument family={family!r}", hint="use family=4 or family=6")


class Pod:
    """A context manager for a pod and a client, connected by a veth pair with IPv4 and IPv6.

    ``addresses`` maps names such as "client" and "pod" to their address in each family.
    """

    addresses = ADDRESSES

    def __init__(self, backend: LabBackend = "iptables-nft") -> None:
        arguments.check_choice("backend", backend, BACKEND_OPTIONS)
        self.backend: LabBackend = backend
        self.spec: Spec | None = None
        self.sidecar: servers.Sidecar | None = None
        self._ports: list[int] = []
        self._follows_spec = False  # whether the application also listens on the spec's ports
        self._application_uid: int | None = DEFAULT_UID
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
        """The client's namespace. It also plays the remote host for the pod's outbound connections."""
        return self._topology.client

    def apply(self, spec: File | Document | Spec) -> None:
        """Apply a spec, given as a Spec, a path, YAML or a mapping. The last two may omit ``apiVersion`` and ``kind``.

        Raises SpecError if the spec is invalid.
        """
        try:
            loaded = _load_spec(spec)
            with self._session() as session:
                session.facts = spec_defaults.lab_facts(loaded, session.facts)
                session.apply(loaded)
            self.spec = loaded
        except MeshnetError as error:
            error.add_note("\n".join(error.lines()))  # make pytest show every problem, not just the first
            raise

    def remove(self) -> None:
        """Remove meshnet's rules from the pod."""
        with self._session() as session:
            session.remove()
        self.spec = None

    def start_application(self, port: int = DEFAULT_PORT, *, uid: int | None = DEFAULT_UID) -> None:
        """Start an HTTP server in the pod that responds with its client's address.

        Without a ``port``, it listens on port 80, and also answers the flows to each port that the spec names.
        """
        port = _as_port(port)
        arguments.check_optional_numbers(arguments.IDS, uid=uid)
        if isinstance(port, Default):
            self._follows_spec = True
            self._application_uid = uid
            if self.spec is not None and port in spec_defaults.proxy_ports(self.spec):
                port = spec_defaults.intercepted_port(self.spec)
        uid = self._fit_uid(uid)
        self._stack.enter_context(start_application(self.namespace, port=port, uid=uid, gid=uid))
        self._ports.append(port)

    def _fit_uid(self, uid: int | None) -> int | None:
        """Return ``uid``, unless it is the default and the rules would take it for the proxy's."""
        if isinstance(uid, Default) and self.spec is not None:
            return spec_defaults.application_uid(self.spec)
        return uid

    def _fit_port(self, flow: tuple[Family, Step]) -> tuple[Family, Step]:
        """Return a client's flow with an intercepted port, if neither the flow nor the application chose port 80."""
        _check_flow(flow)
        family, step = flow
        if self.spec is None or not spec_defaults.replaces_default_port(self.spec):
            return flow
        has_chosen_port_80 = 80 in self._ports and not self._follows_spec
        if step.is_from_outside and isinstance(step.port, Default) and not has_chosen_port_80:
            return family, replace(step, port=spec_defaults.intercepted_port(self.spec))
        return flow

    def _serve(self, step: Step) -> None:
        """Start the server that a flow needs, unless the test has started its own."""
        if step.server_host == "client":
            if topology.is_outside_address(step.target):
                self._topology.add_outside(parse_cidr(step.target))
            if not _has_listener(self.client, step.port):
                self._stack.enter_context(start_application(self.client, port=step.port))
        elif self._follows_spec and self.spec is not None:
            is_named = any(ports.covers(step.port) for ports in spec_defaults.application_ports(self.spec))
            if is_named and not _has_listener(self.namespace, step.port):
                self.start_application(step.port, uid=self._application_uid)

    def start_sidecar(self, kind: str | Path | Sequence[str] = "auto") -> servers.Sidecar:
        """Start the sidecar proxy with the uid and gid from the applied spec, and wait until it is listening.

        ``kind`` is "envoy", "embedded" (meshnet's built-in proxy) or "auto" (Envoy if installed). To run your own
        proxy, pass the path of an Envoy configuration file, or a command as a list.

        Raises UsageError if no spec has been applied, and ToolError if the proxy fails to start.
        """
        proxy = Path(kind) if isinstance(kind, str | Path) and Path(kind).is_file() else kind
        looks_like_path = isinstance(kind, Path) or (
            isinstance(kind, str) and kind.endswith((".yaml", ".yml", ".json"))
        )
        if looks_like_path and not Path(str(kind)).is_file():
            raise UsageError(f"Envoy configuration file not found: {kind}")
        is_command = isinstance(proxy, Sequence) and not isinstance(proxy, str | bytes) and bool(proxy)
        if not (is_command or isinstance(proxy, Path) or proxy in ("auto", "envoy", "embedded")):
            hint = "pass 'auto', 'envoy', 'embedded', the path of an Envoy configuration file, or a command as a list"
            raise UsageError(f"unknown sidecar {kind!r}", hint=hint)
        if self.spec is None:
            raise UsageError("cannot start a sidecar before a spec is applied", hint="call pod.apply(spec) first")
        try:
            self.sidecar = self._stack.enter_context(self._start_proxy(proxy, self.spec))
        except ToolError as error:
            error.outcome = stderr_excerpt(error.detail)  # a traceback shows only the message
            raise
        return self.sidecar

    def _start_proxy(self, proxy: str | Path | Sequence[str], spec: Spec) -> servers.Sidecar:
        settings = replace(settings_from_spec(spec), **SIDECAR_OVERRIDES)
        if isinstance(proxy, str):
            resolved_kind: ProxyKind = "envoy" if proxy == "envoy" or (proxy == "auto" and has_envoy()) else "embedded"
            served_ports = sorted({*self._ports, spec_defaults.intercepted_port(spec)})
            declared = spec_defaults.declared_ports(settings, served_ports)
            options = EnvoyOptions(settings, declared, admin=servers.ADMIN_SOCKET, max_connections=MAX_CONNECTIONS)
            return servers.start_proxy(resolved_kind, options, self.namespace)
        custom = proxy if isinstance(proxy, Path) else [str(argument) for argument in proxy]
        return servers.start_custom_proxy(custom, settings, self.namespace, lambda _: self._count_redirected())

    def _count_redirected(self) -> servers.Counts:
        """Count the packets that the rules redirected to the sidecar. Used for proxies that provide no statistics."""
        assert self.spec is not None
        with self._session() as session:
            session.facts = spec_defaults.lab_facts(self.spec, session.facts)
            resolved_spec, *_ = session.resolve(self.spec)
            rules = compile_spec(resolved_spec, session.facts).rules()
            packets = sum_by_rule_id(session.counters())
        redirects = (rule for rule in rules if isinstance(rule.target, Translate | Tproxy))
        redirect_ids = {rule.id for rule in redirects if not rule.id.follows_capture}
        inbound = sum(packets.get(rule_id, 0) for rule_id in redirect_ids if rule_id.direction == "in")
        outbound = sum(packets.get(rule_id, 0) for rule_id in redirect_ids if rule_id.direction == "out")
        return servers.Counts(inbound, outbound)

    def who_answers(self, flow: tuple[Family, Step]) -> Responder:
        """Send a request and return how it was handled.

        The result is ``inbound-proxy``, ``outbound-proxy``, ``direct`` (bypassed the sidecar), ``loop`` (the sidecar
        connected to itself) or ``failed``.
        """
        return self.call(flow).answered_by

    def call(self, flow: tuple[Family, Step]) -> CallResult:
        """Make the connection that ``flow`` describes, send one HTTP request, and return the result."""
        _check_flow(flow)
        family, step = flow
        self._serve(step)
        counts_before = self.sidecar.counts() if self.sidecar is not None else servers.Counts()
        origin = self.namespace if step.origin == "pod" else self.client
        endpoints = Endpoints(origin, family, topology.address(step.target, family), step.port, self._fit_uid(step.uid))
        self._capture.drain()
        with HttpConnection(endpoints) as connection:
            connect_error = connection.connect()
            response = connect_error or connection.request(close=True)
        traits = sidecar_traits(self._as_scenario_run(family, step))
        # An arrow is a captured packet, labelled with its sender and receiver as in a sequence diagram.
        packets, _ = build_arrows(self._capture.drain(), traits)
        counts_after = self.sidecar.counts() if self.sidecar is not None else servers.Counts()
        counts = counts_after.since(counts_before)
        return CallResult(_classify(response, counts), response, counts, tuple(packets))

    def assert_app_sees(self, address: str, flow: tuple[Family, Step] | None = None) -> None:
        """Assert that the application sees a connection as coming from ``address``.

        ``address`` is an IP address or a name such as "client". ``flow`` defaults to ``from_client()``.
        """
        arguments.check_text("address", address)
        is_ipv6_only = self.spec is not None and self.spec.families == (6,)
        flow = self._fit_port(flow or from_client(family=6 if is_ipv6_only else 4))
        family, step = flow
        expected = replace(step, expect=address).expected(family, self.spec)
        result = self.call(flow)
        if result.app_sees != expected:
            self._fail(
                f"expected the application to see source address {expected}, got {result.app_sees}", flow, result
            )

    def assert_captured(self, flow: tuple[Family, Step], by: Responder | None = None) -> None:
        """Assert that the sidecar intercepts a flow.

        To require a particular listener, set ``by`` to "inbound-proxy" or "outbound-proxy".
        """
        if by not in (None, *PROXY_RESPONDERS):
            raise UsageError(f"invalid argument by={by!r}", hint=f"use {' or '.join(PROXY_RESPONDERS)}")
        flow = self._fit_port(flow)
        result = self.call(flow)
        if result.app_sees in CONNECTION_FAILURES and self._exit_notice():  # the rules count it even without a proxy
            self._fail("expected the sidecar to intercept the connection, but it failed", flow, result)
        expected = (by,) if by is not None else PROXY_RESPONDERS
        if result.answered_by not in expected:
            self._fail(
                f"expected {' or '.join(expected)} to intercept the connection, but {OUTCOMES[result.answered_by]}",
                flow,
                result,
            )

    def assert_direct(self, flow: tuple[Family, Step]) -> None:
        """Assert that a flow bypasses the sidecar and reaches its destination."""
        result = self.call(flow)
        if result.answered_by != "direct":
            self._fail(f"expected a direct connection, but {OUTCOMES[result.answered_by]}", flow, result)

    def _fail(self, message: str, flow: tuple[Family, Step], result: CallResult) -> None:
        """Raise AssertionError with the sidecar's stderr, the simulator's prediction and the captured packets."""
        lines = [
            message + self._exit_notice() + stderr_excerpt(self.sidecar_stderr),
            "",
            "predicted by the simulator:",
            *self._format_prediction(flow),
            "",
            "captured packets:",
            *_format_packets_and_counters(result),
        ]
        raise AssertionError("\n".join(lines))

    def _exit_notice(self) -> str:
        if self.sidecar is None or self.sidecar.child.running:
            return ""
        return "\nthe sidecar is no longer running"

    @property
    def sidecar_stderr(self) -> str:
        """The end of what the sidecar has written to stderr."""
        return "" if self.sidecar is None else self.sidecar.log

    def _format_prediction(self, flow: tuple[Family, Step]) -> list[str]:
        """Return lines that describe the path the simulator predicts for a flow."""
        lab_run = self._as_scenario_run(*flow)
        (scenario_step,) = lab_run.steps
        family = lab_run.family
        prediction = predict.simulate_step(lab_run, scenario_step)
        if prediction is not None:
            source_note = (
                ""
                if prediction.app_sees is None
                else f"; the application sees {format_address(family, prediction.app_sees)}"
            )
            lines = [f"  {prediction.summary}{source_note}"]
            for predicted_step in prediction.steps:
                lines += [f"  {predicted_step.title}", *_format_hops(predicted_step.trace)]
            return lines
        # The whole connection cannot be simulated, so show only its first packet.
        trace = predict.trace_first_packet(lab_run, scenario_step)
        if trace is None:
            return ["  the simulator cannot predict this connection"]
        return [*_format_hops(trace), f"  {trace.reason}"]

    def _as_scenario_run(self, family: Family, step: Step) -> Run:
        """Describe this pod and the connection in ``step`` as a one-step lab scenario, so that it can be simulated."""
        variant = Variant(
            spec=self.spec,
            sidecar=Sidecar("none" if self.sidecar is None else "envoy"),
            application=Application(ports=tuple(self._ports) or (80,)),
            steps=(replace(step, uid=self._fit_uid(step.uid)),),
        )
        scenario = Scenario("test", about="", symptom="", fix="", variants=(variant,))
        return Run(scenario, variant, family, self.backend)

    def _session(self) -> Session:
        return Session(self.namespace.fd_ref, self.backend)


def _has_listener(namespace: Namespace, port: int) -> bool:
    return any((listener.transport, listener.port) == ("tcp", port) for listener in read_listeners(namespace).values())


def _load_spec(spec: SpecInput) -> Spec:
    looks_like_yaml = isinstance(spec, str) and (":" in spec or "\n" in spec or spec.strip()[:1] in ("", "#"))
    if isinstance(spec, AnySpec):
        loaded = as_spec(spec)
    elif isinstance(spec, Mapping):
        loaded = as_spec({**HEADER, **spec})
    elif looks_like_yaml and not os.path.isfile(spec):  # noqa: PTH113 (Path.is_file raises on long text)
        loaded = _parse_spec(str(spec), "spec")
    else:
        loaded = _parse_spec(*read_text(spec, "spec"))
    if not isinstance(loaded, Spec):
        hint = "test a Host spec with meshnet.apply and meshnet.verify, or with `meshnet lab up`"
        raise UsageError("the pod fixture has a sidecar, so it takes only kind: Interception", hint=hint)
    return loaded


def _parse_spec(text: str, name: str) -> AnySpec:
    """Parse a YAML spec that may omit ``apiVersion`` and ``kind``, or be empty."""
    is_empty = all(line.lstrip()[:1] in ("", "#") or line.strip() == "---" for line in text.splitlines())
    return decode_spec_fields(parse_tree("{}" if is_empty else text, name), name)


def _classify(response: str, counts: Counts) -> Responder:
    """Work out how a request was handled from its response and the sidecar's counters."""
    if counts.loops:
        return "loop"
    if counts.outbound:
        return "outbound-proxy"
    if counts.inbound:
        return "inbound-proxy"
    return "failed" if response in CONNECTION_FAILURES else "direct"


def _format_hops(trace: Trace) -> list[str]:
    """Format each hop of a simulated trace as a line."""
    lines = []
    for hop in trace.hops:
        location = f"{hop.table} {hop.chain}:{hop.number}" if hop.number else hop.chain
        comment = f" ({hop.rule.comment})" if hop.rule is not None and hop.rule.comment else ""
        lines.append(f"    {hop.hook:<12} {location:<32} {hop.verdict}{comment}")
    return lines


def _format_packets_and_counters(result: CallResult) -> Sequence[str]:
    """Format the captured packets and the sidecar's counters as lines."""
    counts = result.counts
    lines = []
    names = {CLIENT: client_lane_name((packet.kind, packet.target) for packet in result.packets)}
    for packet in result.packets:
        note = f"   <-- {packet.problem}" if packet.problem else ""
        direction = " > ".join(names.get(lane, lane) for lane in (packet.source, packet.target))
        lines.append(f"  {packet.time_ms:9.3f} ms  {packet.interface:<5} {direction}  {packet.text}{note}")
    return [*lines, f"  the sidecar counted {counts.inbound} inbound and {counts.outbound} outbound connections"]
