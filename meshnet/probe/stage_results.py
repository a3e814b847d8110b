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


class Path(StrEnum):
    """The part of a pod that a real connection tests."""

    INBOUND = "inbound"
    OUTBOUND = "outbound"
    DNS = "dns"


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
    """Evidence that the proxy or the application contradicts the spec, and what to change.

    A fault that was only deduced has a ``path``. A real connection that works on this path disproves it.
    """

    kind: FaultKind
    summary: str
    fix: str
    path: Path | None = None


@dataclass(frozen=True, slots=True)
class Cause:
    """A setting that explains a failure, and what to change."""

    summary: str
    fix: str


@dataclass(frozen=True, slots=True)
class ConnectionResult:
    """A real connection from a made-up ``client`` to an ``address`` and ``port``, which are the pod's if it is inbound.

    ``application_saw`` is its source at the application, or "" if it wasn't seen there.
    ``problem`` says why it failed, or why it proves nothing. There is a ``fix`` only if the cause is known.
    ``answer`` is what the client got, and ``direct_answer`` what a connection past the proxy got.
    """

    port: int
    address: str
    client: str
    status: Status
    kind: OutcomeKind
    application_saw: str = ""
    problem: str = ""
    fix: str = ""
    answer: str = ""
    direct_answer: str = ""
    path: Path = Path.INBOUND

    def __str__(self) -> str:
        ends = f"{self.client} > {join_host_port(self.address, self.port)}"
        if self.path is not Path.INBOUND:
            label = "DNS query" if self.path is Path.DNS else "outbound"
            return f"{label} {ends}: {self.problem or f'the application got {self.answer}'}"
        if self.problem:
            return f"{ends}: {self.problem}"
        answer = f", and the client got {self.answer}" if self.answer else ""
        return f"{ends}: the application saw {self.application_saw}{answer}"
