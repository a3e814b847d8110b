"""The result of each stage of ``verify``, and the findings of those that look at the running programs."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from meshnet.core.model.hostname import join_host_port
from meshnet.probe.outcome_kind import OutcomeKind


class Status(StrEnum):
    PASSED = "passed"
    FAILED = "failed"
    SKIPPED = "skipped"


@dataclass(frozen=True, slots=True)
class StageResult:
    """How the stage "rules", "probes", "programs" or "connect" ended for one spec. A skipped one has a ``reason``."""

    name: str
    spec: str
    status: Status
    reason: str = ""

    def __str__(self) -> str:
        line = f"stage {self.name} of {self.spec}: {self.status}"
        return f"{line}, because {self.reason}" if self.reason else line


class FaultKind(StrEnum):
    """The ways in which a running program can contradict the spec."""

    HIDDEN_CLIENT = "hidden-client"
    WRONG_MARK = "wrong-mark"
    WRONG_SOURCE = "wrong-source"
    WRONG_ID = "wrong-id"
    NO_CAPABILITY = "no-capability"
    BYPASS = "bypass"


@dataclass(frozen=True, slots=True)
class ProgramFault:
    """Evidence that the proxy or the application contradicts the spec, and what to change."""

    kind: FaultKind
    summary: str
    fix: str


@dataclass(frozen=True, slots=True)
class ConnectionResult:
    """A real connection from a made-up ``client`` to the pod's ``address`` and ``port``.

    ``application_saw`` is its source at the application, or "" if it wasn't seen there.
    ``problem`` says why it failed, or why it proves nothing.
    """

    port: int
    address: str
    client: str
    status: Status
    kind: OutcomeKind
    application_saw: str = ""
    problem: str = ""

    def __str__(self) -> str:
        ends = f"{self.client} > {join_host_port(self.address, self.port)}"
        return f"{ends}: {self.problem or f'the application saw {self.application_saw}'}"
