"""Continue the probes that reached meshnet's own proxy, as dry runs in each of its workers.

A real connection would make the proxy look the name up and connect, and so send something to the outside.
"""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator, Sequence

from meshnet.core.compiler.intent.policy import Policy
from meshnet.core.model.flow import Disposition
from meshnet.core.model.name_policy import FAMILIES, SenderGroup
from meshnet.core.model.names import matches_interface
from meshnet.core.model.own_proxy import Upstream
from meshnet.core.model.proxy_address import parse_proxy_url
from meshnet.core.model.text import printable
from meshnet.probe.cases.proxied import TREATMENTS, DryRun, GroupCases
from meshnet.probe.outcome_kind import misrouted
from meshnet.probe.results import ProbeResult, SkippedCheck, Verification
from meshnet.proxy.local_addresses import locate
from meshnet.proxy.original_destination import literal_endpoint
from meshnet.proxy.wire.dry_run import DIRECT, MAX_MESSAGE_BYTES, REJECTED, Answer

ANSWER_SECONDS = 10.0
MAX_TEXT = 300


def groups_with_rules(policy: Policy, server: str, name: str) -> list[SenderGroup]:
    """Return the groups of one spec's proxy to which some rule of the spec called ``name`` applies."""
    groups = policy.proxies[server].groups()
    return [
        group
        for group in groups
        if name == server or any(rule.spec == name for rules in group.others for rule in rules)
    ]


def check_proxy(
    policy: Policy, server: str, name: str, traced: Sequence[ProbeResult], workers: Sequence[socket.socket]
) -> Verification:
    """Test the proxy of ``server`` with the senders of ``name``, in their namespace. Raises OSError or ValueError."""
    upstreams = {via: upstream for via, (_, upstream) in policy.upstreams(server).items()}
    results: list[ProbeResult] = []
    skipped: list[SkippedCheck] = []
    refusals: dict[tuple[int, int], str] = {}
    for worker in workers:
        worker.settimeout(ANSWER_SECONDS)
        worker.recv(MAX_MESSAGE_BYTES)  # the reasons for its recent failures, which follow its report
    for group in groups_with_rules(policy, server, name):
        arrived = [probe.flow for probe in traced if probe.ok and (probe.spec, probe.port) == (server, group.port)]
        if not arrived:
            skipped.append(SkippedCheck(f"the proxy on port {group.port}", "no probe of its clients got there"))
        if shared := policy.proxies[server].listeners.shared.get(group.port):
            arrived = [flow for flow in arrived if shared.group_at(flow.family, flow.source) is group]
        for family in FAMILIES:
            flows = [flow for flow in arrived if flow.family == family]
            if not flows:
                continue
            cases = GroupCases(group, flows, upstreams, policy.hosts[server].names.cidrs, locate)
            for run in cases.dry_runs():
                answer = _ask_all(workers, run)
                results.append(_result(run, answer, server))
                skipped += _gaps(run, answer, group, upstreams.get(run.via))
                if answer.refusal and run.route != REJECTED:
                    refusals.setdefault((group.port, run.flow.family), answer.refusal)
    notices = (f"the proxy refuses some allowed traffic for now: {refusal}" for refusal in refusals.values())
    return Verification(tuple(results), tuple(dict.fromkeys(skipped)), notices=tuple(dict.fromkeys(notices)))


def _ask_all(workers: Sequence[socket.socket], run: DryRun) -> Answer:
    """Return the first wrong answer, or a right one if all are. A client may get any of the workers."""
    answers = [_ask(worker, run) for worker in workers]
    for answer in answers:
        if _fault(run, answer):
            return answer
    return answers[0]


def _ask(worker: socket.socket, run: DryRun) -> Answer:
    worker.send(json.dumps(run.question).encode())
    fields = json.loads(worker.recv(MAX_MESSAGE_BYTES))
    answer = Answer._make(printable(str(field), MAX_TEXT) for field in fields)  # a worker is untrusted
    return answer._replace(route=TREATMENTS.get(answer.route, answer.route))


def _fault(run: DryRun, answer: Answer) -> str:
    """Return what the proxy did instead of the prediction, or "". A confined sender may be refused, but not escape."""
    if answer.route == DIRECT and matches_interface(run.direct_through, answer.device):
        return ""
    if answer.route != run.route:
        return answer.route
    if answer.refusal:
        return "" if run.limits else f"refused: {answer.refusal}"
    if answer.routing_error:
        return ""
    for rules in run.limits:
        if not any(matches_interface(rule.interfaces, answer.device) for rule in rules):
            return f"{answer.route}, on {answer.device or 'any interface'}"
    return ""


def _result(run: DryRun, answer: Answer, server: str) -> ProbeResult:
    predicted: Disposition = "rejected" if run.route == REJECTED else "outbound-proxy"
    field = "rules"
    spec = server
    if run.rule:
        field = run.rule.origin
        spec = run.rule.spec or server
    sender = run.question.arrival or f"uid {run.question.uid}"
    route = run.route
    if run.route != REJECTED and not answer.routing_error:
        for rules in run.limits:
            interfaces = " or ".join(name for rule in rules for name in rule.interfaces)
            route += f", only on {interfaces}"
    fault = _fault(run, answer)
    observed = misrouted(fault) if fault else predicted
    return ProbeResult(
        f"in the proxy, from {sender}: {run.title}", run.flow, predicted, field, observed, spec=spec, route=route
    )


def _gaps(run: DryRun, answer: Answer, group: SenderGroup, upstream: Upstream | None) -> Iterator[SkippedCheck]:
    """Yield what a dry run can't show."""
    if run.question.name and run.route != REJECTED:
        yield SkippedCheck("lookups", "no resolver is asked, so each name is given made-up addresses")
    if run.rule and run.rule.admits:
        yield SkippedCheck("names.addresses", "only a real lookup admits a name's addresses in the kernel")
    if run.limits and answer.routing_error:
        reason = f"the proxy has no route to bind its socket to, as for {answer.routing_error}"
        yield SkippedCheck("to.interfaces", reason)
    if upstream:
        url = parse_proxy_url(upstream.url)
        field = f"upstream {run.via}"
        yield SkippedCheck(field, "nothing is sent to it. `meshnet status` shows whether it works")
        if group.specs_with_interfaces and literal_endpoint(url.host, url.port) is None:
            yield SkippedCheck(field, f"the interface that leads to {url.host} is unknown without a lookup")
