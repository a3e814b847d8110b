"""Warn about other programs' rules that intercept beside a ``Host`` spec, undo its work, or miss its proxy."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property, partial
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from meshnet.core.compiler.common import preserves_source
from meshnet.core.compiler.intent.policy import Policy
from meshnet.core.kernel.netfilter import nft
from meshnet.core.kernel.netfilter.nft_outline import TableOutline, read_outlines
from meshnet.core.kernel.process.tasks import run_task
from meshnet.core.model.errors import MeshnetError, describe_error
from meshnet.core.model.host_spec import AnySpec, HostSpec
from meshnet.core.model.names import CHAIN_PREFIX, COMMENT_PREFIX
from meshnet.core.model.observed.passed_rules import unchecked
from meshnet.core.model.text import printable
from meshnet.core.reconciler.session import Session
from meshnet.host.combined_specs import CombinedSpecs

if TYPE_CHECKING:
    from meshnet.checks.looped_flows import Blocked
    from meshnet.core.model.observed.application import Application
    from meshnet.diagnosis.observe.active_rules import ActiveRules
    from meshnet.diagnosis.subject import LoadedRules

INTERCEPTS = re.compile(r"tproxy|redirect", re.IGNORECASE)
RESTRICTS = re.compile(r"drop|reject|mark|queue|tproxy", re.IGNORECASE)
DROPS = re.compile(r"\b(drop|reject)\b", re.IGNORECASE)
OWN_CHAIN = re.compile(rf"^\tchain {CHAIN_PREFIX}.*\n(\t\t.*\n)*", re.MULTILINE)
MAX_WARNINGS = 5


class Reading:
    """Reads a namespace's rules at most once, because that takes seconds with thousands of iptables rules."""

    def __init__(self, session: Session) -> None:
        self.session = session

    def has_foreign(self, pattern: re.Pattern[str]) -> bool:
        return any(map(pattern.search, self._texts))

    @cached_property
    def _texts(self) -> list[str]:
        return list(_foreign_text(self.session))

    @cached_property
    def parsed(self) -> tuple[LoadedRules, ActiveRules]:
        from meshnet.diagnosis.observe.loaded_rules import read_namespace

        return read_namespace(self.session.namespace)

    def blocked(self, combined: CombinedSpecs | None, applications: Sequence[Application] = ()) -> list[Blocked]:
        """Return the connections over lo that are certain to be dropped, of the new specs and to the applications."""
        uses_lo = bool(applications) or (combined is not None and _sends_over_lo(combined))
        if not (uses_lo and self.has_foreign(DROPS)):
            return []
        from meshnet.checks.looped_flows import find_blocked

        loaded, _ = self.parsed
        return list(find_blocked(loaded, combined, applications))


def _sends_over_lo(combined: CombinedSpecs) -> bool:
    pod = combined.new_interception
    if pod is not None and preserves_source(pod):
        return True
    captures = (capture for _, capture in combined.captures(only_new=True))
    return any(capture.is_proxied and capture.selector.direction == "out" for capture in captures)


_readings: WeakKeyDictionary[CombinedSpecs, Reading] = WeakKeyDictionary()


def _reading(combined: CombinedSpecs) -> Reading:
    """Return the reading that the checks after one change share."""
    return _readings.setdefault(combined, Reading(combined.session))


def forget_reading(combined: CombinedSpecs) -> None:
    _readings.pop(combined, None)


def leftover_warnings(combined: CombinedSpecs) -> Iterator[str]:
    """Yield a warning for each rule that intercepts beside a new Host, such as one from an old script."""
    session = combined.session
    ports = {port for _, capture in combined.captures(only_new=True) if capture.is_proxied for port in capture.ports}
    if not (combined.new_hosts and ports and _reading(combined).has_foreign(INTERCEPTS)):
        return
    from meshnet.diagnosis.conversations.system import System
    from meshnet.diagnosis.doctor.checks.leftover_rules import find_leftovers
    from meshnet.diagnosis.observe.namespace import COMMAND_PREFIXES
    from meshnet.diagnosis.pod import FAMILIES, PodSettings
    from meshnet.diagnosis.snapshot import Snapshot

    loaded, active = _reading(combined).parsed
    prefix = COMMAND_PREFIXES[session.namespace_ref.kind].format(shlex.quote(session.namespace_ref.text))
    snapshot = Snapshot(loaded, iptables_variants=active.variants, command_prefix=prefix)
    for family in FAMILIES:
        system = System(snapshot, loaded.ruleset(family), snapshot.network, PodSettings(), None)
        for finding in find_leftovers(system, ports):
            remedy = f". To fix that, {finding.fix}" if finding.fix else ""
            yield printable(f"{finding.summary}, so {finding.details[0]}{remedy}", 1000)


def conflict_warnings(combined: CombinedSpecs) -> list[str]:
    """Return a warning for each rule that a new spec can't overrule on an iptables backend."""
    pod = combined.new_interception
    redirects_udp = pod is not None and pod.outbound.mode == "redirect" and pod.outbound.udp_port is not None
    if not (combined.new_hosts or redirects_udp) or combined.session.backend == "nftables":
        return []
    from meshnet.checks.mark_conflicts import mark_conflicts
    from meshnet.checks.notrack_conflicts import notrack_conflicts

    loaded, _ = _reading(combined).parsed
    return [*mark_conflicts(loaded), *notrack_conflicts(loaded)]


def spoof_guard_warnings(combined: CombinedSpecs) -> Iterator[str]:
    """Yield a warning for each chain that drops the packets between a proxy and a local client or application."""
    yield from map(str, _reading(combined).blocked(combined))


def passed_rule_warnings(combined: CombinedSpecs) -> list[str]:
    return passed_rules(_reading(combined), combined.specs, lambda: combined.policy) if combined.new_hosts else []


def relay_warnings(session: Session, specs: Sequence[AnySpec], policy: Callable[[], Policy]) -> list[str]:
    """Return a warning for each rule that meshnet's proxy passes. ``specs`` are all of the namespace's."""
    return passed_rules(Reading(session), specs, policy)


def passed_rules(reading: Reading, specs: Sequence[AnySpec], policy: Callable[[], Policy]) -> list[str]:
    """Like ``relay_warnings``, for a caller that shares its reading with other checks."""
    if not any(isinstance(spec, HostSpec) and spec.uses_own_proxy for spec in specs):
        return []
    try:
        if not reading.has_foreign(RESTRICTS):
            return []
        from meshnet.diagnosis.observe.passed_rules import read_passed_rules

        loaded, _ = reading.parsed
        return list(map(str, read_passed_rules(reading.session.namespace, loaded, policy())))
    except (MeshnetError, OSError) as error:
        return [str(unchecked(describe_error(error)))]


def _has_only_own_entries(table: TableOutline, dump: str) -> bool:
    """Return whether every rule at a table's hooks is meshnet's, by iptables-nft's dump. That saves a run of nft."""
    section = f"\n{dump}".partition(f"\n*{table.name}\n")[2].partition("\nCOMMIT")[0]
    own_lines = [line for line in section.splitlines() if COMMENT_PREFIX in line]
    return all(
        chain.accepts and chain.rule_count == sum(f"-A {chain.name} " in line for line in own_lines)
        for chain in table.base_chains
    )


def _foreign_text(session: Session) -> Iterator[str]:
    """Yield other programs' rules as text. A search in that is much faster than parsing all rules."""
    dumps = session.kernel.dump_iptables()
    for dump in dumps.values():
        yield from (line for line in dump.splitlines() if COMMENT_PREFIX not in line)
    by_family = {"ip": dumps.get(("iptables-nft", 4), ""), "ip6": dumps.get(("iptables-nft", 6), "")}
    for table in read_outlines():
        if _has_only_own_entries(table, by_family.get(table.family, "")):
            continue
        if not table.comment.startswith(COMMENT_PREFIX):
            # A table that can't be listed by its name may have anything in it.
            listing = run_task(partial(nft.begin_list, table.name, table.family)) or "tproxy"
            yield OWN_CHAIN.sub("", listing)
