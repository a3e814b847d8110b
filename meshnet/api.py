"""The public functions of ``import meshnet``. The CLI commands call the same functions.

A spec describes which traffic to intercept. Pass a Spec or the path of a spec file. Select a network namespace with
``netns`` (a name or path) or ``pid`` (a process in it). The default is the current namespace. An invalid argument
raises UsageError before anything changes.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, TypeAlias

from meshnet.kernel.netlink.client import ROUTE, Netlink
from meshnet.kernel.netns import Namespace, NamespaceRef, namespace_ref, open_namespace, require_capabilities
from meshnet.model import arguments
from meshnet.model.cidr import Family, parse_address
from meshnet.model.errors import BusyError, ToolError, UnsupportedError, UsageError
from meshnet.model.spec import Spec
from meshnet.model.value import replace
from meshnet.reconciler.unreadable import UnknownStateError

if TYPE_CHECKING:
    from meshnet.diagnosis.comparison import Comparison
    from meshnet.diagnosis.explanation import Explanation
    from meshnet.diagnosis.finding import Diagnosis
    from meshnet.diagnosis.observed import ObservedPod
    from meshnet.diagnosis.packet import Packet
    from meshnet.diagnosis.pod import PodSettings
    from meshnet.diagnosis.subject import LoadedRules
    from meshnet.model.facts import Facts
    from meshnet.model.flow import Flow
    from meshnet.model.sockets import ListeningSocket
    from meshnet.probe.trace import LivePacket, TraceResult
    from meshnet.probe.verify import Verification
    from meshnet.reconciler.active_rules import ActiveRules
    from meshnet.reconciler.changes import Changes
    from meshnet.reconciler.compiled import CompileResult
    from meshnet.reconciler.session import BackendOption as Backend

File = str | PathLike[str]
Rules: TypeAlias = "Spec | LoadedRules | File"

BACKENDS = ("auto", "iptables-nft", "iptables-legacy", "libiptc", "nftables")
MAX_FILE_BYTES = 64 * 1024 * 1024
SMALLER_LIMITS = {"scenario": 4 << 20, "entry": 4 << 20}  # by file type; the YAML readers have their own limit
EPHEMERAL_PORTS = range(32768, 61000)  # the default ip_local_port_range
_FILTER_HINT = "--filter takes a plain nft match such as 'tcp dport 80' (see PAYLOAD EXPRESSIONS in nft(8))"


def load(file: File) -> Spec:
    """Load a spec from a YAML or JSON file, or from standard input if ``file`` is ``-``.

    Raises SpecError if the spec is invalid. The error lists every problem with its line number.

        spec = meshnet.load("pod.yaml")
        print(spec.inbound.port)
    """
    from meshnet.spec.load import load_text

    return load_text(*read_text(file, "spec"))


def compile(  # noqa: A001 (meshnet.compile)
    spec: Spec | File,
    *,
    netns: File | None = None,
    pid: int | None = None,
    backend: Backend = "auto",
    families: tuple[Family, ...] = (4, 6),
) -> CompileResult:
    """Return the rules and routes that a spec would add to an empty namespace.

    Without ``netns`` or ``pid``, no namespace is inspected, and the pod is assumed to have both IPv4 and IPv6.

        plan = meshnet.compile(spec)
        print(plan)
        for rule in plan.rules:
            print(rule.chain, rule.rule, rule.origin)
    """
    from meshnet.reconciler.compiled import compile_for_backend

    arguments.check_choice("backend", backend, BACKENDS)
    families = arguments.as_tuple("families", families)
    if not families or any(family not in (4, 6) for family in families):
        raise arguments.invalid("families", families, "use (4,), (6,) or (4, 6)")
    spec = _as_spec(spec)
    return compile_for_backend(spec, _gather_facts(spec, netns, pid), backend, families)


def apply(
    spec: Spec | File, *, netns: File | None = None, pid: int | None = None, backend: Backend = "auto"
) -> Changes:
    """Apply a spec to a namespace and return the changes made.

    If a step fails, all changes are rolled back and a MeshnetError is raised.

        changes = meshnet.apply(spec, netns="pod")
        print(len(changes), "changes on", changes.backend)
    """
    from meshnet.reconciler.changes import describe_changes
    from meshnet.reconciler.session import Session

    arguments.check_choice("backend", backend, BACKENDS)
    spec = _as_spec(spec)
    with Session(_namespace_ref(netns, pid), backend) as session:
        return describe_changes(session, session.apply(spec).changes)


def diff(spec: Spec | File, *, netns: File | None = None, pid: int | None = None, backend: Backend = "auto") -> Changes:
    """Return the changes that ``apply`` would make, without making them.

    The result is falsy if the namespace already matches the spec.

        for difference in meshnet.diff(spec, netns="pod"):
            print("missing" if difference.missing else "unexpected", difference.entry)
    """
    from meshnet.reconciler.changes import describe_changes
    from meshnet.reconciler.session import Session

    arguments.check_choice("backend", backend, BACKENDS)
    spec = _as_spec(spec)
    with Session(_namespace_ref(netns, pid), backend) as session:
        return describe_changes(session, session.changes(spec))


def remove(
    *,
    netns: File | None = None,
    pid: int | None = None,
    backend: Backend = "auto",
    dry_run: bool = False,
    drain: float | None = None,
    progress: Callable[[int], None] = lambda _: None,
) -> Changes:
    """Remove everything meshnet added to a namespace, whichever spec it came from.

    If ``drain`` is set, first stop intercepting new connections and wait up to that many seconds for the open ones to
    close. ``progress`` is called whenever the number of open connections changes.

        meshnet.remove(netns="pod")
    """
    from meshnet.reconciler.changes import describe_changes
    from meshnet.reconciler.session import Session

    arguments.check_choice("backend", backend, BACKENDS)
    arguments.check_flags(dry_run=dry_run)
    arguments.check_optional_seconds("drain", drain)
    progress = _as_callback("progress", progress)
    ref = _namespace_ref(netns, pid)
    if drain is not None and not dry_run:
        from meshnet.reconciler.drain import drain as drain_namespace

        return drain_namespace(ref, backend, drain, progress)
    with Session(ref, backend) as session:
        change_set = session.removal_changes() if dry_run else session.remove().changes
        return describe_changes(session, change_set)


def verify(
    spec: Spec | File,
    *,
    netns: File | None = None,
    pid: int | None = None,
    peer: File | None = None,
    backend: Backend = "auto",
    progress: Callable[[int, int], None] = lambda *_: None,
) -> Verification:
    """Send test packets through a namespace, and return whether each one went where the spec predicts.

    This works whether or not the application and the proxy are running. ``peer`` is the namespace to send inbound
    packets from, by default a temporary one. ``progress`` is called with (packets done, total).

        result = meshnet.verify(spec, netns="pod")
        assert result.ok, result
    """
    from meshnet.kernel.netlink.sockets import listening_sockets
    from meshnet.probe.verify import UntouchedRule
    from meshnet.probe.verify import verify as send_probes
    from meshnet.probe.verify_traced import verify_by_tracing
    from meshnet.reconciler.session import Session

    arguments.check_choice("backend", backend, BACKENDS)
    spec = _as_spec(spec)
    progress = _as_callback("progress", progress)
    peer = None if peer is None else arguments.as_path("peer", peer)
    with Session(_namespace_ref(netns, pid), backend) as session:
        resolved_spec, families = session.resolve(spec)
        try:
            drift = session.changes(spec).differences
            notices = ["the namespace does not match the spec; run `meshnet diff` for details"] if drift else []
        except UnknownStateError as error:  # packets can still be sent
            notices = [error.message]
        counters_before = session.counters()
        with _open_peer(peer) as peer_namespace:
            try:
                result = send_probes(session.namespace, resolved_spec, families, peer=peer_namespace, progress=progress)
            except BusyError:  # the running proxy occupies the ports that the test needs, so use tracing instead
                loaded_rules, active_rules = _read_namespace(session.namespace, for_tracing=True)
                rules = [rule_set for rule_set in loaded_rules.rules if rule_set.family in families]
                sockets = listening_sockets(session.namespace)
                result = verify_by_tracing(
                    session.namespace,
                    resolved_spec,
                    rules,
                    active_rules.rule_numbers,
                    sockets,
                    peer=peer_namespace,
                    progress=progress,
                )
                notices.append("the proxy is running, so results come from tracing each packet through the rules")
        unmatched_rules = tuple(UntouchedRule(**rule) for rule in session.untouched_rules(counters_before))
        return replace(result, backend=session.backend, rules_untouched=unmatched_rules, notices=tuple(notices))


def explain(
    rules: Rules | None = None,
    packet: Packet | None = None,
    *,
    conversation: bool = False,
    netns: File | None = None,
    pid: int | None = None,
    backend: Backend = "auto",
    pod: PodSettings | None = None,
) -> Explanation:
    """Simulate a packet, and return the rules it matches and its outcome.

    ``rules`` is a spec, or a file of iptables-save or ``nft list`` output. By default, the namespace's active rules are
    used. With ``conversation``, simulate the whole connection, including the sidecar and the replies.

        explanation = meshnet.explain(spec, meshnet.Packet(dst="10.0.0.9", dport=80))
        print(explanation.result, [hop.rule for hop in explanation.hops])
    """
    from meshnet.diagnosis import explanation
    from meshnet.diagnosis.packet import Packet
    from meshnet.diagnosis.pod import PodSettings
    from meshnet.kernel.netlink.sockets import listening_sockets

    packet = arguments.as_instance("packet", packet, Packet)
    arguments.check_flags(conversation=conversation)
    pod = arguments.as_instance("pod", pod, PodSettings)
    arguments.check_choice("backend", backend, BACKENDS)
    simulate = explanation.explain_connection if conversation else explanation.explain
    if rules is not None:
        _require_no_namespace(netns, pid)
        return simulate(load_rules(rules, (packet.family,), backend), packet, pod)
    with _open_for_inspection("explain", netns, pid, pod) as namespace:
        loaded_rules, _ = _read_namespace(namespace)
        sockets = listening_sockets(namespace)
    result = simulate(loaded_rules, packet, pod)
    # The simulator assumes that every port has a listener. Add a note if the real namespace has none.
    first_step = result.steps[0]
    if first_step.end != "delivered":
        return result
    _, address = parse_address(first_step.destination)
    if _find_listeners(sockets, result.flow, first_step.port, address):
        return result
    note = f"nothing listens on port {first_step.port} in this namespace, so the connection fails (see meshnet doctor)"
    return replace(result, notes=(*result.notes, note))


def doctor(
    rules: Rules | None = None,
    *,
    netns: File | None = None,
    pid: int | None = None,
    backend: Backend = "auto",
    pod: PodSettings | None = None,
    envoy_config: File | None = None,
    thorough: bool = False,
) -> Diagnosis:
    """Check a pod or a set of rules for problems, and return the findings.

    Without ``rules``, inspect the namespace's rules, routes, listening sockets and proxy. Nothing is changed.
    ``envoy_config`` is a file with Envoy's ``/config_dump``, which is otherwise fetched from Envoy's admin port.
    ``pod`` overrides assumptions about the pod, such as the sidecar's uid. With ``thorough``, also search for
    unreachable rules.

        for finding in meshnet.doctor(netns="pod"):
            print(finding.summary, finding.fix)
    """
    from meshnet.diagnosis.examine import diagnose, diagnose_pod
    from meshnet.diagnosis.pod import PodSettings

    pod = arguments.as_instance("pod", pod, PodSettings)
    arguments.check_choice("backend", backend, BACKENDS)
    arguments.check_flags(thorough=thorough)
    if envoy_config is not None:
        arguments.as_path("envoy_config", envoy_config)
    if rules is not None:
        _require_no_namespace(netns, pid)
        return diagnose(load_rules(rules, backend=backend), pod, thorough=thorough)
    with _open_for_inspection("doctor", netns, pid, pod) as namespace:
        loaded_rules, active_rules = _read_namespace(namespace)
        observed = _observe_pod(namespace, loaded_rules, active_rules, envoy_config)
    return diagnose_pod(
        observed,
        pod,
        active_rules.interception_counts,
        thorough=thorough,
        prefix=_namespace_ref(netns, pid).command_prefix,
    )


def _observe_pod(
    namespace: Namespace, loaded_rules: LoadedRules, active_rules: ActiveRules, envoy_config: File | None
) -> ObservedPod:
    """Collect the pod state that ``doctor`` checks: rules, listening sockets, Envoy's config and conntrack usage."""
    from meshnet.diagnosis.envoy import parse_envoy_listeners
    from meshnet.diagnosis.observed import ObservedPod
    from meshnet.kernel.netlink.sockets import listening_sockets
    from meshnet.probe.envoy_admin import ADMIN_PORTS, fetch_config_dump
    from meshnet.probe.host import conntrack_usage

    sockets = listening_sockets(namespace)
    if envoy_config is not None:
        envoy_listeners = parse_envoy_listeners(*read_text(envoy_config, "config dump"))
    else:
        ports = {listener.port for listener in sockets if listener.transport == "tcp"}
        text = fetch_config_dump(namespace, [port for port in ADMIN_PORTS if port in ports])
        try:
            envoy_listeners = parse_envoy_listeners(text, "Envoy's admin port") if text else ()
        except UsageError:
            envoy_listeners = ()  # the program on this port is not Envoy
    return ObservedPod(loaded_rules, sockets, envoy_listeners, conntrack_usage(namespace), active_rules.foreign_tables)


def compare(
    first: Rules,
    second: Rules,
    *,
    family: Family | None = None,
    backend: Backend = "auto",
    pod: PodSettings | None = None,
) -> Comparison:
    """Check whether two specs or rule files treat every packet alike. If not, the result has a counterexample.

    ``family`` is the IP family to assume for saved rules if it can't be detected from the file.

        comparison = meshnet.compare("before.txt", "after.txt")
        if not comparison.equal:
            print(comparison)
    """
    from meshnet.diagnosis import comparison
    from meshnet.diagnosis.pod import PodSettings

    pod = arguments.as_instance("pod", pod, PodSettings)
    arguments.check_choice("family", family, (4, 6, None))
    arguments.check_choice("backend", backend, BACKENDS)
    _reject_double_stdin(first, second)
    first_rules = load_rules(first, backend=backend, file_family=family)
    second_rules = load_rules(second, backend=backend, file_family=family)
    return comparison.compare(first_rules, second_rules, pod)


def trace(
    packet: Packet, *, netns: File | None = None, pid: int | None = None, peer: File | None = None
) -> TraceResult:
    """Send a packet, and return the rules it matched in the kernel alongside those that the simulator predicted.

    An inbound packet is sent from the ``peer`` namespace.

        traced = meshnet.trace(meshnet.Packet(direction="out", uid=1000, dst="203.0.113.9", dport=443), netns="pod")
        assert traced.agree, traced
    """
    from meshnet.diagnosis.explanation import describe_trace
    from meshnet.diagnosis.packet import Packet
    from meshnet.kernel.netlink.sockets import listening_sockets
    from meshnet.probe import trace as tracing
    from meshnet.simulate.walk import Pod

    if not isinstance(packet, Packet):
        raise arguments.invalid("packet", packet, "use a meshnet.Packet")
    peer = None if peer is None else arguments.as_path("peer", peer)
    if packet.proto == "icmp" or packet.state != "NEW":
        raise UsageError(
            "`meshnet trace` can only send the first packet of a TCP or UDP connection",
            hint="for ICMP, or for later packets of a connection, use `meshnet explain`",
        )
    # Default to a random source port. With a fixed port, a second trace would reuse the first one's conntrack entry
    # and skip the nat table.
    random_port = EPHEMERAL_PORTS[int.from_bytes(os.urandom(4), "big") % len(EPHEMERAL_PORTS)]
    packet = replace(packet, sport=packet.sport or random_port)
    with _open_for_tracing(netns, pid) as namespace, _open_peer(peer) as peer_namespace:
        loaded_rules, active_rules = _read_namespace(namespace, for_tracing=True)
        assert loaded_rules.network is not None
        flow = packet.flow(loaded_rules.network)
        predicted = Pod(loaded_rules.rules, loaded_rules.network).walk(flow)
        events = tracing.send_and_trace(namespace, flow, peer_namespace, active_rules.rule_numbers(flow.family))
        kernel_matches = tracing.matched_rules(events, loaded_rules.ruleset(flow.family))
        sockets = listening_sockets(namespace) if predicted.end == "delivered" else ()
    predicted_path = describe_trace(predicted, loaded_rules)
    result = tracing.TraceResult(
        flow,
        predicted_path.result,
        predicted_path.summary,
        tracing.predicted_rules(predicted),
        kernel_matches,
        loaded_rules.notes,
    )
    if predicted.end != "delivered":
        return result
    # The packet stays in the pod, so report which process, if any, listens at its final destination.
    listeners = _find_listeners(sockets, flow, predicted.port, predicted.destination)
    if not listeners:
        return replace(result, refused_port=predicted.port)
    return replace(result, listener=f"{listeners[0].process or 'an unknown process'} on {listeners[0]}")


def watch(
    nft_filter: str = "",
    *,
    family: Family = 4,
    netns: File | None = None,
    pid: int | None = None,
    on_lost: Callable[[int], None] | None = None,
) -> Iterator[LivePacket]:
    """Return an iterator over live packets, each with its endpoints, the rules it matched and its outcome.

    ``nft_filter`` is an nft match expression that selects the packets. By default, all packets are reported.
    If packets arrive faster than they are read, ``on_lost`` is called with the number of trace events lost so far.

        for packet in meshnet.watch("tcp dport 80", netns="pod"):
            print(packet.source, packet.result)
    """
    arguments.check_text("nft_filter", nft_filter)
    arguments.check_choice("family", family, (4, 6))
    _namespace_ref(netns, pid)
    if set("{};\n\"'\\#") & set(nft_filter):
        raise UsageError(
            f"invalid filter {nft_filter!r}: braces, quotes, semicolons, backslashes, # and newlines are not allowed",
            hint=_FILTER_HINT,
        )
    return _watch_packets(nft_filter, family, netns, pid, _as_callback("on_lost", on_lost))


def _watch_packets(
    nft_filter: str, family: Family, netns: File | None, pid: int | None, on_lost: Callable[[int], None]
) -> Iterator[LivePacket]:
    """Yield live packets. This is separate from ``watch`` so that an invalid filter fails before iteration starts."""
    from meshnet.probe.trace import watch_packets

    with _open_for_tracing(netns, pid) as namespace:
        loaded_rules, active_rules = _read_namespace(namespace, for_tracing=True)
        try:
            yield from watch_packets(
                namespace, family, nft_filter, loaded_rules.ruleset(family), active_rules.rule_numbers(family), on_lost
            )
        except ToolError as error:
            # nft quotes the line that failed. "Could not process rule" means that it parsed, but the kernel refused it.
            if nft_filter and nft_filter in error.detail and "Could not process rule" not in error.detail:
                raise UsageError(
                    f"invalid filter {nft_filter!r}: nft rejected it", hint=_FILTER_HINT, detail=error.detail
                ) from error
            raise


def read_text(file: File, file_type: str, *, errors: str = "strict") -> tuple[str, str]:
    """Read a UTF-8 file, or standard input for ``-``, and return (text, display name).

    ``file_type``, such as "spec", appears in error messages. ``errors`` is passed to ``bytes.decode``.
    Raises UsageError if the file is unreadable, too large or not text.
    """
    name = "<stdin>" if file == "-" else arguments.as_path(f"the {file_type} file", file)
    limit = SMALLER_LIMITS.get(file_type, MAX_FILE_BYTES)
    try:
        if file == "-":
            data = sys.stdin.buffer.read(limit + 1)
        else:
            with open(file, "rb") as stream:
                data = stream.read(limit + 1)
        if len(data) > limit:
            raise UsageError(
                f"{name} is larger than {limit >> 20} MiB", hint=f"check that it is the right {file_type} file"
            )
        if b"\0" in data:
            raise UsageError(
                f"{name} is not text: NUL byte at offset {data.index(0)}",
                hint=f"check that it is the right {file_type} file",
            )
        if b"\n" not in data.rstrip():  # otherwise a carriage return may be part of a rule's comment
            data = data.replace(b"\r\n", b"\n").replace(b"\r", b"\n")
        return data.decode("utf-8", errors), name
    except OSError as error:
        is_namespace = "/" not in name and Path("/run/netns", name).exists()
        hint = (
            f"if you meant the network namespace, use --netns {name}"
            if is_namespace
            else f"pass the path of the {file_type} file, or - for stdin"
        )
        raise UsageError(f"cannot read {name}: {error.strerror}", hint) from error
    except UnicodeDecodeError as error:
        raise UsageError(
            f"{name} is not UTF-8: invalid byte at offset {error.start}", f"save the {file_type} as UTF-8"
        ) from error


def load_rules(
    rules: Rules, families: tuple[Family, ...] = (4, 6), backend: Backend = "auto", file_family: Family | None = None
) -> LoadedRules:
    """Return the rules to analyse, given a spec, a spec file, or a file of iptables-save or ``nft list`` output.

    ``families`` and ``backend`` are used to compile a spec. ``file_family`` tells whether saved rules are IPv4 or IPv6.
    """
    from meshnet.diagnosis.subject import LoadedRules, check_size, is_saved_rules, rules_from_spec, rules_from_text
    from meshnet.spec.load import load_text
    from meshnet.spec.tree import MAX_SIZE_MIB

    if isinstance(rules, LoadedRules):
        return rules
    if not isinstance(rules, Spec):
        # Rule comments can contain invalid UTF-8, which iptables-save prints unchanged.
        text, name = read_text(rules, "spec or rule set", errors="replace")
        if len(text) > MAX_SIZE_MIB << 20:  # too large for a spec, and even detecting the format would be slow
            check_size(text, name)
        if is_saved_rules(text):
            return rules_from_text(text, name, file_family)
        rules = load_text(text, name)
    rules = _as_spec(rules)
    return rules_from_spec(rules, families, backend, _local_facts(rules))


def load_saved_rules(ipv4_file: File | None, ipv6_file: File | None) -> LoadedRules:
    """Load and merge an iptables-save file and an ip6tables-save file. Either may be None."""
    from meshnet.diagnosis.subject import merge_loaded_rules, rules_from_text

    _reject_double_stdin(ipv4_file, ipv6_file)
    files: tuple[tuple[Family, File | None], ...] = ((4, ipv4_file), (6, ipv6_file))
    rule_sources = []
    for family, file in files:
        if file is not None:
            text, name = read_text(file, "rule set", errors="replace")
            rule_sources.append(rules_from_text(text, name, family))
    return merge_loaded_rules(rule_sources)


def _as_spec(spec: Spec | File) -> Spec:
    from meshnet.spec.load import validate

    if not isinstance(spec, Spec):
        return load(spec)
    return spec if spec.source.file else validate(spec)


def _as_callback(name: str, callback: Callable[..., None] | None) -> Callable[..., None]:
    if callback is not None and not callable(callback):
        raise arguments.invalid(name, callback, "use a function")
    return (lambda *_: None) if callback is None else callback


def _namespace_ref(netns: File | None, pid: int | str | None) -> NamespaceRef:
    if isinstance(pid, str) and pid.isdecimal():
        pid = int(pid)
    arguments.check_optional_numbers(arguments.PIDS, pid=pid)
    return namespace_ref(None if netns is None else arguments.as_path("netns", netns), pid)


def _reject_double_stdin(first: object, second: object) -> None:
    if first == second == "-":
        raise UsageError("only one of the two files can be standard input (-)", hint="pass a path for the other file")


def _gather_facts(spec: Spec, netns: File | None, pid: int | None) -> Facts:
    """Return the namespace properties that affect the rules, such as IP families and DNS resolvers.

    Without ``netns`` or ``pid``, use this machine's resolvers and addresses.
    """
    if netns is None and pid is None:
        return _local_facts(spec)
    from meshnet.kernel.facts import gather_facts

    ref = _namespace_ref(netns, pid)
    with (
        Netlink(ROUTE, "the node's routes") as node_netlink,
        open_namespace(ref) as namespace,
        namespace.entered(),
    ):
        facts = gather_facts(ref)
        if spec.inbound.excludes_node:
            from meshnet.kernel.node import with_node_addresses

            facts = with_node_addresses(facts, node_netlink)
    return facts


def _local_facts(spec: Spec) -> Facts:
    """Return this machine's DNS resolvers and addresses, if the spec needs them, for compiling without a pod."""
    from meshnet.model.facts import Facts

    facts = Facts()
    if spec.dns.capture == "resolvers" and not spec.dns.resolvers:
        from meshnet.kernel.facts import gather_facts

        facts = Facts(resolvers=gather_facts(namespace_ref()).resolvers)
    if spec.inbound.excludes_node:
        from meshnet.kernel.node import with_this_machine_as_node

        facts = with_this_machine_as_node(facts)
    return facts


def _find_listeners(sockets: Iterable[ListeningSocket], flow: Flow, port: int, address: int) -> list[ListeningSocket]:
    """Return the listening sockets that would receive a flow delivered to ``address`` and ``port``."""
    on_port = [listener for listener in sockets if (listener.transport, listener.port) == (flow.transport, port)]
    return [
        listener for listener in on_port if flow.family in listener.families and listener.address in (None, address)
    ]


def _open_for_inspection(command: str, netns: File | None, pid: int | None, pod: PodSettings) -> Namespace:
    """Open a namespace for ``command`` to inspect, after checking for the required capabilities.

    Raises UsageError if ``pod`` sets addresses, sysctls or policy routing, since the namespace's real values are used.
    """
    overrides = {
        "addresses": pod.addresses,
        "route_localnet": pod.route_localnet is not None,
        "src_valid_mark": pod.src_valid_mark,
        "policy_route": not pod.policy_route,  # on by default, so turning it off is an override
    }
    conflicts = [name for name, is_set in overrides.items() if is_set]
    if conflicts:
        raise UsageError(
            f"cannot set {' and '.join(conflicts)} for a live namespace: meshnet reads the actual values from it",
            hint="omit these settings, or pass a spec or a rules file instead of a namespace",
        )
    ref = _namespace_ref(netns, pid)
    capabilities = ("CAP_NET_ADMIN",) if ref.kind == "current" else ("CAP_NET_ADMIN", "CAP_SYS_ADMIN")
    require_capabilities(capabilities, command)
    return open_namespace(ref)


def _read_namespace(namespace: Namespace, *, for_tracing: bool = False) -> tuple[LoadedRules, ActiveRules]:
    """Read a namespace, and return (model for the simulator, active rules).

    With ``for_tracing``, raises UnsupportedError if several backends have rules and their evaluation order is unknown.
    """
    from meshnet.diagnosis.subject import LoadedRules
    from meshnet.probe.host import read_network_config
    from meshnet.reconciler.active_rules import read_active_rules

    active_rules = read_active_rules(namespace)
    if for_tracing and active_rules.order_warnings:
        hint = "keep all rules in one backend; `meshnet doctor` shows which backends are in use"
        raise UnsupportedError([f"cannot trace: {warning}" for warning in active_rules.order_warnings], hint=hint)
    if for_tracing and active_rules.tables and active_rules.has_legacy_rules:
        raise UnsupportedError(
            "cannot trace a namespace that has rules in both iptables-legacy and nftables",
            hint="use `meshnet explain` to simulate the packet instead",
        )
    notes = (*active_rules.notes, *active_rules.order_warnings)
    network = read_network_config(namespace)
    loaded_rules = LoadedRules(str(namespace.ref), active_rules.rules, notes=notes, network=network)
    return loaded_rules, active_rules


def _open_for_tracing(netns: File | None, pid: int | None) -> Namespace:
    ref = _namespace_ref(netns, pid)
    require_capabilities(("CAP_NET_ADMIN", "CAP_SYS_ADMIN", "CAP_NET_RAW"), "trace")
    return open_namespace(ref)


def _open_peer(peer: str | None) -> AbstractContextManager[Namespace | None]:
    """Return a context manager for the peer namespace, which yields None if no peer is given."""
    return open_namespace(namespace_ref(peer)) if peer else nullcontext()


def _require_no_namespace(netns: File | None, pid: int | None) -> None:
    if netns is not None or pid is not None:
        raise UsageError(
            "cannot read rules from both a file and a namespace", hint="omit the file, or omit --netns and --pid"
        )
