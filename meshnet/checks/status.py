"""The checks that ``status`` repeats, because another program may change its rules or a sysctl at any time."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace

from meshnet.checks.loopback_drops import guarded_client_warnings
from meshnet.checks.other_rules import Reading, passed_rules
from meshnet.checks.sysctls import late_sysctl_problems, sysctl_problems
from meshnet.checks.vpns import vpn_mark_warnings
from meshnet.core.model.errors import MeshnetError, describe_error
from meshnet.core.reconciler.session import Session
from meshnet.host.backlog import Unmet
from meshnet.host.combined_specs import CombinedSpecs
from meshnet.host.health.egress_faults import HUNG_WORKER
from meshnet.host.health.proxies import read_applications
from meshnet.host.status_report import Status
from meshnet.host.store import read_store
from meshnet.host.stored_facts import stored_policy


class StatusChecks:
    """The checks of one ``status``, which share one reading of other programs' rules."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._namespace = session.namespace
        self._reading = Reading(session)
        self._warnings: list[str] = []

    def host_problems(self, applied: CombinedSpecs) -> list[str]:
        """Return the sysctls and rules that are certain to defeat the applied specs."""
        problems = list(sysctl_problems(applied))
        combined = applied.as_new()
        with self._warning_on_failure():
            problems += map(str, self._reading.blocked(combined))
            self._warnings += vpn_mark_warnings(combined)
        return problems

    def complete(self, status: Status) -> Status:
        """Add the problems of the running ``unwrap`` commands, and all warnings."""
        unmet = list(status.unmet)
        if status.unstored:
            unmet += (Unmet("", problem) for problem in late_sysctl_problems(self._session))
        unwraps = [proxy for proxy in status.health if proxy.program == "unwrap" and not proxy.container]
        if unwraps:
            with self._warning_on_failure():
                names = [proxy.name for proxy in unwraps if HUNG_WORKER not in proxy.faults]
                applications = [target for name in names for target in read_applications(self._namespace, name)]
                unmet += (Unmet("", str(blocked)) for blocked in self._reading.blocked(None, applications))
                self._warnings += guarded_client_warnings(self._reading)
        if status.proxy_ports() and not status.unknown:
            entries = read_store(self._namespace).specs
            specs = [entry.spec for entry in entries]
            self._warnings += passed_rules(self._reading, specs, lambda: stored_policy(self._namespace, entries))
        return replace(status, unmet=tuple(unmet), warnings=(*status.warnings, *dict.fromkeys(self._warnings)))

    @contextlib.contextmanager
    def _warning_on_failure(self) -> Iterator[None]:
        try:
            yield
        except (MeshnetError, OSError) as error:
            self._warnings.append(f"cannot check other programs' rules: {describe_error(error)}")
