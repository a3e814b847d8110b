"""Let ``explain`` and ``doctor`` take a name as the destination, by finding the address that the sender would get."""

from __future__ import annotations

import dataclasses
import socket
from collections.abc import Callable, Sequence

from meshnet.core.kernel.netlink.rtnetlink import route_to
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.cidr import Family, format_address, parse_address
from meshnet.core.model.decision import decide_answer
from meshnet.core.model.errors import UsageError
from meshnet.core.model.facts import Facts
from meshnet.core.model.flow import Flow
from meshnet.core.model.host_spec import AnySpec
from meshnet.core.model.name_policy import Address
from meshnet.core.model.observed.symptom import Symptom
from meshnet.core.model.value import replace
from meshnet.diagnosis.assumed_admission import Admission
from meshnet.diagnosis.by_name import NameRoute, NameVerdict, route_name
from meshnet.diagnosis.doctor.report import Diagnosis, Finding
from meshnet.diagnosis.explain.explanation import Explanation
from meshnet.diagnosis.packet import DEFAULT_SERVER, Packet
from meshnet.diagnosis.snapshot import Snapshot
from meshnet.diagnosis.subject import LoadedRules
from meshnet.host.admitted import change_admitted
from meshnet.host.facts import local_facts
from meshnet.host.store import read_store
from meshnet.host.stored_facts import stored_facts
from meshnet.proxy.dns.admissions import Element, elements_for
from meshnet.proxy.dns.synthetic_addresses import NameTable
from meshnet.proxy.local_addresses import locate
from meshnet.service.supervisor.name_tables import open_table, table_key

Specs = Sequence[tuple[AnySpec, Facts]]
NAME_REJECTED = "name-rejected"


def applied_specs(namespace: Namespace) -> Specs:
    return [(entry.spec, stored_facts(namespace, entry)) for entry in read_store(namespace).specs]


def specs_of(source: LoadedRules | Snapshot, name: str) -> Specs:
    """Return the spec that rules were compiled from. Raises UsageError for saved rules, which hold no names."""
    if isinstance(source, Snapshot) or source.spec is None:
        raise UsageError(f"saved rules don't say what happens to the name {name}", "pass an address, or the spec")
    return [(source.spec, local_facts(source.spec))]


def explain_name(packet: Packet, specs: Specs, explain: Callable[..., Explanation]) -> Explanation:
    """Explain the packet that the sender would send after its lookup. No name is looked up.

    ``explain`` takes a packet, and optionally an Admission.
    """
    name, family = packet.name, packet.family
    explanation = explain(replace(packet, name="", dst=DEFAULT_SERVER[family]))
    route = route_name(specs, explanation.flow, name)
    if route.admitting is not None:
        example = Address(*parse_address(DEFAULT_SERVER[family]))
        admission = _admission(elements_for(decide_answer(route.admitting, name, example), example), example)
        explanation = explain(replace(packet, name="", dst=DEFAULT_SERVER[family]), admission)
    if route.synthetic is None:
        note = f"{name} is not looked up, and is assumed to have the address {DEFAULT_SERVER[family]}"
        return dataclasses.replace(explanation, by_name=route.verdict, notes=(*explanation.notes, note))
    address = NameTable(cidrs=route.synthetic, key=table_key()).assign_addresses(name)[family == 6]
    explanation = dataclasses.replace(explain(replace(packet, name="", dst=address)), by_name=route.verdict)
    if route.verdict.result == "rejected" and explanation.result.endswith("-proxy"):
        return dataclasses.replace(explanation, result="rejected", summary=route.verdict.summary)
    return explanation


def with_address(
    symptom: Symptom, name: str, specs: Specs, namespace: Namespace | None, *, assigns: bool = False
) -> tuple[Symptom, NameVerdict]:
    """Return the symptom with the address that its client gets for a name. Raises UsageError if it has none.

    Only a name that the rules would pass on is looked up. With ``assigns``, the proxy learns a synthetic address.
    """
    route = route_name(specs, _flow(symptom, namespace), name)
    address = _address(route, symptom.family, namespace, assigns=assigns)
    return dataclasses.replace(symptom, destination=parse_address(address)[1]), route.verdict


def admission_for(
    symptom: Symptom, name: str, specs: Specs, namespace: Namespace | None, *, admits: bool = False
) -> Admission:
    """Return what the client's lookup would admit, given the result of ``with_address``. With ``admits``, do so."""
    group = route_name(specs, _flow(symptom, namespace), name).admitting
    if group is None:
        return Admission()
    address = Address(symptom.family, symptom.destination)
    if namespace is not None:
        with namespace.entered():
            address = locate(format_address(address.family, address.number))
    elements = elements_for(decide_answer(group, name, address), address)
    if admits and namespace is not None:
        change_admitted(namespace, lambda admissions: admissions.admit(name, elements, 0))
    return _admission(elements, address)


def _admission(elements: Sequence[Element], address: Address) -> Admission:
    return Admission(frozenset(element.set_name for element in elements), address.number)


def _flow(symptom: Symptom, namespace: Namespace | None) -> Flow:
    ends = (symptom.family, symptom.transport, symptom.source or 0, symptom.destination)
    if symptom.source is None:
        return Flow("out", *ends, port=symptom.port, interface="eth0", uid=symptom.uid, gid=symptom.gid)
    if namespace is None:
        raise UsageError("only a live host knows this client's interface", "use `meshnet explain` with --iface")
    with namespace.entered():
        route = route_to(symptom.family, symptom.source)
    interface = (route and route.device) or "eth0"
    return Flow("in", *ends, port=symptom.port, interface=interface, forwarded=True, mac=symptom.source_mac)


def _address(route: NameRoute, family: Family, namespace: Namespace | None, *, assigns: bool) -> str:
    name = route.verdict.name
    if route.synthetic is not None:
        fd = None if namespace is None else open_table(namespace, route.synthetic, creates=False)
        table = NameTable(cidrs=route.synthetic, fd=fd, key=table_key())
        return (table.assign_addresses if assigns else table.expected_addresses)(name)[family == 6]
    if namespace is None:
        return DEFAULT_SERVER[family]
    try:
        with namespace.entered():
            entries = socket.getaddrinfo(name, None, socket.AF_INET6 if family == 6 else socket.AF_INET)
    except OSError as error:
        raise UsageError(
            f"cannot find an IPv{family} address of {name}: {error.strerror}", "pass its address"
        ) from None
    return format_address(*parse_address(str(entries[0][4][0]).partition("%")[0]))


def with_verdict(diagnosis: Diagnosis, verdict: NameVerdict | None) -> Diagnosis:
    """Add what the proxy does with the name, which the kernel's rules don't show."""
    if verdict is None:
        return diagnosis
    diagnosis = dataclasses.replace(diagnosis, by_name=verdict)
    if verdict.result != "rejected":
        return diagnosis
    fix = "if it should be reachable, list it in an earlier rule with action: proxy. That opens the confinement for it"
    finding = Finding(NAME_REJECTED, None, verdict.summary, (), fix)
    checked = tuple(dataclasses.replace(path, result="fails") for path in diagnosis.checked)
    return dataclasses.replace(diagnosis, findings=(finding, *diagnosis.findings), checked=checked)
