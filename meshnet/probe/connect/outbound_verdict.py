"""Say what a connection to a made-up server, or a query to a made-up resolver, proves. This module does no I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from meshnet.core.kernel.netlink import conntrack
from meshnet.core.kernel.packet_headers import Segment
from meshnet.core.model.cidr import Family, format_address
from meshnet.core.model.errors import describe_error
from meshnet.core.model.flow import Flow
from meshnet.probe.connect.answers import Answer
from meshnet.probe.outcome_kind import OutcomeKind
from meshnet.probe.stage_results import Cause, ConnectionResult, Path, Status
from meshnet.proxy.wire.proxy_header import V1_SIGNATURE, V2_SIGNATURE

SERVFAIL = 2
RCODES = {0: "an answer", SERVFAIL: "SERVFAIL", 3: "NXDOMAIN", 5: "REFUSED"}
RESOLVED = (0, 3)


@dataclass(frozen=True, slots=True)
class OutboundFacts:
    """What the proxy's configuration says about its outbound listener.

    ``relays_anything``: it has no policy, so a refusal is a fault.
    ``defects``: for each family, why it can serve no connection.
    ``gateway``: a fixed server outside the pod, to which it passes connections.
    ``ports_with_routes``: those that it treats specially, and may lead to a real server whatever the address.
    """

    is_known: bool = False
    relays_anything: bool = False
    defects: Mapping[Family, Cause] = field(default_factory=dict)
    gateway: str = ""
    ports_with_routes: frozenset[int] = frozenset()


@dataclass(slots=True)
class CallEvidence:
    """``request`` is what the server got. ``onward`` are the conntrack entries of the proxy's own connections."""

    error: OSError | None = None
    answer: Answer = Answer()
    request: Answer = Answer()
    is_direct: bool = False
    is_answered: bool = False
    onward: tuple[conntrack.Entry, ...] = ()
    has_looped: bool = False
    is_held: bool = False
    has_other_servers: bool = False


def outbound_result(
    flow: Flow, status: Status, kind: OutcomeKind, problem: str = "", *, path: Path = Path.OUTBOUND, **details: str
) -> ConnectionResult:
    """Return the result for a flow that the made-up application sends."""
    server = format_address(flow.family, flow.destination)
    client = format_address(flow.family, flow.source)
    return ConnectionResult(flow.port, server, client, status, kind, problem=problem, path=path, **details)


@dataclass(slots=True)
class QueryEvidence:
    """``rcode`` is that of the reply. ``forwarded`` are the queries that reached the made-up resolver."""

    forwarded: list[Segment]
    rcode: int | None = None
    is_refused: bool = False
    has_looped: bool = False
    is_held: bool = False
    is_sent_on: bool = False


class _Verdict(NamedTuple):
    status: Status
    kind: OutcomeKind
    problem: str = ""
    fix: str = ""


def _failed(kind: OutcomeKind, problem: str, fix: str = "") -> _Verdict:
    return _Verdict(Status.FAILED, kind, problem, fix)


def _untested(reason: str) -> _Verdict:
    return _Verdict(Status.SKIPPED, OutcomeKind.OTHER, reason)


def judge_call(family: Family, evidence: CallEvidence, facts: OutboundFacts, proxy_port: int) -> _Verdict:
    if evidence.error:
        problem = f"the application cannot connect to the proxy's port {proxy_port}"
        return _failed(OutcomeKind.REJECTED, f"{problem} ({describe_error(evidence.error)})")
    if evidence.is_direct:
        return _failed(OutcomeKind.DIRECT, "the application reaches the server directly")
    if evidence.request.data:
        return _judge_relayed(evidence, facts)
    if evidence.has_looped or any(entry.reply_port == proxy_port for entry in evidence.onward):
        problem = "the proxy's own connection is sent back to the proxy"
        fix = "give the proxy a user, group or mark that `sidecar` names" if evidence.onward else ""
        return _failed(OutcomeKind.MISROUTED, problem, fix)
    if evidence.is_held:
        return _untested("the proxy's connection cannot be led to a made-up server")
    if evidence.onward:
        return _failed(OutcomeKind.DROPPED, "the proxy connects onward, but the request does not reach the server")
    outcome = f"the application gets {evidence.answer}"
    if defect := facts.defects.get(family):
        return _failed(OutcomeKind.REJECTED, f"{outcome}, because {defect.summary}", defect.fix)
    if not evidence.answer.is_final and not evidence.has_other_servers:
        return _failed(OutcomeKind.DROPPED, "the proxy has the connection, but does not pass it on")
    if facts.relays_anything:
        return _failed(OutcomeKind.REJECTED, f"{outcome}, although the proxy's configuration refuses nothing")
    return _untested(f"{outcome}, which may be the proxy's policy for an unknown server")


def _judge_relayed(evidence: CallEvidence, facts: OutboundFacts) -> _Verdict:
    if evidence.request.data.startswith((V1_SIGNATURE, V2_SIGNATURE)) and facts.relays_anything:
        problem = "the proxy sends a PROXY header to every server"
        return _failed(OutcomeKind.OTHER, problem, "remove the PROXY protocol from the proxy's outbound cluster")
    if evidence.is_answered:
        return _Verdict(Status.PASSED, OutcomeKind.OUTBOUND_PROXY)
    if not evidence.request.data.startswith(b"GET "):
        return _untested("the proxy speaks another protocol to the server, such as TLS")
    return _failed(OutcomeKind.LOST_REPLY, f"the server answers, but the application gets {evidence.answer}")


def judge_query(flow: Flow, evidence: QueryEvidence, source_port: int, proxy_port: int) -> ConnectionResult:
    def result(status: Status, kind: OutcomeKind, problem: str = "", **details: str) -> ConnectionResult:
        return outbound_result(flow, status, kind, problem, path=Path.DNS, **details)

    if any((query.source, query.source_port) == (flow.source, source_port) for query in evidence.forwarded):
        return result(Status.FAILED, OutcomeKind.DIRECT, "the query goes to the resolver directly")
    if evidence.rcode is not None and evidence.rcode in RESOLVED:
        stand_in = "resolver" if evidence.forwarded else ""
        return result(Status.PASSED, OutcomeKind.DNS_PROXY, answer=RCODES[evidence.rcode], stand_in=stand_in)
    if evidence.has_looped:
        problem = "the DNS proxy's own query is sent back to the DNS proxy"
        fix = "give the DNS proxy a user or group that `sidecar` names, and a resolver other than itself"
        return result(Status.FAILED, OutcomeKind.MISROUTED, problem, fix=fix)
    if evidence.is_refused:
        return result(Status.FAILED, OutcomeKind.REJECTED, f"the query to the DNS proxy's port {proxy_port} is refused")
    if evidence.is_held:
        return result(Status.SKIPPED, OutcomeKind.OTHER, "the DNS proxy's query cannot be led to a made-up resolver")
    if evidence.is_sent_on and not evidence.forwarded and evidence.rcode in (None, SERVFAIL):
        return result(Status.FAILED, OutcomeKind.DROPPED, "the DNS proxy passes the query on, but no resolver gets it")
    if evidence.rcode is not None:
        error = RCODES.get(evidence.rcode, f"error {evidence.rcode}")
        reason = f"the DNS proxy answers {error}, which may be its policy for an unknown name"
        return result(Status.SKIPPED, OutcomeKind.OTHER, reason)
    if evidence.forwarded:
        return result(Status.FAILED, OutcomeKind.LOST_REPLY, "the resolver answers, but the application gets no reply")
    return result(Status.FAILED, OutcomeKind.DROPPED, "the DNS proxy neither answers the query nor passes it on")
