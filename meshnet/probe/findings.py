"""What ``verify`` finds. ``report.py`` puts it into words."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from meshnet.core.model.cidr import Family
from meshnet.core.model.flow import Disposition, Flow
from meshnet.core.model.spec_origin import SpecOrigin
from meshnet.probe.outcome_kind import OutcomeKind, kind_of
from meshnet.probe.stage_results import Cause, ConnectionResult, ProgramFault, ReachResult, StageResult, Status


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """The predicted and observed outcome of a probe. ``spec_field`` is the field that the prediction is based on.

    ``blocked_by`` names the firewall's chain that stopped the probe. If a rule of a ``Host`` decides, ``spec`` is its
    name, and ``port`` the port of its proxy. For a dry run in meshnet's own proxy, ``route`` is what that should do.

    A probe that tests both directions has a ``leg``, such as "client to proxy". If it passes, ``server_sees`` is the
    client's address at the far end. If it fails, ``problem`` says which packet was lost, and where.
    ``guess`` lists what may have caused that, unless a cause is known.
    """

    name: str
    flow: Flow
    predicted: Disposition
    spec_field: str
    observed: str
    blocked_by: str = ""
    spec: str = ""
    port: int | None = None
    route: str = ""
    leg: str = ""
    server_sees: str = ""
    problem: str = ""
    guess: str = ""

    @property
    def family(self) -> Family:
        return self.flow.family

    @property
    def kind(self) -> OutcomeKind:
        """What happened, without the details that ``observed`` may have."""
        return kind_of(self.observed)

    @property
    def ok(self) -> bool:
        return self.kind.value == self.predicted


@dataclass(frozen=True, slots=True)
class SkippedInterface:
    """An interface in the spec that could not be probed."""

    interface: str
    reason: str
    spec_field: str = ""  # deprecated: see SkippedCheck

    def __str__(self) -> str:
        subject = self.spec_field or f"interface {self.interface}"
        return f"{subject}: {self.reason}"


@dataclass(frozen=True, slots=True)
class SkippedCheck:
    """A rule such as ``rules[2]``, or a kind of traffic, that could not be probed."""

    spec_field: str
    reason: str

    @property
    def interface(self) -> str:
        """Always empty. Each entry of ``not_probed`` has this attribute."""
        return ""

    def __str__(self) -> str:
        return f"{self.spec_field}: {self.reason}"


Skipped = SkippedInterface | SkippedCheck


@dataclass(frozen=True, slots=True)
class UntouchedRule:
    """A meshnet rule that no probe matched, or that none proves."""

    family: Family | Literal["inet"]
    table: str
    id: str
    rule: str

    def __str__(self) -> str:
        family = self.family if self.family == "inet" else f"IPv{self.family}"
        return f"{family} {self.table} {self.rule}"


@dataclass(frozen=True, slots=True)
class Findings:
    """What one stage has found, or all of them.

    ``rules_unproven`` could be missing without failing a probe. ``rules_missing`` has
    the ids of the rules that the kernel has lost, and ``routes_missing`` the lost policy rules and routes.
    ``has_stand_ins`` says that test listeners took the place of a proxy that isn't running.
    ``program_faults`` has what the running programs do against the spec.
    ``attempts`` has every real connection, and ``connections`` the one that decides for each port.
    ``causes`` are settings that explain a failure, and ``doctor_command`` looks for the cause of one that has no fix.
    ``destinations`` has a result for each real server that the caller named, in each address family.
    ``mismatch`` names a packet that a pod's rules treat differently from the spec.
    """

    probes: tuple[ProbeResult, ...] = ()
    not_probed: tuple[Skipped, ...] = ()
    backend: str = ""
    rules_untouched: tuple[UntouchedRule, ...] = ()
    notices: tuple[str, ...] = ()
    rules_unproven: tuple[UntouchedRule, ...] = ()
    rules_missing: tuple[str, ...] = ()
    routes_missing: tuple[str, ...] = ()
    has_stand_ins: bool = False
    has_untested_legs: bool = False
    spec_origin: SpecOrigin = SpecOrigin.ARGUMENT
    program_faults: tuple[ProgramFault, ...] = ()
    connections: tuple[ConnectionResult, ...] = ()
    stages: tuple[StageResult, ...] = ()
    mismatch: str = ""
    attempts: tuple[ConnectionResult, ...] = ()
    causes: tuple[Cause, ...] = ()
    doctor_command: str = ""
    destinations: tuple[ReachResult, ...] = ()

    def has_failures(self) -> bool:
        if self.rules_missing or self.routes_missing or self.program_faults or self.mismatch:
            return True
        if any(connection.status is Status.FAILED for connection in (*self.connections, *self.attempts)):
            return True
        if any(destination.status is Status.FAILED for destination in self.destinations):
            return True
        return not all(probe.ok for probe in self.probes)

    def passes(self) -> bool:
        """Return whether something was tested, and nothing failed."""
        has_connected = any(connection.status is Status.PASSED for connection in self.connections)
        has_reached = any(destination.status is Status.PASSED for destination in self.destinations)
        return (bool(self.probes) or has_connected or has_reached) and not self.has_failures()
