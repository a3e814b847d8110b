"""What the simulator says of a row ahead of it: from the rules' text and the sidecar's conduct, without a packet.

Calls between the client, the pod and itself are predicted; what needs time, several connections or another place's
rules (a held connection, DNS, a service) is not, and has no word.
"""

from __future__ import annotations

from meshnet.diagnosis.subject import rules_from_spec
from meshnet.lab.measured import CLIENT_STEP, OWN_POD_STEP
from meshnet.lab.scenario import LOOP
from meshnet.lab.testbed import sidecar_settings
from meshnet.lab.topology import ADDRESSES, FAMILIES, PREFIX_LENGTH
from meshnet.model.cidr import Cidr, format_address, parse_address, parse_cidr
from meshnet.model.facts import Facts
from meshnet.model.flow import Flow
from meshnet.model.host import LOOPBACK_LINK, Address, Host, Link, Listener, Route, RoutingRule
from meshnet.model.marks import Mark
from meshnet.model.value import replace
from meshnet.rules.conversation import SidecarBehaviour
from meshnet.rules.iptables import parse_iptables
from meshnet.simulate.conversation import simulate_connection
from meshnet.simulate.walk import Pod

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.lab.scenario import Row, Step
    from meshnet.model.cidr import Family
    from meshnet.rules.conversation import ConversationTrace
    from meshnet.rules.trace import Trace

OUTSIDE = ("client", "node", "second-pod")
FOREIGN_TABLE, FOREIGN_MARK, FOREIGN_PRIORITY = 133, 1337, 32765
"""The policy routing of the measurements, and what ``ip rule add`` takes as a priority by itself."""


def predict_outcomes(row: Row) -> dict[str, str]:
    """The words that the simulator has for the steps of a row, by label."""
    variant = row.variant
    if variant.application.kind == "zookeeper" or not (variant.applied and (variant.spec or variant.rules)):
        return {}
    if (
        variant.sidecar.address_header != "nothing"
    ):  # the application is told by a header, which no packet's address shows
        return {}
    if variant.spec is not None and variant.spec.inbound.client_address != "connection":
        return {}
    if variant.sidecar.kind == "none" or any(key.endswith("src_valid_mark") for key, _ in variant.sysctls):
        return {}
    pod = _pod(row)
    conduct = _conduct(row)
    made = {}
    for step in variant.steps:
        flow = _flow(row, step) if step.do == "request" and step.target == "pod" else None
        if flow is not None and step.port in variant.application.ports:
            refuses = variant.sidecar.require_client_certificate and step.tls != "certificate"
            made[step.name] = _word(pod, flow, conduct, row.family, refuses=refuses)
    if variant.rules is not None and made.get(OWN_POD_STEP) == LOOP:
        made[CLIENT_STEP] = LOOP
    return {label: word for label, word in made.items() if label in row.expected}


def trace_first_packet(row: Row, step: Step) -> Trace | None:
    """The path that the first packet of a step should take; None for a step that has no single one."""
    flow = _flow(row, step)
    return _pod(row).walk(flow) if flow is not None else None


def simulate_step(row: Row, step: Step) -> ConversationTrace | None:
    """The whole conversation of a step; None for a step that isn't a call of the pod."""
    flow = _flow(row, step) if step.target == "pod" else None
    return simulate_connection(_pod(row), flow, _conduct(row)) if flow is not None else None


def _word(pod: Pod, flow: Flow, conduct: SidecarBehaviour, family: Family, *, refuses: bool) -> str:
    """``refuses``: the sidecar's inbound listener doesn't take this caller."""
    story = simulate_connection(pod, flow, conduct)
    if refuses and story.disposition == "inbound-proxy":
        return "reset"
    if story.disposition == LOOP:
        return LOOP
    return "reset" if story.app_sees is None else format_address(family, story.app_sees)


def _flow(row: Row, step: Step) -> Flow | None:
    family = row.family
    target, pod = _number(ADDRESSES[step.target][family]), _number(ADDRESSES["pod"][family])
    if step.origin in OUTSIDE and step.target == "pod":
        source = _number(ADDRESSES[step.origin][family])
        return Flow("in", family, "tcp", source, target, step.port, "eth0")
    if step.origin != "pod" or step.target not in (*OUTSIDE, "pod", "remote"):
        return None
    uid = step.uid if step.uid is not None else row.variant.application.uid or 0
    link = "lo" if step.target == "pod" else "eth0"
    return Flow("out", family, "tcp", pod, target, step.port, link, uid, uid)


def _pod(row: Row) -> Pod:
    variant, family = row.variant, row.family
    if variant.rules is not None:
        rules = parse_iptables(variant.rules.text, 4, "rules")
        wanted = variant.rules.policy_routing
        mark, table, priority = Mark(FOREIGN_MARK), FOREIGN_TABLE, FOREIGN_PRIORITY
        return Pod([rules], _host(row, [(mark, table, priority)] if wanted else [], variant.rules.route_localnet))
    spec = variant.spec
    if spec is None:
        return Pod([], _host(row, [], localnet=False))
    node = tuple(parse_cidr(ADDRESSES["node"][each]) for each in FAMILIES)
    subject = rules_from_spec(spec, (family,), facts=Facts(node=node))
    way = (spec.marks.inbound_mark, spec.routing.table, 109)
    localnet = subject.route_localnet or bool(dict(variant.sysctls).get("net/ipv4/conf/all/route_localnet", 0))
    return Pod(subject.rules, _host(row, [way], localnet), subject.proxies)


def _host(row: Row, ways: list[tuple[Mark, int, int]], localnet: bool) -> Host:
    addresses = tuple(Address(each, _number(ADDRESSES["pod"][each]), PREFIX_LENGTH[each]) for each in FAMILIES)
    routes = [Route(Cidr(each, 0, 0), "eth0") for each in FAMILIES]
    lookups = []
    for mark, table, priority in ways:
        for each in FAMILIES:
            routes.append(Route(Cidr(each, 0, 0), "lo", table, "local"))
            lookups.append(RoutingRule(each, priority, table, mark))
    loopback = replace(LOOPBACK_LINK, addresses=(*LOOPBACK_LINK.addresses, Address(6, 6, 128)))
    links = (loopback, Link("eth0", addresses, route_localnet=localnet))
    return Host(links, tuple(routes), tuple(lookups), _listeners(row), assume_listeners=False)


def _listeners(row: Row) -> tuple[Listener, ...]:
    conduct, application = _conduct(row), row.variant.application
    settings = sidecar_settings(row)
    inbound = range(settings.inbound_ports.first, settings.inbound_ports.last + 1)
    made = [
        Listener("sidecar", "tcp", port, row.family, None, conduct.transparent, conduct.uid, conduct.gid)
        for port in (*inbound, conduct.outbound_port)
    ]
    place = {"any": None, "pod": ADDRESSES["pod"][row.family], "loopback": ADDRESSES["loopback"][row.family]}
    host = place[application.listens]
    number = None if host is None else _number(host)
    return (*made, *(Listener("application", "tcp", port, row.family, number) for port in application.ports))


def _conduct(row: Row) -> SidecarBehaviour:
    settings, family = sidecar_settings(row), row.family
    loopback = settings.connect_to == "loopback"
    kept = settings.original_source
    return SidecarBehaviour(
        uid=settings.uid or 0,
        gid=settings.gid or 0,
        inbound_port=settings.inbound_ports.first,
        outbound_port=settings.outbound_port,
        transparent=settings.transparent,
        connect_to=(_number(ADDRESSES["loopback"][family]), 80) if loopback else None,
        bind=None if kept or loopback else _number(settings.passthrough(family)),
        uses_client_address=kept,
        mark=settings.inbound_mark if kept else 0,
    )


def _number(host: str) -> int:
    return parse_address(host)[1]
