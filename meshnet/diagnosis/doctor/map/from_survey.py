"""Sum up a survey as the traffic map."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from meshnet.core.model.cidr import format_address
from meshnet.core.model.flow import Flow
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.model.ranges import Ranges, format_range, merge_ranges
from meshnet.core.model.value import replace
from meshnet.core.rules.stops import Stop
from meshnet.core.rules.trace import Trace
from meshnet.diagnosis.conversations.answers import Answer
from meshnet.diagnosis.conversations.roles import is_only_redirected, is_plain_server
from meshnet.diagnosis.conversations.system import LINK_LOCAL, System
from meshnet.diagnosis.doctor.map.survey import MAX_INTERFACES, TRAFFIC, Group, Sender, Server, Survey, find_groups
from meshnet.diagnosis.doctor.map.traffic_map import (
    BLOCKED,
    MapCase,
    MapClient,
    MapEntry,
    MapListener,
    TrafficMap,
    group_by,
)
from meshnet.simulate.classes import FIELDS, FlowClass, coalesce, contains, divide

MAX_SERVERS = 64
MAX_SHOWN = 3


def build_map(surveys: Sequence[Survey]) -> TrafficMap:
    entries = []
    listeners = []
    omitted = []
    count = 0
    for survey in surveys:
        system = survey.system
        classes: dict[Group, list[FlowClass]] = {}
        for group, flows in survey.classes([group for group in survey.groups if _is_shown(group)]):
            classes.setdefault(group, []).extend([flows] if flows else [])
            omitted += [] if flows else ["every address and port of long lists"]
        count += sum(map(len, classes.values()))
        own = [_entry(survey, group, flows) for group, flows in classes.items()]
        entries += _telling(survey, own)
        limit = max(MAX_SERVERS // survey.cost, 16)
        answers = ((group.sender.name, survey.ask(flows.flow)) for group in classes for flows in classes[group])
        intercepted = {
            (name, entry.proxy)
            for name, entry in answers
            if entry.proxy and entry.question.hop and not entry.first.stop
        }
        listeners += [_listener(survey, server, intercepted) for server in survey.servers[:limit]]
        if len(survey.servers) > limit:
            omitted.append(f"more than {limit} ports")
        if len(system.addresses) > MAX_INTERFACES:
            omitted.append(f"more than {MAX_INTERFACES} interfaces")
    traffic = surveys[0].system.snapshot.traffic if surveys else ()
    return TrafficMap(tuple(entries), tuple(listeners), count, len(traffic), tuple(dict.fromkeys(omitted)))


def sender_entries(survey: Survey, sender: Sender, target: str) -> list[MapEntry]:
    """Return the row of a sender that need not be one of the survey's own."""
    groups = [group for group in find_groups(survey.system, [sender]) if group.target == target]
    classes = group_by((group, flows) for group, flows in survey.classes(groups) if flows)
    return [_entry(survey, group, flows) for group, flows in classes.items()]


def _is_shown(group: Group) -> bool:
    return group.target == "other hosts" or group.sender.flow.direction == "in"


def _telling(survey: Survey, entries: list[MapEntry]) -> list[MapEntry]:
    """Leave out what arrives for other hosts, if this one is no router and drops it all."""
    system = survey.system
    arriving = {sender.name for sender in survey.senders if sender.flow.direction == "in"}
    through = [entry for entry in entries if entry.sender in arriving and entry.target == "other hosts"]
    is_router = system.is_forwarding and len(system.addresses) > 1
    is_pod = system.is_pod and len(system.addresses) == 1
    passes = not is_pod and any(entry.result not in BLOCKED or entry.exceptions for entry in through)
    return entries if is_router or passes else [entry for entry in entries if entry not in through]


def outcome(system: System, entry: Answer) -> MapCase:
    port = entry.proxy_port
    if entry.result == "works" and system.is_answered_directly(entry.flow, entry.first):
        return MapCase("dropped")
    if entry.result == "works" and _needs_detour(system, entry):
        return MapCase("unknown")
    if entry.result == "works" and is_plain_server(system, entry):
        return MapCase("direct")
    if entry.result == "works" and is_only_redirected(system, entry):
        return MapCase("redirected", port)
    if entry.result == "works":
        return MapCase("proxied" if entry.proxy else "direct", port)
    may_dial_elsewhere = entry.rests_on_guess and not system.is_pod
    if entry.result == "unknown" or may_dial_elsewhere:
        return MapCase("unknown", port)
    miss = entry.first.tproxy_miss
    has_no_listener = entry.first.stop is Stop.NO_LISTENER or (miss is not None and miss.stop is Stop.NO_SOCKET)
    return MapCase("rejected" if entry.conversation.disposition == "rejected" else "dropped", port, "", has_no_listener)


def _needs_detour(system: System, entry: Answer) -> bool:
    """Return whether a packet leaves away from its receiver's interface, so that other hosts decide if it arrives."""
    flow, first = entry.flow, entry.first
    if entry.proxy or not system.is_live or entry.question.reply_table:
        return False
    if first.redirected and system.bypassed_link(first.destination, first.link):
        return True
    replies = entry.traces[1:2] if flow.direction == "in" else []
    return any(reply.link not in ("", flow.interface) for reply in replies)


def _outcome_for_any_server(system: System, entry: Answer) -> MapCase:
    """The rules pass a connection to a port that is in use only on another address, or in the other family."""
    is_unserved = entry.first.stop is Stop.NO_LISTENER and not entry.first.redirected and entry.question.listener
    case = MapCase("direct") if is_unserved else outcome(system, entry)
    tun_owner = system.tun_owners.get(entry.first.link)
    return MapCase("tunnelled", program=tun_owner.name) if tun_owner and case.result == "direct" else case


def _entry(survey: Survey, group: Group, classes: list[FlowClass]) -> MapEntry:
    # The sample's server may be one of a few exceptions.
    sample = classes[0].flow
    alike = [flows for flows in classes if contains(flows.source, sample.source) and contains(flows.port, sample.port)]
    widest = max(alike, key=lambda flows: _size(flows.destination), default=classes[0])
    if group.target == "other hosts":
        flows = group.flows._replace(flow=replace(sample, destination=widest.flow.destination))
        group = Group(group.sender, group.target, group.traffic, flows)
        classes = [widest, *(flows for flows in classes if flows is not widest)]
    cases: dict[MapCase, list[FlowClass]] = {}
    for flows in classes:
        cases.setdefault(_outcome_for_any_server(survey.system, survey.ask(flows.flow)), []).append(flows)
    if group.target == "this host":
        for flows in _proxied_listeners(survey, group):
            cases.setdefault(outcome(survey.system, survey.ask(flows.flow)), []).append(flows)
    usual, *others = cases
    exceptions = tuple(replace(case, selector=describe_classes(group, cases[case])) for case in others)
    family = survey.system.family
    sender = group.sender.name
    return MapEntry(
        family,
        sender,
        group.target,
        group.traffic,
        usual.result,
        usual.proxy_port,
        exceptions,
        usual.has_no_listener,
        usual.program,
    )


def _proxied_listeners(survey: Survey, group: Group) -> Iterator[FlowClass]:
    """Yield the intercepted connections to ports in use, which a group for this host leaves out."""
    system = survey.system
    sample = group.flows.flow
    if not system.captures:
        return
    for server in survey.servers[:MAX_SERVERS]:
        is_in_group = server.transport == sample.transport and contains(TRAFFIC[group.traffic], server.port)
        if not is_in_group or server.port in system.proxy_ports or contains(group.flows.port, server.port):
            continue
        flows = group.flows._replace(flow=replace(sample, port=server.port), port=((server.port, server.port),))
        for _, flow_class in survey.classes([Group(group.sender, group.target, group.traffic, flows)]):
            if (
                flow_class
                and survey.ask(flow_class.flow).question.hop
                and outcome(system, survey.ask(flow_class.flow)).result in ("proxied", "redirected")
            ):
                yield flow_class


def describe_classes(group: Group, classes: list[FlowClass]) -> str:
    """Return text such as ``to 10.0.0.0/8, or on port 22``. A field with the group's usual value is left out."""
    texts = (" ".join(_unusual_fields(group, flows)) for flows in coalesce(classes))
    return ", or ".join(_shortened(list(dict.fromkeys(filter(None, texts)))))


def _unusual_fields(group: Group, flows: FlowClass) -> Iterator[str]:
    for name in FIELDS:
        ranges = getattr(flows, name)
        whole = getattr(group.flows, name)
        is_usual = contains(ranges, getattr(group.flows.flow, name)) and 2 * _size(ranges) > _size(whole)
        if ranges != whole and not is_usual:
            yield _format(group, name, ranges)


def _size(ranges: Ranges) -> int:
    return sum(last - first + 1 for first, last in ranges)


def _format(group: Group, name: str, ranges: Ranges) -> str:
    if name == "port":
        return "on port " + ", ".join(_shortened([format_range("inet_service", *span) for span in ranges]))
    # Close the gaps that the host's own addresses and the sender's subnet leave.
    gaps = divide(((ranges[0][0], ranges[-1][1]),), getattr(group.flows, name))[1]
    closing = [(first, last) for first, last in gaps if len(divide(ranges, ((first - 1, last + 1),))[0]) == 2]
    kind = "ipv4_addr" if group.flows.flow.family == 4 else "ipv6_addr"
    texts = [format_range(kind, *span) for span in merge_ranges((*ranges, *closing))]  # type: ignore[arg-type]
    return f"{'from' if name == 'source' else 'to'} {', '.join(_shortened(texts))}"


def _shortened(texts: list[str]) -> list[str]:
    return texts if len(texts) <= MAX_SHOWN + 1 else [*texts[:MAX_SHOWN], f"{len(texts) - MAX_SHOWN} more"]


def _listener(survey: Survey, server: Server, intercepted: set[tuple[str, ListeningSocket]]) -> MapListener:
    """Local users are listed one by one only where they differ from the others."""
    system = survey.system
    clients = {sender.name: _client_at_any_address(survey, server, sender) for sender in survey.senders}
    for name, socket in intercepted:
        is_same = (socket.transport, socket.address, socket.port) == (server.transport, server.address, server.port)
        if is_same and clients[name].result in BLOCKED:
            clients[name] = MapClient(name, "direct", None, is_intercepted=True)
    usual = clients["local users"]
    special = [sender.name for sender in survey.senders if sender.flow.direction == "out"][1:]
    shown = (client for name, client in clients.items() if name not in special or client.result != usual.result)
    address = system.bound_to(server.address)
    return MapListener(system.family, server.transport, address, server.port, server.name, tuple(shown))


def _is_off_link(system: System, server: Server, sender: Sender) -> bool:
    """Return whether a server has a link-local address, and the sender is on another link."""
    if sender.flow.direction == "out" or not LINK_LOCAL.contains(system.family, server.address or 0):
        return False
    link = system.network.link(sender.flow.interface) if system.is_from_neighbour(sender.flow) else None
    return link is None or all(address.number != server.address for address in link.addresses)


def _client_at_any_address(survey: Survey, server: Server, sender: Sender) -> MapClient:
    """A socket on all addresses may be open to a neighbour at another of them, if the rules tell those apart."""
    client = _client(survey, server, sender)
    is_neighbour = sender.flow.direction == "in" and survey.system.is_from_neighbour(sender.flow)
    if client.result not in BLOCKED or server.address or server.is_published or not is_neighbour:
        return client
    for address in survey.named_addresses:
        other = _client(survey, replace(server, address=address), sender)
        if other.result == "direct":
            return replace(other, at=survey.system.format(address))
    return client


def _reaches(server: Server, trace: Trace) -> bool:
    """Another socket may take the connection: one on another address, or a proxy that doesn't relay it."""
    if server.is_published:
        return trace.redirected
    return trace.port == server.port and server.address in (None, trace.destination) and not trace.link


def _admitted_clients(survey: Survey, server: Server, sender: Sender, flow: Flow) -> str:
    classes = survey.admitted(flow, sender.sources)
    reaching = [flows for flows in classes if flows is None or _reaches(server, survey.ask(flows.flow).first)]
    return describe_clients(survey.system, sender.name, reaching)


def describe_clients(system: System, sender: str, classes: Sequence[FlowClass | None]) -> str:
    """Return the addresses of the classes from ``Survey.admitted``, or "" if there are none."""
    if None in classes:
        return f"some {sender} (unknown)"
    spans = merge_ranges(span for flows in classes if flows for span in flows.source)
    if system.family == 4:
        return ", ".join(_shortened([format_range("ipv4_addr", *span) for span in spans]))
    return ", ".join(_shortened([format_range("ipv6_addr", *span) for span in spans]))


def _client(survey: Survey, server: Server, sender: Sender) -> MapClient:
    entry = survey.ask(server.flow_from(survey.system, sender))
    if _is_off_link(survey.system, server, sender):
        return MapClient(sender.name, "dropped", None)
    if (result := outcome(survey.system, entry).result) not in ("direct", "proxied"):
        return MapClient(sender.name, result, None, open_to=_admitted_clients(survey, server, sender, entry.flow))
    for trace in (entry.first, entry.last_request):
        if _reaches(server, trace):
            seen = None if trace.source == entry.flow.source else format_address(trace.family, trace.source)
            return MapClient(sender.name, "direct" if trace is entry.first else "proxied", seen)
    return MapClient(sender.name, "dropped", None)
