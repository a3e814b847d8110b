"""Compare a namespace with its stored specs, and read its listeners and counters. Nothing is changed."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from meshnet.core.compiler.intent.own_proxy import NAMES_ORIGIN
from meshnet.core.compiler.passes.captures import ACTIONS, decision_id
from meshnet.core.compiler.pipeline import compile_specs
from meshnet.core.compiler.summary import summarise
from meshnet.core.kernel.host_signs import may_be_host
from meshnet.core.kernel.netlink.sockets import read_listeners
from meshnet.core.model.captures import Capture, CaptureList
from meshnet.core.model.errors import StoreError
from meshnet.core.model.hooks import TableName
from meshnet.core.model.host_spec import HostSpec
from meshnet.core.model.names import SEAL_DROPS
from meshnet.core.model.observed.health import Fault
from meshnet.core.model.observed.lookup_bypass import LookupBypass
from meshnet.core.model.observed.seal_drops import CAUSES, MEANINGS, count_drops, drop_kind
from meshnet.core.model.plan import Plan, without_record
from meshnet.core.model.rule_id import RuleId
from meshnet.core.model.text import printable
from meshnet.core.reconciler.conntrack.affected import parsed_rules
from meshnet.core.reconciler.counters import read_counters, sum_by_rule_id
from meshnet.core.reconciler.session import Session
from meshnet.core.reconciler.unreadable import UnknownStateError
from meshnet.core.rules.extensions.connmark import SetConnectionMark
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.extensions.protocol import Protocol
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.program import Program
from meshnet.host import applied_specs
from meshnet.host.backlog import Unmet, read_unmet
from meshnet.host.change_results import Difference, describe_changes
from meshnet.host.combined_specs import CombinedSpecs
from meshnet.host.health.lookup_services import read_bypasses
from meshnet.host.health.proxies import read_health
from meshnet.host.health.senders import missing_cgroup, missing_containers
from meshnet.host.health.supervised import RuleNames, read_counts, read_names
from meshnet.host.locks import is_claimed
from meshnet.host.lost_events import read_lost_events
from meshnet.host.proxy_listeners import NO_PROXY, proxy_problems
from meshnet.host.status_report import NameCount, ProxyStatus, RuleStatus, SealStatus, SpecStatus, Status, UnstoredRules
from meshnet.host.store import read_store
from meshnet.host.store_format import StoredSpec

HOST_NAME = re.compile(r"\.(?:rule|check):([a-z0-9-]+):")

FileProblems = Callable[[StoredSpec], Iterable[str]]
HostProblems = Callable[[CombinedSpecs], Iterable[str]]

MAX_PROBLEM_LENGTH = 1000
RETRIED = "remove the cause, which the log describes in full. meshnet keeps trying"


def read_status(
    session: Session, file_problems: FileProblems = lambda _: (), host_problems: HostProblems = lambda _: ()
) -> Status:
    """Return the state of the rules, and the health of meshnet's own proxies that they rely on."""
    status = _read_rules(session, file_problems, host_problems)
    try:
        stored = read_store(session.namespace)
    except StoreError:  # the status already says so
        return status
    ports = {proxy.port for proxy in status.proxy_ports()}
    status = _with_bypasses(status, read_bypasses(session.namespace, stored))
    proxies = read_health(session.namespace, stored)
    counts = tuple(read_counts(session.namespace, proxies))
    status = replace(status, counts=counts, lost_events=read_lost_events(session.namespace) if stored.specs else None)
    relevant = tuple(proxy for proxy in proxies if proxy.program != "sidecar" or ports & set(proxy.ports))
    status = replace(status, health=relevant)
    try:
        backlog = read_unmet(session.namespace)
    except (OSError, ValueError) as error:
        return replace(status, unknown=status.unknown or f"cannot read what the service has left undone: {error}")
    for unmet in backlog:
        status = with_unmet(status, Unmet(printable(unmet.spec), printable(unmet.problem, MAX_PROBLEM_LENGTH)))
    return status


def with_unmet(status: Status, unmet: Unmet) -> Status:
    """Add something that is not in force to the proxy that it concerns, or else to its spec, or else to the whole."""
    proxies = [proxy for proxy in status.health if proxy.name == unmet.spec]
    if len(proxies) == 1:  # sidecars have no names, so several may match
        (old,) = proxies
        fault = Fault("not-in-force", "tcp", "doesn't do all that was asked for", unmet.problem, RETRIED)
        new = replace(old, state="stopped" if old.state == "stopped" else "unhealthy", faults=(*old.faults, fault))
        return replace(status, health=tuple(new if proxy is old else proxy for proxy in status.health))
    specs = {spec.name: spec for spec in status.specs}
    if spec := specs.get(unmet.spec):
        specs[spec.name] = replace(spec, problems=(*spec.problems, unmet.problem))
        return replace(status, specs=tuple(specs.values()))
    return replace(status, unmet=(*status.unmet, unmet))


def _with_bypasses(status: Status, bypasses: Sequence[LookupBypass]) -> Status:
    """A service that libc uses is a problem of the spec. One that programs must ask on purpose is a warning."""
    faults = [bypass for bypass in bypasses if bypass.is_fault]
    specs = tuple(
        replace(spec, problems=(*spec.problems, *(str(fault) for fault in faults if fault.spec == spec.name)))
        for spec in status.specs
    )
    warnings = (str(bypass) for bypass in bypasses if not bypass.is_fault)
    return replace(status, specs=specs, warnings=(*status.warnings, *warnings))


def _read_rules(session: Session, file_problems: FileProblems, host_problems: HostProblems) -> Status:
    name = str(session.namespace_ref)
    try:
        update = applied_specs.active(session)
        if not update.specs:
            return _without_specs(session)
    except (StoreError, UnknownStateError) as error:
        return Status(name, unknown=" ".join(error.lines()))
    try:
        changes = describe_changes(session, update.changes())
    except UnknownStateError as error:
        specs = tuple(_spec_status(update, entry, None, None, file_problems) for entry in update.kept)
        return Status(name, session.backend, specs, unknown=error.message)
    program = compile_specs(update.specs, update.facts)
    packets = sum_by_rule_id(read_counters(session.kernel, as_observed=True))
    counts = _Counts(packets, program, update.before.probe_packets)
    seal = _seal_status(count_drops(packets, update.before.probe_packets), (rule.id for rule in program.rules()))
    specs = tuple(_spec_status(update, entry, changes.differences, counts, file_problems) for entry in update.kept)
    warnings = (*changes.warnings, *(text for link in update.facts.reply_links for text in link.warnings()))
    unmet = tuple(Unmet("", problem) for problem in host_problems(update.combined))
    return Status(name, session.backend, specs, changes.differences, warnings=warnings, seal=seal, unmet=unmet)


def _seal_status(drops: Mapping[str, int], needed_ids: Iterable[str] = ()) -> tuple[SealStatus, ...]:
    """Return the kinds that the kernel counts, and those that it should count."""
    kinds = {*drops, *map(drop_kind, needed_ids)}
    return tuple(
        SealStatus(kind, drops.get(kind), MEANINGS[kind], CAUSES[kind]) for kind in SEAL_DROPS if kind in kinds
    )


class _Counts:
    """The connections that each capture took. Its rules see only the first packet of one."""

    def __init__(self, by_rule_id: Mapping[str, int], program: Program, probe_packets: Mapping[str, int]) -> None:
        self._packets: Counter[str] = Counter()
        for rule_id, packets in by_rule_id.items():
            self._packets[RuleId(rule_id).without_cgroup] += max(packets - probe_packets.get(rule_id, 0), 0)
        self._sidecar_rules = [
            rule
            for rule in program.rules()
            if not rule.spec and isinstance(rule.target, Tproxy | Translate | SetConnectionMark)
            if not rule.id.follows_capture
        ]

    def of(self, spec: CaptureList, captures: list[Capture], *, is_host: bool) -> int | None:
        found = []
        for capture in {capture.selector.direction: capture for capture in captures}.values():
            # A ``direct`` rule may stand in both tables. The other actions count where they take effect.
            tables = [name for name, actions in ACTIONS.items() if capture.action in (*actions, "direct")]
            ids = [RuleId.in_table(name, decision_id(capture, spec.name)) for name in tables]
            found += sorted(self._packets[rule_id] for rule_id in ids if rule_id in self._packets)[-1:]
        if not (found or is_host):
            ids = list({rule.id for rule in self._sidecar_rules if rule.origin == captures[0].origin})
            found = [self._packets[rule_id] for rule_id in ids if rule_id in self._packets]
        return sum(found) if found else None


def _spec_status(
    update: applied_specs.Update,
    entry: StoredSpec,
    differences: tuple[Difference, ...] | None,
    counts: _Counts | None,
    file_problems: FileProblems,
) -> SpecStatus:
    spec = entry.spec
    captures = next(spec for spec in update.combined.lists if spec.name == entry.name)
    groups: dict[tuple[str, str], list[Capture]] = {}
    problems = proxy_problems(update.combined, captures)
    for capture in captures.captures:
        is_listed = capture.origin != NAMES_ORIGIN if entry.is_host else capture.action != "direct"
        if is_listed:
            groups.setdefault((capture.origin, capture.action), []).append(capture)
    rules = [
        RuleStatus(*key, group[0].port or None, counts.of(captures, group, is_host=entry.is_host) if counts else None)
        for key, group in groups.items()
    ]
    if isinstance(spec, HostSpec) and spec.uses_own_proxy:
        rules = list(_with_names(update, spec, rules))
    links = [link for link in update.facts.reply_links if link.name in entry.spec.routing.reply_interfaces]
    applied_spec = next(spec for spec in update.specs if spec.name == entry.name)
    return SpecStatus(
        entry.name,
        "Host" if entry.is_host else "Interception",
        entry.path,
        summarise(applied_spec, update.facts, may_be_host=may_be_host(update.session.namespace)),
        None if differences is None else not any(_concerns(difference, entry.name) for difference in differences),
        tuple(ProxyStatus(transport, port, problem) for (port, transport), problem in sorted(problems.items())),
        tuple(replace(rule, flag=spec.source.flags.get(rule.origin)) for rule in rules),
        (
            *(problem for link in links for problem in link.problems()),
            *_missing_cgroups(update, entry),
            *(sender.reason for sender in missing_containers(entry, update.facts.containers)),
            *file_problems(entry),
        ),
    )


def _with_names(update: applied_specs.Update, spec: HostSpec, compiled: list[RuleStatus]) -> Iterator[RuleStatus]:
    """Yield the rules as they were written. Only the proxy knows which of them took a connection to a name."""
    seen = read_names(update.session.namespace, spec.name, update.combined.hosts)
    # While a worker is being replaced, the kernel's part alone would look like a counter that has fallen.
    is_partial = seen is None and is_claimed(update.session.namespace, spec.name)
    by_address = {status.origin: status for status in reversed(compiled)}  # for ``proxy``, the redirect comes first
    for index, rule in enumerate(spec.rules):
        origin = f"rules[{index}]"
        names = (seen or {}).get(origin, RuleNames())
        count = by_address[origin].connections if origin in by_address else None
        if seen is not None and (count is not None or rule.to.has_domains):
            count = (count or 0) + names.by_name
        elif is_partial:
            count = None
        lists = (tuple(NameCount(*pair) for pair in some.most_common()) for some in (names.allowed, names.refused))
        busiest, refused = lists
        first = next(iter(rule.upstreams), None)
        yield RuleStatus(origin, rule.action, rule.port, count, first, busiest, refused, rule.upstreams[1:])


def _missing_cgroups(update: applied_specs.Update, entry: StoredSpec) -> Iterator[str]:
    """An Interception's missing cgroups are already gone from the spec that is compiled."""
    compiled = next(spec for spec in update.specs if spec.name == entry.name)
    for path in entry.spec.cgroup_paths:
        if path in update.facts.missing_cgroups or path not in compiled.cgroup_paths:
            yield missing_cgroup(entry, path).reason


def _concerns(difference: Difference, name: str) -> bool:
    """Any spec may depend on a rule or route that isn't named after a Host."""
    owner = HOST_NAME.search(difference.entry)
    return owner is None or owner[1] == name


def _without_specs(session: Session) -> Status:
    session.changes(())  # raises if rules may hide where they can't be read
    plan = without_record(session.installed_plan())
    count = sum(1 for _ in plan.rules()) + len(plan.routing)
    listening = {(listener.port, listener.transport) for listener in read_listeners(session.namespace).values()}
    proxies = tuple(
        ProxyStatus(transport, port, "" if (port, transport) in listening else NO_PROXY)
        for port, transport in sorted(set(_proxy_ports(plan)))
    )
    unstored = UnstoredRules(count, proxies) if count else None
    seal = _seal_status(count_drops(sum_by_rule_id(session.counters()), {})) if count else ()
    return Status(str(session.namespace_ref), ", ".join(plan.backends), unstored=unstored, seal=seal)


def _proxy_ports(plan: Plan) -> Iterator[tuple[int, str]]:
    tables: tuple[TableName, ...] = ("mangle", "nat")
    for rule in (rule for name in tables for rule in parsed_rules(plan, name)):
        transports = [match.name for match in rule.matches if isinstance(match, Protocol) and match.name]
        match rule.target:
            case Tproxy(port=port) | Translate(kind="REDIRECT", ports=(port, _)):
                yield from ((port, transport) for transport in transports)
