"""Find capture rules that are missing, from what the rest of the setup implies."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import replace

from meshnet.core.model import value
from meshnet.core.model.cidr import LINK_LOCAL as IP_LINK_LOCAL
from meshnet.core.model.cidr import LOOPBACK, MULTICAST, Cidr
from meshnet.core.model.flow import Flow
from meshnet.core.model.names import BACKEND_MARK
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.rules.extensions.addresses import Address
from meshnet.core.rules.extensions.mac import FromMac
from meshnet.core.rules.extensions.owner import Owner
from meshnet.core.rules.extensions.verdicts import Accept, Return
from meshnet.core.rules.stops import Stop
from meshnet.core.rules.walk import branches
from meshnet.diagnosis.conversations.answers import Answer
from meshnet.diagnosis.conversations.capture_rules import (
    Capture,
    is_own,
    of_kind,
    proxy_target,
    target_ports,
    unused_chains,
)
from meshnet.diagnosis.conversations.proxy_model import envoy_listener, is_privileged, listener_mode
from meshnet.diagnosis.conversations.questions import Question
from meshnet.diagnosis.conversations.system import LINK_LOCAL, System
from meshnet.diagnosis.doctor.findings.causes import Cause, running_proxies, unrouted_mark
from meshnet.diagnosis.doctor.findings.escapes import diverting_hop
from meshnet.diagnosis.doctor.findings.severity import is_for_link_local
from meshnet.diagnosis.mesh import MESH_PORTS
from meshnet.diagnosis.snapshot import Unseen


def find_omissions(system: System, answers: Sequence[Answer], other: Sequence[Answer]) -> Iterator[Cause | Unseen]:
    """``other`` has the answers for the other family."""
    if system.snapshot.loaded_rules.unread or any(entry.first.end == "undecided" for entry in answers):
        return
    is_unrouted = any(entry.first.end == "unsent" for entry in answers if entry.question.purpose)
    if is_unrouted and "outbound" not in _captured_directions(answers):
        return  # without a route, no packet shows what the rules would capture
    yield from _missing_captures(system, answers, other)
    if system.captures:
        return
    if system.is_pod and _captured_directions(other):
        return  # an inet table shows the other family's return path in this one too
    if not any(entry.question.upstream or entry.question.reply_table for entry in answers):
        yield from _idle_return_path(system, other)


def _idle_return_path(system: System, other: Sequence[Answer]) -> Iterator[Cause | Unseen]:
    is_node = system.mesh is not None and system.mesh.name == "Cilium"
    marks = system.delivery_marks + (system.restored_marks if system.mesh and not is_node else [])
    marks = [mark for mark in marks if mark.number != BACKEND_MARK]  # that one leads to another host
    for mark in marks:
        if not system.delivers_locally(mark.number):
            details = ("a proxy that connects from its client's address gets no replies",)
            yield replace(unrouted_mark(system, mark.number, details), severity="warning")
    if not (marks or any(system.delivers_locally(mark.number) for mark in system.restored_marks)):
        return
    if not is_node and not any(is_privileged(socket.process) for socket in system.snapshot.sockets):
        summary = "the rules route replies to transparent sockets, but no listening process may open one"
        details = ("that takes CAP_NET_ADMIN or CAP_NET_RAW",)
        yield Cause("no-proxy", summary, details, severity="warning")
    elif not any(entry.question.upstream for entry in other):
        summary = "the proxy's connections to its servers, because it has none open"
        yield Unseen("connections", summary, "run doctor while a client is connecting")


def _captured_directions(answers: Sequence[Answer]) -> set[str]:
    questions = (answer.question for answer in answers)
    return {
        question.direction for question in questions if question.hop and question.purpose and question.flow.port != 53
    }


def _is_general(entry: Answer) -> bool:
    """Return whether a rule intercepts for any address, and doesn't only move a server's port."""
    question = entry.question
    is_moved_port = question.is_for_host and entry.proxy is not None and entry.way is None
    return bool(question.hop and question.purpose) and not (question.capture.requires(Address) or is_moved_port)


def _container_lacks_family(system: System, question: Question) -> bool:
    macs = {match.address for match in question.capture.requires(FromMac)}
    devices = (device for container in system.snapshot.container_host.containers for device in container.devices)
    families = {address.family for device in devices if device.mac in macs for address in device.addresses}
    return bool(families) and system.family not in families


def _is_blocked(system: System, other: Answer) -> bool:
    """Return whether this family's version of a connection to another host can't leak: it is stopped or impossible."""
    flow = other.flow
    if _container_lacks_family(system, other.question):
        return True
    if other.question.direction == "outbound":
        twin = system.outbound_flow(flow.transport, system.remote, flow.port, flow.uid or 0, flow.gid or 0)
        return _may_be_stopped(system, value.replace(twin, cgroup=flow.cgroup))
    if other.question.direction != "forwarded":
        return False
    if flow.interface in system.addresses:
        clients = system.neighbours(flow.interface)
    else:  # clients can still be routed through its link-local address
        networks = (network for network in system.networks_behind(flow.interface) if not _is_link_scoped(network))
        clients = [min(cidr.network + 9, cidr.last) for cidr in networks]
        if not clients:
            return True
    twins = (
        value.replace(flow, family=system.family, source=client, destination=system.remote) for client in clients[:1]
    )
    return any(_may_be_stopped(system, twin) for twin in twins)


def _is_link_scoped(cidr: Cidr) -> bool:
    return LINK_LOCAL.covers(cidr) or MULTICAST[cidr.family].covers(cidr)


def _may_be_stopped(system: System, flow: Flow) -> bool:
    trace = system.pod.walk(flow)
    is_unroutable = trace.stop is Stop.NO_ROUTE and not system.is_pod  # a pod's peers may be its neighbours
    return trace.stop in (Stop.RULE, Stop.SEAL) or is_unroutable or trace.end == "undecided"


def _missing_captures(system: System, answers: Sequence[Answer], other_family: Sequence[Answer]) -> Iterator[Cause]:
    """Yield what the other family, an unused chain or an idle proxy listener shows to be missing."""
    is_pod, family = system.is_pod, system.family
    directions = _captured_directions(answers)
    everything = [*answers, *other_family]
    # A Host's rule for `private` or a prefix covers this host's own address in only one family, as the spec asks.
    other_family = [entry for entry in other_family if is_pod or not _is_inbound_by_spec(entry.question)]
    leaking = [answer for answer in other_family if _is_general(answer) and not _is_blocked(system, answer)]
    missing = _captured_directions(leaking) - directions
    if not _has_clients(system, answers):
        missing -= {"inbound"}
    if not is_pod and not system.is_forwarding and "forwarded" in missing:
        missing &= {"outbound"}
    if missing:
        which = f"{' and '.join(sorted(missing))} " if directions else ""
        summary = f"{which}IPv{family} traffic isn't redirected, but IPv{10 - family} traffic is"
        details = (f"the namespace has an IPv{family} address",)
        yield Cause("one-family", summary, details, severity="error" if is_pod else "warning")
        return
    yield from itertools.islice(_traffic_of_one_family(system, answers, other_family), 1 if directions else 0)
    yield from _unrouted_clients(system, everything)
    yield from _unused_parts(system, everything, directions)


def _is_inbound_by_spec(question: Question) -> bool:
    return question.direction == "inbound" and is_own(question.rule)


def _has_clients(system: System, answers: Sequence[Answer]) -> bool:
    """Return whether this family has an address that clients can use. A link-local one serves only the way out."""
    if any(entry.question.attempt and entry.question.direction == "inbound" for entry in answers):
        return True
    return not all(IP_LINK_LOCAL[4].contains(system.family, own.number) for own in system.addresses.values())


def _unrouted_clients(system: System, answers: Sequence[Answer]) -> Iterator[Cause]:
    """Find a client's proxy that waits for the traffic of other hosts, on a host that is no router."""
    proxied = [answer for answer in answers if answer.proxy and answer.question.hop]
    is_router = system.network.forwarding_families or len(system.addresses) > 1
    is_used = any(entry.question.attempt or entry.question.direction == "outbound" for entry in proxied)
    if is_router or is_used or system.mesh or system.snapshot.loaded_rules.spec:
        return
    for entry in proxied:
        if entry.proxy and entry.first.family == system.family and listener_mode(system, entry.proxy) != "any":
            summary = "only arriving traffic is captured, so this host's own programs bypass the proxy"
            details = ("forwarding is off, and no client was seen",)
            yield Cause("half-rules", summary, details, hop=entry.question.hop, severity="warning")
            return


def _unused_parts(system: System, answers: Sequence[Answer], directions: set[str]) -> Iterator[Cause]:
    idle = _idle_listeners(system, answers)
    orphan = _orphan_chain(system)
    is_pod = system.is_pod
    evidence = tuple(f"{s.process or 'a program'} listens on port {s.port}, but no rule leads there" for s in idle[:1])
    evidence += (f"nothing jumps to {orphan}",) if orphan else ()
    if any(answer.question.hop for answer in answers):
        if evidence and directions and not {"inbound", "outbound"} <= directions:
            summary = f"{({'inbound', 'outbound'} - directions).pop() if is_pod else 'some'} traffic isn't redirected"
            yield Cause("half-rules", summary, evidence, severity="error" if orphan and is_pod else "warning")
    elif evidence or (is_pod and (system.proxy_ports or not system.return_marks)):
        yield _nothing_captured(system, idle, evidence, may_be_meant=is_pod and not orphan)


def _nothing_captured(
    system: System, idle: list[ListeningSocket], evidence: tuple[str, ...], *, may_be_meant: bool
) -> Cause:
    is_certain = any(socket.port in (*MESH_PORTS, *system.proxy_ports) for socket in idle)
    is_certain &= not (may_be_meant and system.proxy_ports)  # a mesh can be told to capture nothing
    summary = "no traffic is redirected to the proxy"
    return Cause("not-redirected", summary, evidence, severity="error" if is_certain else "warning")


def _traffic_of_one_family(system: System, answers: Sequence[Answer], others: Sequence[Answer]) -> Iterator[Cause]:
    """Find a connection that goes direct, although the same one is captured in the other family."""

    def traffic(question: Question) -> str:
        flow = question.flow
        link = f" from {flow.interface}" if flow.direction == "in" else ""
        return f"{question.direction} {flow.transport} traffic{link} to port {flow.port}"

    expected = {traffic(answer.question) for answer in others if _is_general(answer)}
    expected -= {traffic(answer.question) for answer in answers if answer.question.hop}
    for answer in answers:
        question = answer.question
        if question.sender or (question.is_made_up and is_for_link_local(question)):
            continue
        if traffic(question) in expected and answer.result == "works":
            hop = diverting_hop(answer) if question.purpose else None
            summary = f"{traffic(question)} is redirected only for IPv{10 - system.family}"
            yield Cause("one-family", summary, hop=hop, severity="warning")


def stranded_rules(system: System, other: System) -> Iterator[Cause]:
    """Find that only this family is captured, although the host has addresses only in the other."""
    captures = [
        capture
        for capture in system.captures
        if capture.last.hook == "OUTPUT" and not _is_for_loopback(system, capture)
    ]
    if other.addresses and captures and all(_is_for_loopback(other, capture) for capture in other.captures):
        summary = f"the rules capture only IPv{system.family}, in which this host has no address"
        details = ("without a route, a connection fails before any rule sees it",)
        yield Cause("one-family", summary, details, hop=captures[0].last, severity="warning")


def _is_for_loopback(system: System, capture: Capture) -> bool:
    """Return whether a capture takes only traffic to loopback, which needs no route. Docker's resolver has one."""
    loopback = LOOPBACK[system.family]
    return any(
        all(loopback.network <= first and last <= loopback.last for first, last in match.ranges)
        for match in capture.requires(Address)
        if match.side == "destination"
    )


def _idle_listeners(system: System, answers: Sequence[Answer]) -> list[ListeningSocket]:
    """Return the sockets that are made for captured traffic and get none."""
    used = {port for entry in answers for port in target_ports(proxy_target(entry.question.rule, system.family))[:64]}
    used |= {answer.first.port for answer in answers if answer.proxy}
    used |= {entry.port for entry in system.snapshot.connections if not entry.outgoing and entry.port not in MESH_PORTS}
    return [
        socket for socket in system.sockets if socket.port not in used and _awaits_captures(system, socket, bool(used))
    ]


def _awaits_captures(system: System, socket: ListeningSocket, has_busy_sibling: bool) -> bool:
    if socket.port in MESH_PORTS and (system.mesh or socket.process in running_proxies(system)):
        return True
    configured = envoy_listener(system, socket)
    if configured and (configured.original_destination or configured.is_for_captures):
        return not has_busy_sibling or (socket.transparent and not system.mesh)
    return not system.mesh and ((socket.transparent and socket.port > 1024) or _is_exempt_in_vain(system, socket))


def _is_exempt_in_vain(system: System, socket: ListeningSocket) -> bool:
    """Return whether the nat table exempts the socket's user from a redirect that doesn't exist."""
    uid = socket.process.uid if socket.process else socket.uid
    if not uid or socket.transport != "tcp" or any(path.last.hook == "OUTPUT" for path in system.captures):
        return False
    chains = ((table.base_chain_info(chain), chain) for table, chain in system.chains)
    rules = (rule for base, chain in chains if base and base.kind == "nat" for rule in chain.rules)
    exits = (matches for rule in rules for matches, target in branches(rule) if isinstance(target, Accept | Return))
    exempt = (match for matches in exits for match in matches)
    return any((uid, uid) in match.ranges for match in of_kind(exempt, Owner))


def _orphan_chain(system: System) -> str:
    """Return a chain that leads to a capture rule, but that nothing jumps to."""
    if not system.proxy_ports:
        return ""
    for table in system.rules.tables:
        for chain, rules in unused_chains(table):
            # Meshes create one-rule helper chains, such as ISTIO_IN_REDIRECT, even when they don't use them.
            is_helper = system.mesh and len(rules) == 1
            # A Host spec has its chains in both families, even if it selects traffic in only one.
            is_helper = is_helper or (not system.is_pod and all(map(is_own, rules)))
            if not is_helper and any(proxy_target(rule, system.family) for rule in rules):
                return f"chain {chain.name} in table {table.name}"
    return ""
