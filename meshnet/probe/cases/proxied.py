"""Generate the dry runs for a group of senders of meshnet's own proxy, each with what the specs predict."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import NamedTuple, cast

from meshnet.core.model.cidr import Cidr, format_address
from meshnet.core.model.confinement import confinement
from meshnet.core.model.decision import TRANSPORTS, Verdict, decide, decide_query
from meshnet.core.model.flow import Flow
from meshnet.core.model.hostname import join_host_port, normalise_host_name
from meshnet.core.model.name_policy import Address, Domains, DomainUnion, NameRule, Rules, SenderGroup, Treatment
from meshnet.core.model.own_proxy import DNS_PORT, Upstream
from meshnet.core.model.ports import MAX_PORT, Transport
from meshnet.core.model.proxy_address import parse_proxy_url
from meshnet.core.model.value import replace
from meshnet.probe.cases.samples import sample
from meshnet.probe.traffic.veths import first_outside_address
from meshnet.proxy.original_destination import literal_endpoint
from meshnet.proxy.wire.dry_run import DIRECT, REJECTED, Question, list_digest

UNLISTED_NAME = "probe.meshnet.example"
USUAL_PORT = 443
SAMPLED_PATTERNS = 4
SAMPLED_RANGES = 2
TREATMENTS = {
    Treatment.FORWARD.name: "passed on",
    Treatment.FORWARD_IF_DIRECT.name: "real address",
    Treatment.LOOK_UP.name: "synthetic address",
    Treatment.UPSTREAM.name: "left to the upstream",
    Treatment.REJECT.name: REJECTED,
}


class DryRun(NamedTuple):
    """A question for the running proxy, and its predicted answer.

    ``rule`` predicts the ``route``. The onward socket must be on an interface of each of the ``limits``.

    ``via`` is the route's upstream, which may be skipped for a socket on one of ``direct_through``.
    """

    title: str
    flow: Flow
    question: Question
    rule: NameRule | None
    route: str
    limits: Sequence[Rules] = ()
    via: str = ""
    direct_through: tuple[str, ...] = ()


class GroupCases:
    """Generates the dry runs for one group of senders.

    ``flows`` are probes of one family that the kernel has sent to the group's port.
    """

    def __init__(
        self,
        group: SenderGroup,
        flows: Sequence[Flow],
        upstreams: Mapping[str, Upstream],
        synthetic: Sequence[Cidr],
        locate: Callable[[str], Address],
    ) -> None:
        self._group = group
        self._upstreams = upstreams
        self._synthetic = synthetic
        self._locate = locate
        self._flows = flows
        self._family = flows[0].family
        self._base = replace(
            flows[0], destination=first_outside_address(self._family), transport="tcp", port=USUAL_PORT
        )
        self._rules = [rule for spec in group.specs for rule in spec.rules]

    def dry_runs(self) -> list[DryRun]:
        """Return the group's dry runs, without duplicates."""
        runs = list(self._by_address())
        if self._group.uses_names:
            runs += self._by_name()
        by_title = {run.title: run for run in runs}
        return list(by_title.values())

    def _by_address(self) -> Iterator[DryRun]:
        for flow in self._flows:
            is_query = flow.port == DNS_PORT and self._group.uses_names
            if self._is_real(flow.destination) and not is_query:
                yield from self._connection(flow, "")

    def _by_name(self) -> Iterator[DryRun]:
        for rule in self._group.rules_with_domains:
            question = _question(self._group, self._base)._replace(rule=rule.label)
            yield DryRun(
                f"every domain of {rule.label}", self._base, question, rule, list_digest(self._group, rule.label)
            )
        name_by_route: dict[str, tuple[str, Flow]] = {}
        for rule in self._rules:
            for name in (*_sample_names(rule.domains), UNLISTED_NAME):
                yield self._lookup(name)
                for flow in self._uses(rule):
                    for run in self._connection(flow, name):
                        name_by_route.setdefault(run.route, (name, run.flow))
                        yield run
        name_by_route.pop(REJECTED, None)
        for name, flow in name_by_route.values():
            yield from self._with_listed_addresses(name, flow)

    def _uses(self, rule: NameRule) -> Iterator[Flow]:
        """Yield a flow for a port of the rule and for the next one outside it, over both transports."""
        ports = [USUAL_PORT]
        if rule.ports:
            first, last = rule.ports[0]
            ports = [first, last % MAX_PORT + 1]  # 65535 is followed by 1
        for port in ports:
            for transport in TRANSPORTS:
                yield replace(self._base, transport=transport, port=port)

    def _with_listed_addresses(self, name: str, flow: Flow) -> Iterator[DryRun]:
        """Give an allowed name the addresses that rules list, as its owner could."""
        for rule in self._rules:
            port = rule.ports[0][0] if rule.ports else flow.port
            for first, last in sample(rule.destinations.listed.ranges(self._family), SAMPLED_RANGES):
                address = (first + last) // 2
                if self._is_real(address):
                    yield from self._connection(replace(flow, destination=address, port=port), name)

    def _is_real(self, address: int) -> bool:
        """Return whether an address is neither synthetic nor an IPv4 address in IPv6 form."""
        is_mapped = address >> 32 == 0xFFFF
        return not is_mapped and not any(cidr.contains(self._family, address) for cidr in self._synthetic)

    def _lookup(self, name: str) -> DryRun:
        flow = replace(self._base, transport="udp", port=DNS_PORT)
        decision = decide_query(self._group, name)
        question = _question(self._group, flow)._replace(name=name, is_lookup=True)
        limits = self._limits(name, question.address, "udp", DNS_PORT, is_indirect=True)
        return DryRun(f"lookup of {name}", flow, question, decision.rule, TREATMENTS[decision.treatment.name], limits)

    def _connection(self, flow: Flow, name: str) -> Iterator[DryRun]:
        """Yield the dry run, unless such a connection never gets as far as the proxy's routing."""
        group = self._group
        question = _question(self._group, flow)._replace(name=name)
        if name and decide_query(group, name).treatment is Treatment.FORWARD:
            return
        address = self._locate(question.address)
        use = (flow.port, question.transport, flow.family)
        decision = decide(group, name, None, *use) if name else decide(group, None, address, *use)
        is_direct = decision.verdict is Verdict.RELAY and not decision.via
        if name and (is_direct or decision.verdict is Verdict.LOOK_UP):
            decision = decide(group, name, address, *use)
        title = f"{flow.transport.upper()} to {join_host_port(name or question.address, flow.port)}"
        if name and flow.destination != self._base.destination:
            title += f" at {question.address}"
        if decision.verdict is Verdict.REJECT:
            yield DryRun(title, flow, question, decision.rule, REJECTED)
        elif decision.verdict is Verdict.KERNEL:  # a temporary address of the probes, which this host no longer has
            return
        elif not decision.via:
            limits = self._limits(name, question.address, question.transport, flow.port, is_indirect=False)
            yield DryRun(title, flow, question, decision.rule, DIRECT, limits)
        elif via := self._first_upstream(decision.rule, question.transport):
            url = parse_proxy_url(self._upstreams[via].url)
            has_address = literal_endpoint(url.host, url.port) is not None
            limits = []
            if has_address:
                limits = self._limits(name, url.host, "tcp", url.port, is_indirect=True, confining=decision.confining)
            yield DryRun(title, flow, question, decision.rule, f"via {url}", limits, via, decision.direct_through)

    def _first_upstream(self, rule: NameRule | None, transport: Transport) -> str:
        """Return the first of a rule's upstreams that can carry a transport, or ""."""
        if rule is None:
            return ""
        for name in rule.upstreams:
            if transport == "tcp" or self._upstreams[name].carries_udp:
                return name
        return ""

    def _limits(
        self, name: str, host: str, transport: Transport, port: int, *, is_indirect: bool, confining: Rules = ()
    ) -> list[Rules]:
        confined = confinement(self._group, name, is_indirect=is_indirect, confining=confining)
        address = self._locate(host)
        if not confined or address.place == "own":
            return []
        return confined.limits(address, transport, port)


def _question(group: SenderGroup, flow: Flow) -> Question:
    assert flow.transport != "icmp"
    client = format_address(flow.family, flow.source)
    address = format_address(flow.family, flow.destination)
    arrival = "" if group.is_local else flow.interface
    return Question(group.port, client, flow.uid or 0, arrival, address, flow.port, flow.transport)


def _sample_names(domains: Domains) -> Iterator[str]:
    """Yield, for a few patterns, the name itself, one below it, and one that merely ends like it."""
    for pattern in _sample_patterns(domains):
        name = pattern.partition(":")[0].removeprefix("*.")
        yield from filter(None, map(normalise_host_name, (name, f"probe.{name}", f"not-{name}")))


def _sample_patterns(domains: Domains) -> Iterable[str]:
    if isinstance(domains, DomainUnion):
        return [pattern for part in domains.parts for pattern in _sample_patterns(part)]
    if isinstance(domains, frozenset):
        return sample(sorted(domains), SAMPLED_PATTERNS)
    return islice(cast("Iterable[str]", domains), SAMPLED_PATTERNS)
