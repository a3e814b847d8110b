"""The functions of ``import meshnet``. The commands call the same ones.

``netns`` is a network namespace by name or path, ``pid`` that of a process; without either it is the current one.
"""

from __future__ import annotations

import os
import sys
from contextlib import nullcontext
from pathlib import Path

from meshnet.kernel.netns import namespace_ref, open_namespace, require_capabilities
from meshnet.model.cidr import parse_address
from meshnet.model.errors import BusyError, UnsupportedError, UsageError
from meshnet.model.spec import Spec
from meshnet.model.value import replace

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from contextlib import AbstractContextManager
    from os import PathLike

    from meshnet.diagnosis.comparison import Comparison
    from meshnet.diagnosis.explanation import Explanation
    from meshnet.diagnosis.finding import Diagnosis
    from meshnet.diagnosis.observed import ObservedPod
    from meshnet.diagnosis.packet import Packet
    from meshnet.diagnosis.pod import PodSettings
    from meshnet.diagnosis.subject import Subject
    from meshnet.kernel.netns import Namespace
    from meshnet.model.cidr import Family
    from meshnet.model.facts import Facts
    from meshnet.model.flow import Flow
    from meshnet.model.sockets import ListeningSocket
    from meshnet.probe.trace import LivePacket, Traced
    from meshnet.probe.verify import Verification
    from meshnet.reconciler.changes import Changes
    from meshnet.reconciler.compiled import Compiled
    from meshnet.reconciler.in_force import InForce
    from meshnet.reconciler.session import BackendOption as Backend

    File = str | PathLike[str]
    Rules = Spec | Subject | File

LARGEST_FILE = 64 * 1024 * 1024


def load(file: File) -> Spec:
    """Return the spec in a YAML or JSON file; ``-`` is standard input.

    SpecError has all problems at once, each with its line.

        spec = meshnet.load("pod.yaml")
        print(spec.inbound.port)
    """
    from meshnet.spec.load import load_text

    return load_text(*read_text(file, "spec"))


def compile(  # noqa: A001 (meshnet.compile)
    spec: Spec,
    *,
    netns: str | None = None,
    pid: int | None = None,
    backend: Backend = "auto",
    families: tuple[Family, ...] = (4, 6),
) -> Compiled:
    """Return exactly what would be applied to a namespace that has no rules of meshnet's yet.

    Without ``netns`` and ``pid`` no namespace is looked at, and ``families: auto`` in the spec means both.

        plan = meshnet.compile(spec)
        print(plan)
        for rule in plan.rules:
            print(rule.chain, rule.rule, rule.origin)
    """
    from meshnet.reconciler.compiled import compiled

    return compiled(spec, _facts(spec, netns, pid), backend, families)


def apply(spec: Spec, *, netns: str | None = None, pid: int | None = None, backend: Backend = "auto") -> Changes:
    """Make a namespace do what a spec says, all or nothing, and return what was changed.

    If it fails, the namespace is as it was, and the error says so.

        changes = meshnet.apply(spec, netns="pod")
        print(len(changes), "changes on", changes.backend)
    """
    from meshnet.reconciler.changes import changes_of
    from meshnet.reconciler.session import Session

    with Session(namespace_ref(netns, pid), backend) as session:
        return changes_of(session, session.apply(spec).changes)


def diff(spec: Spec, *, netns: str | None = None, pid: int | None = None, backend: Backend = "auto") -> Changes:
    """Return what ``apply`` would change, and change nothing.

    for difference in meshnet.diff(spec, netns="pod"):
        print("missing" if difference.missing else "unexpected", difference.entry)
    """
    from meshnet.reconciler.changes import changes_of
    from meshnet.reconciler.session import Session

    with Session(namespace_ref(netns, pid), backend) as session:
        return changes_of(session, session.changes(spec))


def remove(
    *,
    netns: str | None = None,
    pid: int | None = None,
    backend: Backend = "auto",
    dry_run: bool = False,
    drain: float | None = None,
    progress: Callable[[int], None] = lambda _: None,
) -> Changes:
    """Remove everything meshnet added to a namespace, whichever spec it came from.

    ``drain`` intercepts nothing new and waits at most so many seconds until the intercepted connections have ended;
    ``progress`` is called with the number of open ones whenever it changes.

        meshnet.remove(netns="pod")
    """
    from meshnet.reconciler.changes import changes_of
    from meshnet.reconciler.session import Session

    place = namespace_ref(netns, pid)
    if drain is not None and not dry_run:
        from meshnet.reconciler.drain import drain as drain_namespace

        return drain_namespace(place, backend, drain, progress)
    with Session(place, backend) as session:
        return changes_of(session, session.removal_changes() if dry_run else session.remove().changes)


def verify(
    spec: Spec,
    *,
    netns: str | None = None,
    pid: int | None = None,
    peer: str | None = None,
    backend: Backend = "auto",
    progress: Callable[[int, int], None] = lambda *_: None,
) -> Verification:
    """Send real packets for every flow that matters to a spec, and return where each lands.

    The namespace needs neither the application nor the proxy, and both may be running. ``peer`` is the namespace to
    send from; by default one is created and removed. ``progress`` is called with how many of how many packets have
    landed.

        result = meshnet.verify(spec, netns="pod")
        assert result.ok, result
    """
    from meshnet.kernel.sockets import listening_sockets
    from meshnet.probe.beside import verify_beside
    from meshnet.probe.verify import UntouchedRule
    from meshnet.probe.verify import verify as send_probes
    from meshnet.reconciler.session import Session

    with Session(namespace_ref(netns, pid), backend) as session:
        settled, families = session.resolve(spec)
        drift = len(session.changes(spec).differences)
        notices = [f"the namespace differs from the spec in {drift} places (meshnet diff)"] if drift else []
        before = session.counters()
        with _opened(peer) as far:
            try:
                found = send_probes(session.namespace, settled, families, peer=far, progress=progress)
            except BusyError:  # the proxy is running
                subject, known = _subject_of(session.namespace, traceable=True)
                rules = [rules for rules in subject.rules if rules.family in families]
                sockets = listening_sockets(session.namespace)
                found = verify_beside(
                    session.namespace, settled, rules, known.numbers, sockets, peer=far, progress=progress
                )
                notices.append("the proxy is running: the rules that each packet met tell where it went")
        untouched = tuple(UntouchedRule(**rule) for rule in session.untouched_rules(before))
        return replace(found, backend=session.backend, rules_untouched=untouched, notices=tuple(notices))


def explain(
    rules: Rules | None = None,
    packet: Packet | None = None,
    *,
    conversation: bool = False,
    netns: str | None = None,
    pid: int | None = None,
    backend: Backend = "auto",
    pod: PodSettings | None = None,
) -> Explanation:
    """Return what happens to a packet, and why: every rule that matches, and how it ends.

    ``rules`` is a spec, or a file of rules as iptables-save or nft list prints them; without it they are the ones in
    force in a namespace. ``conversation`` follows the whole connection, with the sidecar and all answers.

        explanation = meshnet.explain(spec, meshnet.Packet(dst="10.0.0.9", dport=80))
        print(explanation.result, [hop.rule for hop in explanation.hops])
    """
    from meshnet.diagnosis import explanation
    from meshnet.diagnosis.packet import Packet
    from meshnet.diagnosis.pod import PodSettings
    from meshnet.kernel.sockets import listening_sockets

    packet, pod = packet or Packet(), pod or PodSettings()
    explained = explanation.explain_connection if conversation else explanation.explain
    if rules is not None:
        _require_no_namespace(netns, pid)
        return explained(subject_of(rules, (packet.family,), backend), packet, pod)
    with _readable_namespace("explain", netns, pid, pod) as namespace:
        subject, _ = _subject_of(namespace)
        sockets = listening_sockets(namespace)
    found = explained(subject, packet, pod)
    first = found.steps[0]
    if first.end != "delivered" or _taking(sockets, found.flow, first.port, parse_address(first.destination)[1]):
        return found
    note = f"nothing listens on port {first.port} in this namespace, so the connection fails (see meshnet doctor)"
    return replace(found, notes=(*found.notes, note))


def doctor(
    rules: Rules | None = None,
    *,
    netns: str | None = None,
    pid: int | None = None,
    backend: Backend = "auto",
    pod: PodSettings | None = None,
    envoy_config: File | None = None,
    thorough: bool = False,
) -> Diagnosis:
    """Return what is wrong with a pod, or with rules.

    Without ``rules`` the namespace of a pod is examined: its rules, routes, listening sockets and proxy. Nothing is
    changed. ``envoy_config`` is the output of Envoy's ``/config_dump``; by default Envoy's admin port is asked.
    ``thorough`` searches for rules that no packet reaches.

        for finding in meshnet.doctor(netns="pod"):
            print(finding.summary, finding.fix)
    """
    from meshnet.diagnosis.examine import diagnose, diagnose_pod
    from meshnet.diagnosis.pod import PodSettings

    pod = pod or PodSettings()
    if rules is not None:
        _require_no_namespace(netns, pid)
        return diagnose(subject_of(rules, (4, 6), backend), pod, thorough=thorough)
    with _readable_namespace("doctor", netns, pid, pod) as namespace:
        subject, found = _subject_of(namespace)
        observed = _observed_pod(namespace, subject, found, envoy_config)
    return diagnose_pod(
        observed, pod, found.intercepting, thorough=thorough, prefix=namespace_ref(netns, pid).command_prefix
    )


def _observed_pod(namespace: Namespace, subject: Subject, found: InForce, envoy_config: File | None) -> ObservedPod:
    from meshnet.diagnosis.envoy import read_config
    from meshnet.diagnosis.observed import ObservedPod
    from meshnet.kernel.sockets import listening_sockets
    from meshnet.probe.envoy_admin import PORTS, config_dump
    from meshnet.probe.host import tracked_connections

    sockets = listening_sockets(namespace)
    if envoy_config is not None:
        envoy = read_config(*read_text(envoy_config, "configuration of Envoy"))
    else:
        ports = {item.port for item in sockets if item.transport == "tcp"}
        text = config_dump(namespace, [port for port in PORTS if port in ports])
        try:
            envoy = read_config(text, "Envoy's admin port") if text else ()
        except UsageError:
            envoy = ()  # another program has this port
    return ObservedPod(subject, sockets, envoy, tracked_connections(namespace), found.unread)


def compare(
    one: Rules,
    other: Rules,
    *,
    family: Family | None = None,
    backend: Backend = "auto",
    pod: PodSettings | None = None,
) -> Comparison:
    """Return whether two specs or files of saved rules treat every packet alike, and if not, a packet that shows it.

    ``family`` is that of saved rules whose text doesn't say it.

        comparison = meshnet.compare("before.txt", "after.txt")
        if not comparison.equal:
            print(comparison)
    """
    from meshnet.diagnosis import comparison
    from meshnet.diagnosis.pod import PodSettings

    _require_one_stdin(one, other)
    subjects = [subject_of(rules, (4, 6), backend, family) for rules in (one, other)]
    return comparison.compare(subjects[0], subjects[1], pod or PodSettings())


def trace(packet: Packet, *, netns: str | None = None, pid: int | None = None, peer: str | None = None) -> Traced:
    """Send a packet and return the rules that it met, by the kernel's own account, beside the predicted ones.

    A packet that enters the pod is sent from the namespace ``peer``.

        traced = meshnet.trace(meshnet.Packet(direction="out", uid=1000, dst="203.0.113.9", dport=443), netns="pod")
        assert traced.agree, traced
    """
    from meshnet.diagnosis.explanation import describe_trace
    from meshnet.kernel.sockets import listening_sockets
    from meshnet.probe import trace as tracing
    from meshnet.simulate.walk import Pod

    if packet.proto == "icmp" or packet.state != "NEW":
        raise UsageError("trace sends the first packet of a connection", hint="meshnet explain answers for others")
    # An unanswered packet stays in conntrack for two minutes. A second one from the same port would belong to it, and
    # nat's rules would not be asked again. The range is that of ip_local_port_range.
    packet = replace(packet, sport=packet.sport or 32768 + int.from_bytes(os.urandom(4), "big") % 28232)
    with _traced_namespace(netns, pid) as namespace, _opened(peer) as far:
        subject, found = _subject_of(namespace, traceable=True)
        assert subject.host is not None
        flow = packet.flow(subject.host)
        predicted = Pod(subject.rules, subject.host).walk(flow)
        events = tracing.follow(namespace, flow, far, found.numbers(flow.family))
        real = tracing.seen(events, subject.ruleset(flow.family))
        sockets = listening_sockets(namespace) if predicted.end == "delivered" else ()
    path = describe_trace(predicted, subject)
    traced = tracing.Traced(flow, path.result, path.sentence, tracing.predicted(predicted), real, subject.notes)
    if predicted.end != "delivered":
        return traced
    taking = _taking(sockets, flow, predicted.port, predicted.to)
    if not taking:
        return replace(traced, refused=predicted.port)
    return replace(traced, listener=f"{taking[0].process or 'a process of another pod'} on {taking[0]}")


def watch(
    matches: str = "", *, family: Family = 4, netns: str | None = None, pid: int | None = None
) -> Iterator[LivePacket]:
    """Return an iterator over live packets: their ends, the rules that each of them meets, and the result.

    ``matches`` says which packets, in nft's words; by default all of them.

        for packet in meshnet.watch("tcp dport 80", netns="pod"):
            print(packet.source, packet.result)
    """
    if set("{};\n\"'\\#") & set(matches):
        raise UsageError("only matches select packets", hint="such as 'tcp dport 80' (nft(8), PAYLOAD EXPRESSIONS)")
    return _watched(matches, family, netns, pid)


def _watched(matches: str, family: Family, netns: str | None, pid: int | None) -> Iterator[LivePacket]:
    from meshnet.probe.trace import live

    with _traced_namespace(netns, pid) as namespace:
        subject, found = _subject_of(namespace, traceable=True)
        yield from live(namespace, family, matches, subject.ruleset(family), found.numbers(family))


def read_text(file: File, what: str, *, errors: str = "strict") -> tuple[str, str]:
    """Return the text of a file that a user named, or of standard input for ``-``, and its name in messages."""
    name = "<stdin>" if file == "-" else str(file)
    try:
        if file == "-":
            data = sys.stdin.buffer.read(LARGEST_FILE + 1)
        else:
            with open(file, "rb") as opened:
                data = opened.read(LARGEST_FILE + 1)
        if len(data) > LARGEST_FILE:
            raise UsageError(f"{name} is larger than {LARGEST_FILE >> 20} MiB", hint=f"is this a {what}?")
        if b"\0" in data:
            raise UsageError(f"{name} is not text (byte {data.index(0)} is 0)", hint=f"is this a {what}?")
        return data.decode("utf-8", errors), name
    except OSError as error:
        is_namespace = "/" not in name and Path("/run/netns", name).exists()
        hint = (
            f"a network namespace has this name: --netns {name}"
            if is_namespace
            else f"a {what}'s file name, or - for stdin"
        )
        raise UsageError(f"can't read {name}: {error.strerror}", hint) from error
    except UnicodeDecodeError as error:
        raise UsageError(f"{name} is not UTF-8 (byte {error.start})", f"save the {what} as UTF-8") from error


def subject_of(
    rules: Rules, families: tuple[Family, ...] = (4, 6), backend: Backend = "auto", family: Family | None = None
) -> Subject:
    """Return what a caller asks about. Saved rules are of one ``family``, a spec's of ``families``."""
    from meshnet.diagnosis.subject import Subject, is_saved_rules, rules_from_spec, rules_from_text
    from meshnet.spec.load import load_text

    if isinstance(rules, Subject):
        return rules
    if not isinstance(rules, Spec):
        # A comment in a rule may have any bytes: the kernel takes it as it is, and iptables-save prints it so.
        text, name = read_text(rules, "spec or rule set", errors="replace")
        if is_saved_rules(text):
            return rules_from_text(text, name, family)
        rules = load_text(text, name)
    return rules_from_spec(rules, families, backend, _facts_of_machine(rules))


def saved_rules(rules: File | None, rules6: File | None) -> Subject:
    """Return the rules in files that ``iptables-save`` and ``ip6tables-save`` have written."""
    from meshnet.diagnosis.subject import merge_subjects, rules_from_text

    _require_one_stdin(rules, rules6)
    files: tuple[tuple[Family, File | None], ...] = ((4, rules), (6, rules6))
    texts = [(*read_text(file, "rule set", errors="replace"), family) for family, file in files if file is not None]
    return merge_subjects([rules_from_text(*text) for text in texts])


def _require_one_stdin(one: object, other: object) -> None:
    if one == other == "-":
        raise UsageError("standard input is one file", hint="a file's name for the other one")


def _facts(spec: Spec, netns: str | None, pid: int | None) -> Facts:
    if netns is None and pid is None:
        return _facts_of_machine(spec)
    from meshnet.kernel.facts import gather_facts
    from meshnet.kernel.netlink import ROUTE, Netlink

    place = namespace_ref(netns, pid)
    with Netlink(ROUTE, "the node's routes") as outside, open_namespace(place) as namespace, namespace.entered():
        facts = gather_facts(place)
        if spec.inbound.excludes_node:
            from meshnet.kernel.node import with_node_addresses

            facts = with_node_addresses(facts, outside)
    return facts


def _facts_of_machine(spec: Spec) -> Facts:
    """Return what a spec leaves to a pod or its node, as if the pod were to start on this machine."""
    from meshnet.model.facts import Facts

    facts = Facts()
    if spec.dns.capture == "resolvers" and not spec.dns.resolvers:
        from meshnet.kernel.facts import gather_facts

        facts = Facts(resolvers=gather_facts(namespace_ref()).resolvers)
    if spec.inbound.excludes_node:
        from meshnet.kernel.node import with_local_host_as_node

        facts = with_local_host_as_node(facts)
    return facts


def _taking(sockets: Iterable[ListeningSocket], flow: Flow, port: int, address: int) -> list[ListeningSocket]:
    """Return the sockets that take a packet of a flow that arrives at a port and address."""
    own = [item for item in sockets if (item.transport, item.port) == (flow.transport, port)]
    return [item for item in own if flow.family in item.families and item.address in (None, address)]


def _readable_namespace(work: str, netns: str | None, pid: int | None, pod: PodSettings) -> Namespace:
    given = {
        "addresses": pod.addresses,
        "route_localnet": pod.route_localnet is not None,
        "src_valid_mark": pod.src_valid_mark,
        "policy_route": not pod.policy_route,
    }
    wrong = [name for name, is_given in given.items() if is_given]
    if wrong:
        raise UsageError(f"{' and '.join(wrong)}: the namespace says so itself", hint="these are for rules in a file")
    place = namespace_ref(netns, pid)
    needed = ("CAP_NET_ADMIN",) if place.kind == "own" else ("CAP_NET_ADMIN", "CAP_SYS_ADMIN")
    require_capabilities(needed, work)
    return open_namespace(place)


def _subject_of(namespace: Namespace, *, traceable: bool = False) -> tuple[Subject, InForce]:
    """UnsupportedError for rules that are to be ``traceable`` and have an order that the kernel doesn't tell."""
    from meshnet.diagnosis.subject import Subject
    from meshnet.probe.host import host_of
    from meshnet.reconciler.in_force import rules_in_force

    found = rules_in_force(namespace)
    if traceable and found.unordered:
        hint = "a rule set lives in one backend; meshnet doctor says where ours is"
        raise UnsupportedError(found.unordered, hint=hint)
    if traceable and found.tables and found.legacy:
        raise UnsupportedError(
            "rules are in iptables-legacy and in our table of nftables",
            hint="the kernel tells of each by a way of its own, and not in which order; meshnet explain follows both",
        )
    notes = (*found.notes, *found.unordered)
    return Subject(str(namespace.ref), found.rules, notes=notes, host=host_of(namespace)), found


def _traced_namespace(netns: str | None, pid: int | None) -> Namespace:
    require_capabilities(("CAP_NET_ADMIN", "CAP_SYS_ADMIN", "CAP_NET_RAW"), "trace")
    return open_namespace(namespace_ref(netns, pid))


def _opened(peer: str | None) -> AbstractContextManager[Namespace | None]:
    return open_namespace(namespace_ref(peer)) if peer else nullcontext()


def _require_no_namespace(netns: str | None, pid: int | None) -> None:
    if netns is not None or pid is not None:
        raise UsageError("a namespace has rules of its own", hint="either rules, or netns or pid")
