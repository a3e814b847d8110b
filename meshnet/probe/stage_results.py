"""The result of each stage of ``verify``, and the findings of those that look at the running programs."""

from __future__ import annotations

from collections.abc import Sequence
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
    ``http_path`` had to get a good answer. ``stand_in`` is "server" or "resolver" if ``verify`` answered in its place.
    ``no_remote_client`` says why the address got clients only from its own subnet.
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
    http_path: str = ""
    stand_in: str = ""
    no_remote_client: str = ""

    def __str__(self) -> str:
        ends = f"{self.client} > {join_host_port(self.address, self.port)}{self.http_path}"
        if self.path is not Path.INBOUND:
            label = "DNS query" if self.path is Path.DNS else "outbound"
            origin = f"a stand-in for the {self.stand_in}" if self.stand_in else "the DNS proxy itself"
            return f"{label} {ends}: {self.problem or f'the application got {self.answer} from {origin}'}"
        if self.problem:
            return f"{ends}: {self.problem}"
        answer = f", and the client got {self.answer}" if self.answer else ""
        return f"{ends}: the application saw {self.application_saw}{answer}"


class Step(StrEnum):
    """The steps on the way to a real server, in the order in which they are tested."""

    LOOKUP = "lookup"
    NETWORK = "network"
    PROXY = "proxy"


@dataclass(frozen=True, slots=True)
class ReachResult:
    """How far the pod gets towards one ``address`` of a real ``destination``. ``step`` is the last that was tested.

    ``answer`` is what the application got, and ``direct_answer`` what a connection past the proxy got.
    ``resolved_by`` supplied the address. ``packet_bytes`` is the data in a full packet that got through, or 0.
    """

    destination: str
    status: Status
    step: Step
    address: str = ""
    problem: str = ""
    fix: str = ""
    answer: str = ""
    direct_answer: str = ""
    resolved_by: str = ""
    is_intercepted: bool = False
    packet_bytes: int = 0

    @property
    def place(self) -> str:
        return {Step.LOOKUP: "the lookup", Step.NETWORK: "the pod's network", Step.PROXY: "the proxy"}[self.step]

    def __str__(self) -> str:
        server = self.destination
        if self.resolved_by:
            server += f" at {self.address}, according to {self.resolved_by}"
        if self.problem:
            return f"{server}: in {self.place}, {self.problem}"
        way = "through the proxy" if self.is_intercepted else "without the proxy"
        line = f"{server}: the application got {self.answer} {way}"
        if not self.direct_answer:
            return f"{line}, although no direct connection works"
        if not self.packet_bytes:
            return f"{line}; the server closed before a full packet could be tested"
        return f"{line}, and a packet with {self.packet_bytes} bytes of data got through"


def untested_destinations(results: Sequence[ReachResult]) -> list[ReachResult]:
    """Return the skipped results of the destinations that were reached in no address family."""
    reached = {result.destination for result in results if result.status is Status.PASSED}
    return [result for result in results if result.status is Status.SKIPPED and result.destination not in reached]
