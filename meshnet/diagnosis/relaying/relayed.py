"""Ask the policy whether the proxy would carry any of a class of flows: by address, by name, or as a lookup."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import cast

from meshnet.core.model.cidr import LOCALHOST, Cidr
from meshnet.core.model.confinement import confinement
from meshnet.core.model.decision import TRANSPORTS, Verdict, decide, decide_answer, decide_query, leaves_to_kernel
from meshnet.core.model.flow import Flow
from meshnet.core.model.host_spec import HostSpec
from meshnet.core.model.name_policy import Address, NameRule, SenderGroup, Treatment
from meshnet.core.model.names import matches_interface
from meshnet.core.model.own_proxy import DNS_PORT
from meshnet.core.model.ports import Transport
from meshnet.core.model.value import replace
from meshnet.diagnosis.relaying.firewall import RANGES_PER_STEP, Firewall, ranges_of
from meshnet.simulate.classes import FlowClass, Test, explore

ALLOWED_NAME = "allowed.invalid"
UNLISTED_NAME = "unlisted.invalid"
MAX_CLASSES = 100_000


class Relay:
    """One spec's proxy, for one group. A name can have any address, so each rule's domains become one sample name."""

    def __init__(self, spec: HostSpec, group: SenderGroup, resolvers: Collection[Cidr]) -> None:
        self._spec = spec
        self._resolvers = resolvers
        self._names = [ALLOWED_NAME, UNLISTED_NAME]
        own, *others = (tuple(map(self._with_sample_name, rules)) for rules in (group.rules, *group.others))
        self._group = replace(group, rules=own, others=tuple(others))
        self._in_kernel = replace(group, rules=(), others=tuple(spec.rules for spec in group.specs if spec.looks_up))

    def example(self, firewall: Firewall, flows: FlowClass, link: str) -> Flow | None:
        """Return one of the flows that the proxy would carry, if there is one. They leave through ``link``."""
        family = firewall.family
        rules = [rule for spec in self._group.specs for rule in spec.rules]
        places = [ranges_of([cidr]) for cidr in self._resolvers if cidr.family == family]
        places += [rule.destinations.listed.ranges(family) for rule in rules if rule.lists_addresses]
        ports = [((DNS_PORT, DNS_PORT),), *(rule.ports for rule in rules if rule.ports)]

        def tests(flow: Flow) -> Iterator[Test]:
            firewall.spend(len(rules) * len(self._names) + sum(map(len, places)) // RANGES_PER_STEP)
            yield from (Test(("destination",), flow.destination, ranges) for ranges in places)
            yield from (Test(("port",), flow.port, ranges) for ranges in ports)

        samples = (part.flow for part in explore(flows, tests, MAX_CLASSES) if part)
        return next((flow for flow in samples if any(self._entrances(firewall, flow, link))), None)

    def _with_sample_name(self, rule: NameRule) -> NameRule:
        if not rule.domains or rule.lists(["*"]):
            return rule
        self._names.append(name := f"rule{len(self._names)}.invalid")
        return replace(rule, domains=frozenset([name] if rule.refuses else [name, ALLOWED_NAME]))

    def _entrances(self, firewall: Firewall, flow: Flow, link: str) -> Iterator[bool]:
        """Yield, for each way to make the proxy send this flow, whether the firewall lets the sender use it."""
        address = firewall.locate(flow.destination)
        port = self._group.port
        transport = cast(Transport, flow.transport)
        uses_names = self._group.uses_names
        if uses_names and flow.port == DNS_PORT and self._asks(address, transport, link):
            yield firewall.admits_to_proxy(flow, port)
            if self._is_host_resolver(address):
                elsewhere = firewall.remote if flow.interface else LOCALHOST[flow.family].network
                for query in (replace(flow, destination=elsewhere, transport=transport) for transport in TRANSPORTS):
                    yield firewall.admits_to_proxy(query, port) or firewall.admits_other_family(query, port)
        if self._relays(None, address, flow.port, transport, link):
            yield firewall.admits_to_proxy(flow, port)
        names = (name for name in self._names if uses_names and self._is_synthetic(name, address))
        if any(self._relays(name, address, flow.port, transport, link) for name in names):
            synthetic = self._spec.names.cidrs[flow.family == 6].network + 1
            yield firewall.admits_to_proxy(replace(flow, destination=synthetic), port)
            yield firewall.admits_other_family(flow, port)  # a name may have only this family

    def _is_host_resolver(self, address: Address) -> bool:
        return any(cidr.contains(address.family, address.number) for cidr in self._resolvers)

    def _asks(self, resolver: Address, transport: Transport, link: str) -> bool:
        """The host's resolver stands in for one that the sender may not reach, unless the kernel refuses the query."""
        is_the_hosts = self._is_host_resolver(resolver)
        if resolver.place == "link" and not is_the_hosts:  # only a cloud has one there, and its hosts use it
            return False
        decision = decide(self._in_kernel if is_the_hosts else self._group, None, resolver, DNS_PORT, transport)
        may_leave = self._may_leave(None, (resolver, transport, DNS_PORT), link, is_indirect=True)
        return decision.verdict is not Verdict.REJECT and may_leave

    def _is_synthetic(self, name: str, address: Address) -> bool:
        treatment = decide_query(self._group, name).treatment
        if treatment is Treatment.FORWARD_IF_DIRECT and self._group.admits:
            return decide_answer(self._group, name, address).verdict is Verdict.RELAY
        if treatment is Treatment.FORWARD_IF_DIRECT:
            return not leaves_to_kernel(self._group, address)
        return treatment in (Treatment.LOOK_UP, Treatment.UPSTREAM)

    def _relays(self, name: str | None, address: Address, port: int, transport: Transport, link: str) -> bool:
        decision = decide(self._group, name, address, port, transport, address.family)
        is_on_another_host = bool(decision.via) and address.place != "remote"
        if decision.verdict is not Verdict.RELAY or is_on_another_host:
            return False
        upstreams = [self._spec.upstream(via) for via in decision.rule.upstreams] if decision.rule else []
        is_carried = (
            transport == "tcp"
            or not upstreams
            or any(upstream is None or upstream.carries_udp for upstream in upstreams)
        )
        return is_carried and self._may_leave(name, (address, transport, port), link, is_indirect=False)

    def _may_leave(
        self, name: str | None, target: tuple[Address, Transport, int], link: str, *, is_indirect: bool
    ) -> bool:
        confined = confinement(self._group, name, is_indirect=is_indirect)
        limits = confined.limits(*target) if confined else []
        return all(any(matches_interface(rule.interfaces, link) for rule in bound) for bound in limits)
