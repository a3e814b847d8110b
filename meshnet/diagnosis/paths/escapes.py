"""Tell traffic that escapes the proxy by mistake from traffic that is excluded on purpose."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from meshnet.diagnosis.finding import Severity
from meshnet.diagnosis.mesh import ADMIN_PORTS, MESH_PORTS
from meshnet.diagnosis.paths import edits
from meshnet.diagnosis.paths.answers import Answer
from meshnet.diagnosis.paths.captures import proxy_target, target_ports, targets
from meshnet.diagnosis.paths.causes import Cause, running_proxies, unrouted_mark
from meshnet.diagnosis.paths.proxy import envoy_listener
from meshnet.diagnosis.paths.questions import is_same_program
from meshnet.diagnosis.paths.system import System
from meshnet.model.sockets import ListeningSocket
from meshnet.rules.extensions.addresses import Address
from meshnet.rules.extensions.interfaces import Interface
from meshnet.rules.extensions.nat import Translate
from meshnet.rules.extensions.owner import Owner
from meshnet.rules.extensions.protocol import Protocol
from meshnet.rules.extensions.track import Track
from meshnet.rules.extensions.verdicts import Accept, Jump, Return
from meshnet.rules.trace import Hop


def find_escape(system: System, answer: Answer, is_total: bool) -> Cause | None:
    """Explain why a packet misses its capture rule. ``is_total`` means that every packet for that rule does."""
    question, trace = answer.question, answer.first
    capture = question.capture
    if capture is None or capture.purpose == "publish":
        return None
    if question.sender:
        return _exempt_application(system, answer)
    if capture.purpose == "mark":
        is_for_proxy = any(mark.matches(trace.mark) for mark in system.delivery_marks)
        if is_for_proxy and not system.delivers_locally(trace.mark):
            return replace(unrouted_mark(system, trace.mark, ("this traffic bypasses the proxy",)), must_capture=True)
        return None
    hop = next((hop for hop in trace.hops if any(isinstance(t, Track) and t.notrack for t in targets(hop.rule))), None)
    severity: Severity | None
    if hop and isinstance(proxy_target(capture.last.rule, system.family), Translate):
        summary = f"NOTRACK keeps {question.direction} traffic away from the nat rules that redirect it"
        severity = "error" if is_total or question.listener else "warning"
    else:
        hop = _diverting_hop(answer)
        summary = f"an earlier rule stops {question.direction} traffic from reaching the redirect"
        severity = _exclusion_severity(system, answer, hop, is_total) if hop else None
    if hop is None or severity is None:
        return None
    advice = "move the rule below the redirect, or narrow it"
    details = ("this traffic bypasses the proxy",)
    return Cause("earlier-rule", summary, details, advice, hop, _deletion(system, hop), severity, must_capture=True)


def _deletion(system: System, hop: Hop) -> Iterator[edits.Edit]:
    yield edits.delete_rule(system, hop)


def _diverting_hop(answer: Answer) -> Hop | None:
    capture = answer.question.capture
    assert capture is not None
    on_path = {hop.chain: hop.number for hop in capture.hops}
    for hop in answer.first.hops:
        if hop.rule and hop.hook == capture.last.hook:
            target = targets(hop.rule)[-1]
            leaves = isinstance(target, Return) and hop.number < on_path.get(hop.chain, 0)
            is_same_table = hop.table == capture.last.table
            if isinstance(target, Translate) or (is_same_table and (leaves or isinstance(target, Accept))):
                return hop
    return None


def _exclusion_severity(system: System, answer: Answer, hop: Hop, is_total: bool) -> Severity | None:
    question, mesh = answer.question, system.mesh
    assert hop.rule and question.capture
    selectors = [match for match in hop.rule.matches if not isinstance(match, Protocol)]
    if not selectors and isinstance(hop.rule.target, Accept | Return):
        return "error" if is_total else None
    if system.snapshot.loaded_rules.spec or hop.rule.comment.startswith(("meshnet", "kuma/")):
        return None
    if is_total and question.direction != "forwarded" and not system.is_live:
        return None  # the pod's real addresses and interfaces are unknown
    if is_total:
        # A rule for some ports or addresses may be overridden on purpose.
        is_narrow = any(isinstance(match, Address | Owner) and not match.negated for match in question.capture.matches)
        return None if is_narrow else "warning"
    is_outside = len(question.capture.hops) > 1 and hop.chain == question.capture.hops[0].chain
    if mesh and mesh.is_in_pod and is_outside and not all(isinstance(match, Interface) for match in selectors):
        return "error" if question.listener and not any(isinstance(m, Address) for m in selectors) else "warning"
    return None


def _exempt_application(system: System, answer: Answer) -> Cause | None:
    process = answer.question.sender
    assert process is not None
    own = {("uid", process.uid), ("gid", process.gid), *(("gid", group) for group in process.groups)}
    exempt = [owner for owner in system.owner_ids if owner in own]
    reserved = {owner for proxy in system.proxies for owner in (("uid", proxy.uid), ("gid", proxy.gid))}
    if not exempt:
        return None
    is_shared = bool(reserved & set(exempt)) or exempt[0][1] in {number for _, number in reserved}
    is_pod = system.mesh is not None and system.mesh.is_in_pod
    return Cause(
        "bypass",
        f"outbound connections from {process} aren't redirected to the proxy",
        (f"the rules exempt any process with {exempt[0][0]} {exempt[0][1]}", "these connections bypass the proxy"),
        f"run {process.name} as a user and group that the rules don't exempt",
        severity="error" if is_shared and (is_pod or process.uid) else "warning" if is_pod else "note",
        must_capture=True,
    )


def captured_directions(answers: Sequence[Answer], *, general: bool = False) -> set[str]:
    """With ``general``, leave out rules for certain addresses, which say nothing about the other family."""
    return {
        question.direction
        for question in (answer.question for answer in answers)
        if question.hop and question.capture and question.flow.port != 53
        if not (general and any(isinstance(m, Address) and not m.negated for m in question.capture.matches))
    }


def missing_captures(system: System, answers: Sequence[Answer], other_family: Sequence[Answer]) -> Iterator[Cause]:
    """Yield what the other family, an unused chain or an idle proxy listener shows to be missing."""
    is_pod = system.mesh is not None and system.mesh.is_in_pod
    directions, family = captured_directions(answers), system.family
    missing = captured_directions(other_family, general=True) - directions
    if not is_pod and family not in system.network.forwarding_families:
        missing &= {"outbound"} if "forwarded" in missing else missing
    if missing:
        which = f"{' and '.join(sorted(missing))} " if directions else ""
        yield Cause(
            "one-family",
            f"{which}IPv{family} traffic isn't redirected, but IPv{10 - family} traffic is",
            (f"the namespace has an IPv{family} address", "this traffic bypasses the proxy"),
            f"add the same rules for IPv{family} (Istio: ISTIO_DUAL_STACK=true), or remove the IPv{family} address",
            severity="error" if is_pod else "warning",
        )
        return
    yield from _ports_of_one_family(system, answers, other_family)
    idle, orphan = _idle_listeners(system, [*answers, *other_family]), _orphan_chain(system)
    advice = "load the complete rules again" + (", for example by recreating the pod" if is_pod else "")
    evidence = tuple(f"{s.process or 'a proxy'} listens on port {s.port}, but gets no traffic" for s in idle[:1])
    evidence += (f"nothing jumps to {orphan}",) if orphan else ()
    if not any(answer.question.hop for answer in (*answers, *other_family)):
        has_return_path = system.return_marks and not system.proxy_ports
        if evidence or (is_pod and not has_return_path):
            is_certain = any(socket.port in (*MESH_PORTS, *system.proxy_ports) for socket in idle)
            is_certain &= bool(orphan) or not (is_pod and system.proxy_ports)  # a mesh can be told to capture nothing
            details = (*evidence, "all traffic bypasses the proxy")
            summary = "no traffic is redirected to the proxy"
            yield Cause("not-redirected", summary, details, advice, severity="error" if is_certain else "warning")
    elif evidence and directions and not {"inbound", "outbound"} <= directions:
        direction = "some" if not is_pod else "outbound" if "inbound" in directions else "inbound"
        summary = f"{direction} traffic isn't redirected"
        yield Cause("half-rules", summary, evidence, advice, severity="error" if orphan and is_pod else "warning")


def _ports_of_one_family(system: System, answers: Sequence[Answer], other_family: Sequence[Answer]) -> Iterator[Cause]:
    def traffic(answer: Answer) -> str:
        flow = answer.question.flow
        return f"{answer.question.direction} {flow.transport} traffic to port {flow.port}"

    expected = {traffic(answer) for answer in other_family if captured_directions([answer], general=True)}
    expected -= {traffic(answer) for answer in answers if answer.question.hop}
    for answer in answers if captured_directions(answers) else ():
        if traffic(answer) in expected and answer.result == "works" and not answer.question.sender:
            hop = _diverting_hop(answer) if answer.question.capture else None
            summary = f"{traffic(answer)} is redirected only for IPv{10 - system.family}"
            details = (f"over IPv{system.family}, it bypasses the proxy",)
            yield Cause("one-family", summary, details, "use the same rules for both families", hop, severity="warning")
            return


def missing_listeners(system: System) -> Iterator[Cause]:
    """Yield the ports that a dual-stack front proxy serves only in the other family."""
    public = [socket for socket in system.snapshot.sockets if socket.address is None and socket.transport == "tcp"]
    owners = {socket.process for socket in public if system.family in socket.families}
    served = {socket.port for socket in system.sockets}.union(ADMIN_PORTS)
    for socket in public:
        is_proxy = any(is_same_program(socket.process, proxy) for proxy in system.proxies)
        if is_proxy and socket.process in owners and socket.port not in served:
            summary = f"{socket.process} listens on port {socket.port} for IPv{socket.family} only"
            details = (f"it serves IPv{system.family} on other ports, but refuses it on this one",)
            advice = f"also listen on {system.endpoint(0, socket.port)}"
            yield Cause("listener-family", summary, details, advice, severity="warning")


def _idle_listeners(system: System, answers: Sequence[Answer]) -> list[ListeningSocket]:
    """Return the sockets that are made for captured traffic and get none."""
    hops = [answer.question.hop for answer in answers if answer.question.hop]
    used = {port for hop in hops for port in target_ports(proxy_target(hop.rule, system.family))[:64]}
    used |= {answer.first.port for answer in answers if answer.proxy}
    used |= {entry.port for entry in system.snapshot.connections if not entry.outgoing and entry.port not in MESH_PORTS}
    proxies = running_proxies(system)
    return [
        socket
        for socket in system.sockets
        if socket.port not in used
        if (socket.port in MESH_PORTS and (socket.process in proxies or system.mesh))
        or (socket.transparent and socket.port > 1024 and not system.mesh)
        or ((envoy := envoy_listener(system, socket)) and envoy.original_destination and not used)
    ]


def _orphan_chain(system: System) -> str:
    """Return a chain that leads to a capture rule, but that nothing jumps to."""
    for table in system.rules.tables if system.proxy_ports else ():
        jumps = {
            chain.name: {t.chain for rule in chain.rules for t in targets(rule) if isinstance(t, Jump)}
            for chain in table.chains
        }
        reached = set().union(*jumps.values())
        capturing = {c.name for c in table.chains if any(proxy_target(rule, system.family) for rule in c.rules)}
        for chain in table.chains:
            # Meshes create one-rule helper chains, such as ISTIO_IN_REDIRECT, even when they don't use them.
            is_helper = system.mesh and len(chain.rules) == 1 and not jumps[chain.name]
            is_unused = not (chain.name in reached or is_helper or table.base_chain_info(chain))
            if is_unused and capturing & {chain.name, *jumps[chain.name]}:
                return f"chain {chain.name} in table {table.name}"
    return ""


def half_excluded(system: System, answer: Answer) -> Cause | None:
    """Find an interface that a mesh excludes in one table and captures in another."""
    hop, interface = answer.question.hop, answer.question.flow.interface
    if not hop or not system.mesh or answer.question.direction != "inbound":
        return None
    for other in answer.first.hops:
        rule = other.rule
        excludes = rule and isinstance(rule.target, Return) and rule.matches == (Interface("in", (interface,)),)
        if excludes and other.table != hop.table and other.chain == "PREROUTING":
            return Cause(
                "half-excluded",
                f"interface {interface} is excluded in the {other.table} table, but not in the {hop.table} table",
                (f"traffic that arrives on {interface} is still redirected to port {answer.first.port}",),
                f"exclude the interface in {hop.table} PREROUTING too, or delete this rule",
                other,
            )
    return None
