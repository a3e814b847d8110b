"""Derive the rules of the releases before 0.8.0 from today's, so that their untouched pods are recognised.

0.8.0 wrote today's rules. Later pods have a record (``core/reconciler/record.py``), so this module gains no release.
Each step undoes what one release changed, and a release's rules are today's after all the steps down to it:

    compile_as(Release.V0_6, (spec,), facts)    # undoes 0.8.0, and then 0.7.0
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from enum import IntEnum
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING

from meshnet.core.compiler.common import may_serve_guest, replies_from_localhost
from meshnet.core.compiler.draft import INPUT_CHAIN, OUTPUT_CHAIN, POSTROUTING_CHAIN, PREROUTING_CHAIN, Draft
from meshnet.core.compiler.passes import guard, port_clash
from meshnet.core.compiler.passes.order import PASSES
from meshnet.core.compiler.pipeline import Compiler, compile_specs, translate
from meshnet.core.model.cidr import LOOPBACK
from meshnet.core.model.facts import Facts
from meshnet.core.model.hooks import TableName
from meshnet.core.model.rule_id import RuleId
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.connmark import has_connection_mark
from meshnet.core.rules.extensions.conntrack import in_direction, in_state
from meshnet.core.rules.extensions.mark import has_mark
from meshnet.core.rules.extensions.ports import destination_ports
from meshnet.core.rules.extensions.protocol import TCP, UDP
from meshnet.core.rules.extensions.sockets import HasSocket
from meshnet.core.rules.extensions.tcp_flags import INITIAL_SYN, NOT_INITIAL_SYN
from meshnet.core.rules.extensions.verdicts import Drop, Jump, Return
from meshnet.core.rules.match import Match
from meshnet.core.rules.program import Program, SpecRule

if TYPE_CHECKING:
    from meshnet.core.model.host_spec import AnySpec


class Release(IntEnum):
    """The last release that wrote each earlier form of the rules."""

    V0_2 = 2
    V0_6 = 6
    V0_7 = 7


MID_STREAM = (TCP, NOT_INITIAL_SYN)
LOCALHOST_GUARDS = ("mangle.in.guard.to-localhost", "mangle.in.guard.from-localhost")

ADDED_IN_0_8 = (
    "mangle.in.tproxy.tag",
    "mangle.in.early",
    "mangle.out.early",
    "mangle.in.vm",
    "mangle.out.vm",
    "mangle.in.clash.forgotten",
    "mangle.in.clash.stale",
    "mangle.out.gateway.forgotten",
)
DNS_ZONES = ("raw.out.dns.answer", "raw.out.dns.direct", "raw.out.dns.query", "raw.guest.dns.query")

OPTIONAL_GROUPS = (
    ("raw.out.capture.zone",),
    ("mangle.out.seal.enter", "mangle.out.seal.closed", "mangle.post.seal"),
)
"""0.2.0 kept the proxy's queries apart with other zones, and 0.3.0 rejected without a seal."""

PASSTHROUGH_GUARDS = tuple(f"mangle.{name}-passthrough" for name in ("in.guard.from", "in.guard.to", "out.guard.from"))
"""0.2.0 allowed any IPv6 passthrough address, and had none of these rules."""


def compile_as(release: Release, specs: Sequence[AnySpec], facts: Facts) -> Program:
    """Return the program that a release compiled for specs of the meshnet profile."""
    facts = replace(facts, avoids_marks=False)
    if release <= Release.V0_2:
        facts = replace(facts, has_clash_modules=False)
    draft = Draft(translate(specs, facts), facts)
    for run_pass in PASSES:
        run_pass(draft)
        if run_pass is guard.exclude_interfaces:
            _exempt_unknown_segments(draft)
    _undo_0_8(draft)
    if release <= Release.V0_6:
        _undo_0_7(draft)
    if release <= Release.V0_2:
        _undo_0_3(draft)
    return draft.finish()


def possible_releases(rule_ids: Collection[RuleId]) -> list[Release]:
    """Return the releases that could have written these rules, newest first."""
    if any(rule_id.is_within(*ADDED_IN_0_8) for rule_id in rule_ids):
        return []
    if any(rule_id.is_clash for rule_id in rule_ids):
        return [Release.V0_7, Release.V0_6]
    return [Release.V0_7, Release.V0_6, Release.V0_2]


def closest_compilers(specs: Sequence[AnySpec], facts: Facts, rule_ids: Collection[RuleId]) -> list[Compiler]:
    """Return the compilers, today's or a release's, whose rules have the ids that come closest to these."""
    if not rule_ids or not any(isinstance(spec, Spec) and spec.profile == "meshnet" for spec in specs):
        return [compile_specs]
    present = {rule_id.base for rule_id in rule_ids}
    compilers: list[Compiler] = [compile_specs]
    compilers += [partial(compile_as, release) for release in possible_releases(present)]
    by_program: dict[Program, Compiler] = {}
    for compiler in compilers:
        by_program.setdefault(compiler(specs, facts), compiler)
    distances = {compiler: len(_rule_ids(program) ^ present) for program, compiler in by_program.items()}
    return [compiler for compiler, distance in distances.items() if distance == min(distances.values())]


def _rule_ids(program: Program) -> set[RuleId]:
    return {rule.id for rule in (*program.rules(), *(entry.rule for entry in program.entries))}


def as_0_5_read_it(spec: Spec) -> Spec:
    """Return a spec without the exceptions for Istio's proxy, which the releases up to 0.5.0 didn't make."""
    if spec.profile == "istio" or not spec.inbound.has_istio_proxy:
        return spec
    return replace(spec, inbound=replace(spec.inbound, validation_port=None))


def _undo_0_8(draft: Draft) -> None:
    """0.8.0 began to remember in conntrack which connections TPROXY took, and to serve a VM behind the pod."""
    _remove(draft, *ADDED_IN_0_8)
    _set_matches(draft, "mangle.in.tproxy.established", (*MID_STREAM, HasSocket(transparent=True)))
    _set_matches(draft, "mangle.in.tproxy.mid-stream", (*MID_STREAM, HasSocket()))
    _edit(draft, "filter.out.otherwise", lambda rule: _without_match(rule, in_direction("ORIGINAL")))
    _restore_mark_late(draft)
    if may_serve_guest(draft.spec):
        _recognise_upstream_by_mark(draft)
    if port_clash.has_socket_clash(draft):
        _drop_stale_syn_in_input(draft)
    if draft.spec.enrol == "new-connections":
        _exempt_unknown_guest_segments(draft)
    _exempt_unknown_captured_segments(draft)


def _exempt_unknown_segments(draft: Draft) -> None:
    """Keep every segment that conntrack doesn't know from NAT. That also let forgotten connections past the proxy."""
    has_only_captures = any(spec.is_host for spec in draft.intent.captures) and not draft.spec.intercepts_anything
    if draft.spec.enrol != "new-connections" or has_only_captures:
        return
    draft.add(("nat", PREROUTING_CHAIN), "in.guard.mid-stream", MID_STREAM, Return(), "enrol")
    draft.add(("nat", OUTPUT_CHAIN), "out.guard.mid-stream", MID_STREAM, Return(), "enrol")


def _exempt_unknown_guest_segments(draft: Draft) -> None:
    rules = draft.rules(("nat", PREROUTING_CHAIN))
    for index, rule in enumerate(rules):
        if rule.id.is_within("nat.in.guest") and rule.id.endswith("-first"):
            rule_id = RuleId(f"{rule.id.removesuffix('-first')}-open")
            rules.insert(index, SpecRule(rule_id, (*rule.matches, *MID_STREAM), Return(), "enrol", rule.family))
            return


def _exempt_unknown_captured_segments(draft: Draft) -> None:
    """Start the chains of each unsealed spec with the exemption that only sealed ones have today."""
    unsealed = {spec.name for spec in draft.intent.captures if not (spec.is_sealed or spec.takes_open_connections)}
    entries = [rule for rules in draft.chains() for rule in rules if rule.id.is_step(("capture", "enter"))]
    for entry in entries:
        if entry.spec not in unsealed or not isinstance(entry.target, Jump):
            continue
        table: TableName = "nat" if entry.id.table == "nat" else "mangle"
        rule_id = RuleId.in_table(table, f"{entry.id.direction}.capture.mid-stream")
        exemption = replace(entry, id=rule_id, matches=MID_STREAM, target=Return())
        draft.rules((table, entry.target.chain)).insert(0, exemption)


def _restore_mark_late(draft: Draft) -> None:
    rules = draft.rules(("mangle", OUTPUT_CHAIN))
    ids = [rule.id for rule in rules]
    if "mangle.out.original-source.restore" not in ids:
        return
    restore = rules.pop(ids.index(RuleId("mangle.out.original-source.restore")))
    ids.remove(restore.id)
    rules.insert(ids.index(RuleId("mangle.out.original-source.done")) + 1, restore)


def _recognise_upstream_by_mark(draft: Draft) -> None:
    mark = draft.spec.marks.inbound_mark
    _set_matches(draft, "mangle.out.original-source.done", (TCP, has_mark(mark)))
    _set_matches(draft, "nat.out.original-source.done", (TCP, has_mark(mark)))
    rules = draft.rules(("nat", POSTROUTING_CHAIN))
    for index, rule in enumerate(rules):
        if rule.id.is_clash:
            rules[index] = _with_other_match(rule, has_connection_mark(mark), has_mark(mark))


def _drop_stale_syn_in_input(draft: Draft) -> None:
    skipped_tproxy = has_mark(draft.spec.marks.outbound_mark)
    stale = [TCP, destination_ports((port_clash.CHANGED_PORTS,)), INITIAL_SYN, skipped_tproxy, in_state("DNAT")]
    draft.add(("mangle", INPUT_CHAIN), "input.clash.stale", stale, Drop(), port_clash.INBOUND_FIELD)


def _undo_0_7(draft: Draft) -> None:
    """0.7.0 let Istio's proxy reach an application on localhost without ``inbound.connectTo``."""
    if not draft.spec.inbound.may_have_localhost_endpoints or replies_from_localhost(draft.spec):
        return
    _remove(draft, *LOCALHOST_GUARDS)
    path = draft.intent.return_path
    if not (path and path.from_localhost):
        draft.policy_rules[:] = [rule for rule in draft.policy_rules if rule.source != LOOPBACK[4]]


def _undo_0_3(draft: Draft) -> None:
    """0.3.0 stopped giving DNS over TCP a conntrack zone."""
    for rules in draft.chains():
        rules[:] = _with_tcp_zones(rules[:])


def _with_tcp_zones(rules: list[SpecRule]) -> Iterator[SpecRule]:
    for rule_id, neighbours in groupby(rules, lambda rule: rule.id):
        udp_rules = list(neighbours)
        yield from udp_rules
        if rule_id.is_within(*DNS_ZONES):
            tcp_id = RuleId(f"{rule_id.removesuffix('udp')}tcp")
            yield from (replace(_with_other_match(rule, UDP, TCP), id=tcp_id) for rule in udp_rules)


def _remove(draft: Draft, *groups: str) -> None:
    for rules in draft.chains():
        rules[:] = [rule for rule in rules if not rule.id.is_within(*groups)]


def _edit(draft: Draft, group: str, change: Callable[[SpecRule], SpecRule]) -> None:
    for rules in draft.chains():
        rules[:] = [change(rule) if rule.id.is_within(group) else rule for rule in rules]


def _set_matches(draft: Draft, group: str, matches: tuple[Match, ...]) -> None:
    _edit(draft, group, lambda rule: replace(rule, matches=matches))


def _without_match(rule: SpecRule, unwanted: Match) -> SpecRule:
    return replace(rule, matches=tuple(match for match in rule.matches if match != unwanted))


def _with_other_match(rule: SpecRule, old: Match, new: Match) -> SpecRule:
    return replace(rule, matches=tuple(new if match == old else match for match in rule.matches))
