"""Select the connections that should work, given the rules and the listeners, from the classes of a survey."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, islice, product

from meshnet.core.model.flow import Flow
from meshnet.core.model.observed.sockets import Process
from meshnet.core.model.ranges import Ranges, merge_ranges
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.addresses import Address
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.mac import FromMac
from meshnet.core.rules.extensions.mark import HasMark, SetMark
from meshnet.core.rules.extensions.owner import Owner
from meshnet.core.rules.fields import InterfaceNames
from meshnet.core.rules.trace import Hop
from meshnet.diagnosis.conversations.answers import Answer, answer
from meshnet.diagnosis.conversations.capture_rules import (
    MAX_CAPTURES,
    NO_CAPTURE,
    Capture,
    changes_source,
    conditions,
    find_captures,
    of_kind,
    required,
    targets,
)
from meshnet.diagnosis.conversations.questions import (
    FIRST_EPHEMERAL_PORT,
    TUNNEL_PORT,
    Question,
    application_sockets,
    ask,
    front_questions,
    is_public_in_other_family,
    sent_by,
)
from meshnet.diagnosis.conversations.system import APPLICATION_ID, System
from meshnet.diagnosis.doctor.findings.backend_ports import reply_questions
from meshnet.diagnosis.doctor.findings.severity import loses_replies
from meshnet.diagnosis.doctor.map.survey import ALL_PORTS, MAX_INTERFACES, Survey
from meshnet.simulate.classes import FlowClass, contains, divide

MAX_LISTENERS = 100
MAX_PUBLISHED = 32
MAX_MARKS = 24
MAX_PROGRAMS = 24
MAX_JUDGED = 48
"""How many classes are judged for each capture rule and client."""
MAX_SEARCHED = 400
"""How many classes may be searched for one that the rule captures."""


def select_answers(survey: Survey) -> tuple[list[Answer], list[str]]:
    """Return the answers to judge, and the names of the lists that were too long to follow in full."""
    system = survey.system
    if not system.addresses:
        return [], []
    captures = system.captures[:MAX_CAPTURES]
    if system.delivery_marks or any(capture.last.hook == "PREROUTING" for capture in captures):
        captures += find_captures(system.rules, "mark")[:MAX_MARKS]
    published = find_captures(system.rules, "publish") if system.is_live else []
    published.sort(key=lambda capture: bool(of_kind(capture.matches, Address)))
    captured = (entry for capture in (*captures, *published[:MAX_PUBLISHED]) for entry in _for_capture(survey, capture))
    answers: dict[object, Answer] = {}
    flows: set[Flow] = set()
    others = chain(_for_listeners(survey), _ordinary(survey), _for_source_nat(survey), _lost_replies(survey))
    for entry in chain(captured, others):
        question = entry.question
        if question.purpose in ("proxy", "share") or question.flow not in flows:
            answers.setdefault((question.flow, question.sender, id(question.capture)), entry)
            flows.add(question.flow)
    stated = (answer(system, question) for question in (*front_questions(system), *reply_questions(system)))
    limits = (
        (system.captures, MAX_CAPTURES, "capture rules"),
        (published, MAX_PUBLISHED, "DNAT rules"),
        (system.sockets if system.is_live else (), MAX_LISTENERS, "listeners"),
        (system.addresses, MAX_INTERFACES, "interfaces"),
    )
    truncated = [f"{limit} {name}" for entries, limit, name in limits if len(entries) > limit]
    return [*answers.values(), *stated], truncated


def _ask(survey: Survey, flow: Flow, capture: Capture = NO_CAPTURE, sender: Process | None = None) -> Answer:
    entry = survey.ask(flow)
    if entry.question.upstream:  # only front_questions says for which clients a backend must work
        entry = answer(survey.system, ask(survey.system, entry.flow))
    return replace(entry, question=replace(entry.question, capture=capture, sender=sender))


def _for_capture(survey: Survey, capture: Capture) -> Iterator[Answer]:
    for flows in _clients(survey, capture):
        answers: list[Answer] = []
        for part in _by_port(survey.system, flows):
            answers += _search(survey, capture, part)
            if captured := next((entry for entry in answers if entry.question.hop), None):
                yield from answers
                yield from _variants(survey, capture, captured.question)
                break
            if answers and capture.purpose != "proxy":
                break
        if answers and not captured and (capture.purpose != "mark" or flows.flow.direction == "out"):
            yield answers[0]
            yield from _without_hairpin(survey, answers[0])
            if capture.purpose == "publish":
                yield from _admitted_client(survey, answers[0])


def _admitted_client(survey: Survey, entry: Answer) -> Iterator[Answer]:
    """Repeat a refused connection from a client that the rules let in, which shows that they are meant to choose."""
    flow = entry.flow
    capture = entry.question.capture
    if flow.direction == "in" and flow.interface in survey.links:
        inbound, _ = survey.links[flow.interface]
        flows = (flows.flow for flows in survey.admitted(flow, inbound.source) if flows)
        wanted = (other for other in flows if capture is NO_CAPTURE or survey.meets(capture, other))
        yield from (_ask(survey, other, capture) for other in islice(wanted, 1))


def _without_hairpin(survey: Survey, entry: Answer) -> Iterator[Answer]:
    """Repeat a forwarded connection from the server's own network, if the reply then misses this host."""
    link = entry.first.link
    if entry.result == "works" and entry.first.redirected and link in survey.links:
        inbound, _ = survey.links[link]
        flow = replace(
            inbound.flow, transport=entry.flow.transport, destination=entry.flow.destination, port=entry.flow.port
        )
        hairpin = _ask(survey, flow, entry.question.capture)
        if survey.system.is_answered_directly(flow, hairpin.first):
            yield hairpin


def _search(survey: Survey, capture: Capture, flows: FlowClass) -> list[Answer]:
    """Follow the classes that meet a capture's conditions. One is enough for a rule that leads to no proxy."""
    answers: list[Answer] = []
    is_captured = False
    for flow_class in survey.matching(capture, flows, max(MAX_SEARCHED // survey.cost, MAX_JUDGED)):
        if (
            is_captured
            and contains(flow_class.source, survey.system.remote + 1)
            and flow_class.flow.source != flows.flow.source
        ):
            continue  # rules that are written for certain clients needn't work for all others
        entry = _ask(survey, flow_class.flow, capture)
        if len(answers) < MAX_JUDGED or entry.question.hop:
            answers.append(entry)
        is_captured |= entry.question.hop is not None
        if len(answers) >= MAX_JUDGED if is_captured else capture.purpose != "proxy":
            break
    return answers


def _by_port(system: System, flows: FlowClass) -> Iterator[FlowClass]:
    """Yield the class with the ports of applications first, and with those of the proxy last."""
    reserved = {TUNNEL_PORT, *system.proxy_ports}
    if system.routing.is_local(flows.flow.destination):
        if served := _served_ports(system, flows.flow):
            yield flows._replace(flow=replace(flows.flow, port=served[0]), port=_as_ranges(served))
        reserved.update(socket.port for socket in system.sockets if socket.transport == flows.flow.transport)
    taken, free = divide(flows.port, _as_ranges(reserved))
    yield from (flows._replace(port=ports) for ports in (free, taken) if ports)


def _as_ranges(numbers: Iterable[int]) -> Ranges:
    return merge_ranges((number, number) for number in numbers)


def _served_ports(system: System, flow: Flow) -> list[int]:
    sockets = sorted(application_sockets(system)[:MAX_LISTENERS], key=system.is_on_loopback)
    return [socket.port for socket in sockets if socket.transport == flow.transport]


def _variants(survey: Survey, capture: Capture, question: Question) -> Iterator[Answer]:
    """Vary a captured connection in what the rules don't tell apart: its listener, or the program that opens it."""
    system = survey.system
    flow = question.flow
    served = _served_ports(system, flow) if question.direction == "inbound" else []
    variants: dict[Flow, Process | None] = {replace(flow, port=port): None for port in served or [443]}
    if question.direction == "outbound":
        owners = dict.fromkeys(socket.process for socket in application_sockets(system) if socket.transport == "tcp")
        variants |= {sent_by(system, flow, owner): owner for owner in islice(filter(None, owners), MAX_PROGRAMS)}
    yield from (
        _ask(survey, variant, capture, sender) for variant, sender in variants.items() if survey.meets(capture, variant)
    )
    if question.direction == "inbound" and flow.transport == "tcp":
        yield _ask(survey, system.outbound_flow("tcp", flow.destination, flow.port))


def _clients(survey: Survey, capture: Capture) -> Iterator[FlowClass]:
    """Yield the traffic that a capture may be meant for."""
    roots = _local(survey, capture) if capture.last.hook == "OUTPUT" else _arriving(survey, capture)
    for flows, transport in product(roots, ("tcp", "udp")):
        yield flows._replace(flow=replace(flows.flow, transport=transport))


def _local(survey: Survey, capture: Capture) -> Iterator[FlowClass]:
    uid = _owner(survey.system, capture, "uid")
    gid = _owner(survey.system, capture, "gid")
    for sender in survey.senders:
        if sender.flow.uid == sender.flow.gid == APPLICATION_ID:
            yield FlowClass(replace(sender.flow, uid=uid, gid=gid, port=80), sender.sources, sender.servers, ALL_PORTS)


def _owner(system: System, capture: Capture, field: str) -> int:
    for match in capture.requires(Owner):
        if match.field == field and not contains(match.ranges, APPLICATION_ID):
            return match.ranges[0][0]
    proxy_ids = {getattr(proxy, field) for proxy in system.proxies}
    others = (number for name, number in system.selected_owners if name == field and number not in proxy_ids)
    return next(others, APPLICATION_ID)


def _arriving(survey: Survey, capture: Capture) -> Iterator[FlowClass]:
    system = survey.system
    tests = [match for match in of_kind(capture.matches, Interface) if match.direction == "in"]
    links = [
        link
        for link in survey.links
        if all(InterfaceNames(match.names).build_test()(link) != match.negated for match in tests)
    ]
    # Clients of a gateway are not on its uplink, unless it has no other interface.
    inner_links = [link for link in links if link != system.uplink] or links
    is_for_guests = system.is_pod and bool(required(tests, Interface))
    mac = next((match.address for match in capture.requires(FromMac)), None)
    for link in links:
        inbound, forwarded = (
            flows._replace(flow=replace(flows.flow, mark=_foreign_mark(system, capture), mac=mac))
            for flows in survey.links[link]
        )
        if not is_for_guests:
            yield inbound
        if is_for_guests if system.is_pod else link in inner_links and _may_forward(system, capture, inbound):
            yield forwarded


def _may_forward(system: System, capture: Capture, inbound: FlowClass) -> bool:
    has_tproxy = bool(system.delivery_marks) and not system.return_marks  # it needs no forwarding
    tests = (match for match in of_kind(capture.matches, Address) if match.side == "destination")
    spares_host = any(contains(match.ranges, inbound.flow.destination) == match.negated for match in tests)
    return system.is_forwarding or len(system.addresses) > 1 or has_tproxy or spares_host


def _foreign_mark(system: System, capture: Capture) -> int:
    """Return the mark that a capture needs and no rule sets. An eBPF program or tc may set it."""
    for match in capture.requires(HasMark):
        setters = of_kind((target for rule in system.general_rules for target in targets(rule)), SetMark)
        return 0 if any(setter.number & match.mask in match.numbers for setter in setters) else match.numbers[0]
    return 0


def _for_listeners(survey: Survey) -> Iterator[Answer]:
    system = survey.system
    applications = set(application_sockets(system))
    if not system.is_live:
        return
    for socket in system.sockets[:MAX_LISTENERS]:
        address = None if is_public_in_other_family(system, socket) else socket.address
        is_for_replies = socket.transport == "udp" and socket.port >= FIRST_EPHEMERAL_PORT
        if socket.port in system.proxy_ports or (is_for_replies and socket not in applications):
            continue
        if address != socket.address:
            yield _ask(survey, system.outbound_flow("tcp", system.own_address(), socket.port))
        for inbound, _ in survey.links.values():
            server = address or inbound.flow.destination
            flow = replace(inbound.flow, transport=socket.transport, destination=server, port=socket.port)
            if not contains(inbound.destination, server):
                continue
            entry = _ask(survey, flow)
            if socket in applications or not entry.question.hop:
                yield from _admitted_client(survey, entry)
                yield entry


def _ordinary(survey: Survey) -> Iterator[Answer]:
    """Follow everyday traffic too: a rule that meshnet doesn't understand may be a capture rule."""
    system = survey.system
    for port in (80, 443, 53):
        yield _ask(survey, system.outbound_flow("udp" if port == 53 else "tcp", system.remote, port))
    for link, (inbound, forwarded) in islice(survey.links.items(), 2):
        is_router = system.is_forwarding and system.uplink != link
        is_gateway = is_router and system.is_live and system.has_pass("gateway")
        for entry in (_ask(survey, inbound.flow), _ask(survey, forwarded.flow)):
            if entry.first.end == "undecided" or (is_gateway and entry.question.is_misdirected):
                yield entry
        if is_router and system.captures:
            yield _ask(survey, replace(forwarded.flow, transport="udp", port=123))


def _for_source_nat(survey: Survey) -> Iterator[Answer]:
    """Source NAT shows that the clients that it selects are meant to be routed."""
    system = survey.system
    uplink = survey.system.uplink
    if not system.is_live or not uplink:
        return
    hops = (Hop("POSTROUTING", "", "", 0, rule, "", 0) for rule in system.general_rules)
    for hop in islice(filter(changes_source, hops), MAX_INTERFACES):
        if not (system.is_forwarding or any(match.side == "source" for match in of_kind(conditions(hop), Address))):
            continue
        capture = Capture("share", (hop,))
        for _, forwarded in (flows for link, flows in survey.links.items() if not system.is_uplink(link)):
            client = forwarded.flow.source
            web = FlowClass(replace(forwarded.flow, port=443), ((client, client),), forwarded.destination, ALL_PORTS)
            flows = (flow_class.flow for flow_class in survey.matching(capture, web, MAX_JUDGED))
            answers = (_ask(survey, flow, capture) for flow in flows if system.egress(flow.destination) == uplink)
            routed = (entry for entry in answers if not entry.question.hop)
            for first in islice(routed, 1):
                yield first
                if first.is_refused:  # port 443 is made up, and the firewall may be meant to pass only others
                    yield from islice((entry for entry in routed if entry.result == "works"), 1)
                    yield from _admitted_client(survey, first)


def _lost_replies(survey: Survey) -> Iterator[Answer]:
    """Yield the connections to other hosts that the map shows as dropped, although their request passes."""
    system = survey.system
    if system.snapshot.symptom or not system.is_live:
        return
    classes = survey.classes([group for group in survey.groups if group.target == "other hosts"])
    answers = (survey.ask(flows.flow) for _, flows in classes if flows)
    direct = (entry for entry in answers if not entry.question.hop)  # the others are found by their capture
    yield from islice((entry for entry in direct if loses_replies(system, entry)), MAX_JUDGED)
