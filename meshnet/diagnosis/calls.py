"""The calls that a pod with a sidecar has to carry, one of each kind that its rules tell apart, followed to their end.

Kinds are by the port that is called: the client's call, the pod's own call to itself (a readiness check), and the
application's and the sidecar's calls to a server outside.
"""

from __future__ import annotations

from meshnet.model.cidr import ADDRESS_BITS, parse_address
from meshnet.model.flow import Flow
from meshnet.model.host import Listener
from meshnet.model.value import replace, value
from meshnet.simulate import space
from meshnet.simulate.compare import REMOTE_ADDRESS
from meshnet.simulate.conversation import simulate_connection
from meshnet.simulate.merge import merge_similar_rules
from meshnet.simulate.routing import Routing
from meshnet.simulate.walk import Pod

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from meshnet.diagnosis.patient import Patient
    from meshnet.model.flow import FlowTransport
    from meshnet.model.host import Host, Link
    from meshnet.rules.conversation import ConversationTrace, SidecarBehaviour
    from meshnet.rules.trace import Trace

TUNNEL = 15008
"""Where a sidecar takes what is already wrapped in TLS of its own; nobody else calls it."""


@value
class Told:
    """A call and its story; ``setting`` is what was assumed of the namespace, if anything."""

    flow: Flow
    sidecar: SidecarBehaviour
    setting: str
    story: ConversationTrace


@value
class Own:
    """The first packet of a call that the sidecar makes for itself."""

    flow: Flow
    sidecar: SidecarBehaviour
    setting: str
    trace: Trace


def stories(patient: Patient) -> Iterator[Told]:
    """Every kind of call that begins at a client or at the application."""
    for setting, host in patient.hosts:
        for sidecar in patient.sidecars:
            pod = _pod(patient, host, sidecar)
            for flow in (*_inward(patient, host, sidecar), *_outward(patient, host, sidecar)):
                yield Told(flow, sidecar, setting, simulate_connection(pod, flow, sidecar))


def own_calls(patient: Patient) -> Iterator[Own]:
    """What the sidecar sends to servers outside, its queries among it."""
    for setting, host in patient.hosts:
        for sidecar in patient.sidecars:
            pod = _pod(patient, host, sidecar)
            for flow in _from_sidecar(patient, host, sidecar):
                yield Own(flow, sidecar, setting, pod.walk(flow))


def _pod(patient: Patient, host: Host, sidecar: SidecarBehaviour) -> Pod:
    listeners = tuple(
        Listener("sidecar", "tcp", port, None, None, sidecar.transparent, sidecar.uid, sidecar.gid)
        for port in (sidecar.inbound_port, sidecar.outbound_port)
    )
    return Pod([patient.rules], replace(host, listeners=listeners), patient.proxies)


def _questions(patient: Patient, host: Host) -> space.MatchedValues:
    """Of the rules with long lists as sets: a thousand exclusions are one kind of call."""
    return space.MatchedValues([merge_similar_rules(patient.rules)], host, patient.rules.family)


def _ports(patient: Patient, questions: space.MatchedValues, sidecar: SidecarBehaviour) -> list[int]:
    """One of each kind, but for the sidecar's own: who calls those is turned away by the sidecar, and not by rules."""
    proxies = patient.proxies
    own = {sidecar.inbound_port, sidecar.outbound_port, proxies.outbound, proxies.udp, proxies.dns, TUNNEL}
    found = questions.ports("port", (80, 443, 53)).values
    return [port for port in found if port and port not in own and not proxies.inbound.covers(port)]


def _inward(patient: Patient, host: Host, sidecar: SidecarBehaviour) -> Iterator[Flow]:
    family = patient.rules.family
    questions = _questions(patient, host)
    uid, gid = questions.ids("uid")[0], questions.ids("gid")[0]
    ports = _ports(patient, questions, sidecar)
    for link in _links(patient, host):
        mine = link.primary_address(family)
        client = _neighbour(link, patient)
        assert mine is not None
        for port in ports:
            if client is not None:
                yield Flow("in", family, "tcp", client, mine, port, link.name)
            yield Flow("out", family, "tcp", mine, mine, port, "lo", uid, gid)


def _links(patient: Patient, host: Host) -> Iterator[Link]:
    for link in host.links:
        first = link.primary_address(patient.rules.family)
        if link.name != "lo" and first is not None and not _is_link_local(patient, first):
            yield link


def _is_link_local(patient: Patient, address: int) -> bool:
    return patient.rules.family == 6 and address >> 118 == 0xFE80 >> 6


def _neighbour(link: Link, patient: Patient) -> int | None:
    """Another address of the link's network: a client whose answers have a route in any namespace."""
    for item in link.addresses:
        if item.family == patient.rules.family and ADDRESS_BITS[item.family] - item.prefix >= 2:
            low = item.number >> (ADDRESS_BITS[item.family] - item.prefix) << (ADDRESS_BITS[item.family] - item.prefix)
            return low + 1 if item.number != low + 1 else low + 2
    return None


def _outward(patient: Patient, host: Host, sidecar: SidecarBehaviour) -> Iterator[Flow]:
    questions = _questions(patient, host)
    uid, gid = questions.ids("uid")[0], questions.ids("gid")[0]
    for to, mine in _remotes(patient, host, questions):
        for port in _ports(patient, questions, sidecar):
            yield Flow("out", patient.rules.family, "tcp", mine, to, port, "eth0", uid, gid)


def _from_sidecar(patient: Patient, host: Host, sidecar: SidecarBehaviour) -> Iterator[Flow]:
    family, questions = patient.rules.family, _questions(patient, host)
    transports: tuple[FlowTransport, ...] = ("tcp", "udp")
    for to, mine in _remotes(patient, host, questions):
        for transport in transports:
            for port in _ports(patient, questions, sidecar):
                ids, groups = (sidecar.uid, sidecar.gid), sidecar.groups
                mark = sidecar.default_mark
                yield Flow("out", family, transport, mine, to, port, "eth0", *ids, mark, 40000, groups)


def _remotes(patient: Patient, host: Host, questions: space.MatchedValues) -> Iterator[tuple[int, int]]:
    """Servers outside, one of each kind, with the address that the pod calls them from."""
    family = patient.rules.family
    routing = Routing(host, family)
    for to in questions.addresses("destination", (parse_address(REMOTE_ADDRESS[family])[1],)).values:
        found = routing.find(to, 0, 0, "lo")
        if found is None or found.kind != "unicast" or found.link == "lo" or routing.is_loopback(to):
            continue
        if routing.address_type(to) != "UNICAST":
            continue
        mine = routing.default_source(to, 0, 0)
        if mine is not None:
            yield to, mine
