"""The results of ``meshnet doctor``: findings, and the diagnosis that collects them."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Literal

from meshnet.core.model.cidr import Family
from meshnet.core.model.text import printable
from meshnet.core.rules.ruleset import RuleSet
from meshnet.diagnosis.by_name import NameVerdict
from meshnet.diagnosis.doctor.map.traffic_map import TrafficMap
from meshnet.diagnosis.doctor.record.timeline import Timeline
from meshnet.diagnosis.packet_path import PacketPath
from meshnet.diagnosis.snapshot import Unseen
from meshnet.diagnosis.subject import LoadedRules

Severity = Literal["error", "unknown", "warning", "note"]
"""error: traffic is lost or bypasses the proxy. warning: that happens under some condition. note: no sign of harm.

unknown: the rules could not be read.
"""

Basis = Literal["observed", "predicted"]
"""observed: seen in real packets, counters or processes. predicted: the simulator derived it from the rules."""

SEVERITIES = ("error", "unknown", "warning", "note")
SEAL_STOPPED = "seal-stopped"
SOCKET_BALANCER = "socket-balancer"
ALWAYS_SHOWN = (SEAL_STOPPED, "lost-reply", SOCKET_BALANCER)
"""The notes that need no ``-v``, because they are about real packets, or qualify the map."""

NO_SOURCE_NAT = "no-source-nat"

OBSERVED_KINDS = {
    SEAL_STOPPED,
    "conntrack-full",
    "proxy-unhealthy",
    "unwrap-stopped",
    "missing-container",
    "lost-rules",
    "damaged-record",
    "unreadable-rules",
    "two-backends",
    "leftover-rule",
    "duplicate-rule",
}
"""The kinds of findings that state what was read from the kernel or a process, without the simulator."""


@dataclass(frozen=True, slots=True)
class RuleLocation:
    """A rule and its location.

    ``number`` is its position in the chain, starting at 1, and ``line`` is its line in the parsed text. For a rule
    compiled from a spec, ``origin`` is the spec field and ``location`` is that field's file and line.
    """

    family: Family
    table: str
    chain: str
    number: int
    rule: str
    comment: str = ""
    line: int = 0
    origin: str = ""
    location: str = ""

    def __str__(self) -> str:
        return f"rule {self.number} of {self.table} {self.chain}"


def locate_rule(source: LoadedRules, rules: RuleSet, table_name: str, chain_name: str, number: int) -> RuleLocation:
    """Return the text and location of rule ``number`` (starting at 1) in a chain."""
    table = rules.table(table_name)
    chain = table.chain(chain_name) if table else None
    assert chain is not None
    rule = chain.rules[number - 1]
    place = (rules.family, table_name, chain_name, number)
    return RuleLocation(*place, rule.display_text, rule.comment, rule.line, *source.origin(rule))


@dataclass(frozen=True, slots=True)
class Finding:
    """One problem (``summary``), its evidence and consequences (``details``), and a ``fix``, which may be empty.

    ``kind``: a stable code such as ``wrong-port``.
    ``family``: 4 or 6, or None if both are affected.
    ``culprit``: the rule that causes the problem, if any.
    ``shadowed_by``: for an unreachable rule, the earlier rules that match all of its packets.
    ``steps``: the packets that demonstrate the problem.
    ``failing_step``: the number of the step that goes wrong, starting at 1.
    ``tried``: whether the fix cured the problem in the simulator, and changed only the failing traffic.
    ``commands``: the shell commands of a tried fix. There are none if it is a change to a program.
    ``changes``: what a tried fix changes on the traffic map.
    ``is_timeline``: whether it repeats the end of the diagnosis's timeline.
    ``containers``: the host's containers that it affects, by name or else by address.
    ``namespace``: the attached namespace that has the problem and the ``culprit``, or "" for the one that was checked.
    """

    kind: str
    family: Family | None
    summary: str
    details: tuple[str, ...]
    fix: str
    culprit: RuleLocation | None = None
    shadowed_by: tuple[RuleLocation, ...] = ()
    steps: tuple[PacketPath, ...] = ()
    failing_step: int = 0
    severity: Severity = "error"
    commands: tuple[str, ...] = ()
    tried: bool = False
    changes: tuple[str, ...] = ()
    basis: Basis = "predicted"
    is_timeline: bool = False
    containers: tuple[str, ...] = ()
    namespace: str = ""

    def __post_init__(self) -> None:
        if self.kind in OBSERVED_KINDS:
            object.__setattr__(self, "basis", "observed")

    def __str__(self) -> str:
        return self.text()

    def text(self, *, verbose: bool = False) -> str:
        """Format the finding for display. With ``verbose``, include the packets that demonstrate it."""
        family = f" (IPv{self.family})" if self.family else ""
        lines = [f"{self.severity}{family}: {self.summary} [{self.kind}] ({self.basis})"]
        if self.culprit is not None:
            lines.append(f"   {_format_rule(self.culprit)}")
        lines += [f"   {line}" for line in self.details]
        lines += [f"     {_format_rule(rule)}" for rule in self.shadowed_by]
        if verbose:
            for number, step in enumerate(self.steps, 1):
                lines.append(f"   {number}. {step.title}: the packet {step.reason}")
                if number == self.failing_step:
                    lines += step.format_hops("      ").splitlines()
        if self.fix:
            caveat = "" if self.tried else " (not tried)"
            lines.append(f"   fix: {self.fix}{caveat}")
        is_cut = len(self.changes) > 4 and not verbose
        changes = self.changes[:3] if is_cut else self.changes
        lines += [f"   it changes {change}" for change in changes]
        if is_cut:
            lines.append(f"   and {len(self.changes) - 3} more kinds of traffic (use -v to show)")
        # Names read from a pod may contain terminal control characters.
        return "\n".join(printable(line, MAX_LINE_LENGTH) for line in lines)


def _format_rule(located_rule: RuleLocation) -> str:
    """Return a line such as ``nat OUTPUT:2  -p tcp -j RETURN  (pod.yaml:7)``."""
    spec_location = f"  ({located_rule.location})" if located_rule.location else ""
    return f"{located_rule.table} {located_rule.chain}:{located_rule.number}  {located_rule.rule}{spec_location}"


MAX_LINE_LENGTH = 2000
MAX_PATHS = 6
WATCH_COMMAND = "meshnet doctor {options}--from CLIENT --to HOST:PORT --watch 10"
AS_ASKED = "as asked with --from and --to"


@dataclass(frozen=True, slots=True)
class CheckedPath:
    """A connection that was simulated or, if ``basis`` says so, seen. A predicted "works" only means allowed.

    ``direction``: inbound, outbound or forwarded.
    ``app_sees``: the client address that an application in the namespace sees.
    ``server_sees``: the same for a server on another host.
    ``reply_via``: the front proxy that a backend routes its replies through.
    ``backend``: where a front proxy connects to, or the relay of another proxy.
    ``remark``: why a failure is no problem, or what a success takes for granted.
    ``assumed``: the proxy's onward connection, or the rest of the path to the server, was inferred.
    ``tunnel``: the TUN device that takes the connection, and the program behind it.
    ``listener``: the program on ``proxy_port``, if nothing shows that it is a proxy.
    ``outcome``: what was seen, if that is no plain success, such as "connected" or "answered with 503".
    ``is_faultless``: nothing went wrong, although no exchange was seen to succeed.
    ``is_made_up``: doctor chose the other host's address and the port, as an example.
    """

    family: Family
    direction: str
    transport: str
    source: str
    destination: str
    result: Literal["works", "fails", "unknown"]
    proxy_port: int | None = None
    app_sees: str | None = None
    assumed: bool = False
    server_sees: str | None = None
    reply_via: str | None = None
    backend: str | None = None
    remark: str = ""
    basis: Basis = "predicted"
    outcome: str = ""
    is_faultless: bool = False
    tunnel: str = ""
    listener: str = ""
    is_made_up: bool = False

    def is_on_map(self) -> bool:
        return self.result == "works" and not (self.proxy_port or self.reply_via or self.remark)

    def _way(self) -> str:
        if self.listener:
            return f" redirected to port {self.proxy_port} of {printable(self.listener)}"
        if self.proxy_port:
            return f" via proxy port {self.proxy_port}" + (f" to {self.backend}" if self.backend else "")
        if self.result == "works" and self.reply_via:
            return f" with replies via {self.reply_via}"
        if self.backend:
            return f" via a proxy to {self.backend}"
        if self.tunnel:
            return f" into {printable(self.tunnel)}"
        is_unsure = self.basis == "observed" and not (self.app_sees or self.server_sees)
        return " without a proxy" if self.result == "works" and not is_unsure else ""

    def __str__(self) -> str:
        is_only_allowed = self.result == "works" and self.basis == "predicted"
        if is_only_allowed:
            verdict = "allowed"
        elif self.is_faultless:
            verdict = self.outcome
        else:
            verdict = self.result
        text = f"{verdict} ({self.basis}): {self.direction} {self.transport} {self.source} > {self.destination}"
        text += self._way()
        if self.outcome and not self.is_faultless:
            text += f"; {self.outcome}"
        for receiver, address in (("application", self.app_sees), ("server", self.server_sees)):
            if address and self.assumed and self.basis == "observed":
                text += f"; it left this host from {address}"
            elif address:
                text += f"; the {receiver} {'should see' if self.assumed else 'sees'} {address}"
        if self.remark not in ("", AS_ASKED):
            text += f" ({self.remark})"
        if self.is_made_up:
            text += " (a made-up example)"
        return printable(text, MAX_LINE_LENGTH)


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """The findings for one pod or rule set, errors first. Iterating yields the findings.

    ``rules`` names the file or namespace that was checked. ``setup`` summarises the mesh, the interception mode and the
    proxy. ``notes`` list anything that could not be checked, and ``assumptions`` describe the assumed sidecar.
    ``checked`` has the simulated paths, and ``unseen`` what could not be read or simulated.
    ``map`` shows what happens to each sender's traffic, and who reaches each listener.
    ``question`` names the one connection that was asked about, in doctor's options. ``timeline`` is what a recording
    showed of it, and ``disagreements`` are the predictions that the recording contradicts.
    ``route`` says which rules are predicted to translate, mark and route it.
    ``watch_command`` records a connection in the same namespace.
    """

    rules: str
    findings: tuple[Finding, ...]
    notes: tuple[str, ...] = ()
    setup: str = ""
    assumptions: tuple[str, ...] = ()
    checked: tuple[CheckedPath, ...] = ()
    unseen: tuple[Unseen, ...] = ()
    map: TrafficMap = field(default_factory=TrafficMap)
    question: str = ""
    timeline: Timeline | None = None
    disagreements: tuple[str, ...] = ()
    by_name: NameVerdict | None = None
    route: tuple[str, ...] = ()
    watch_command: str = field(default=WATCH_COMMAND.format(options=""), compare=False, kw_only=True)

    @property
    def complete(self) -> bool:
        """Whether doctor saw all that it needs."""
        return not self.unseen

    @property
    def healthy(self) -> bool:
        """Whether the rules could be read, and there are neither errors nor warnings."""
        has_unread_rules = any(entry.kind in ("rules", "sockets") for entry in self.unseen)
        return not has_unread_rules and not self.with_severity("error", "unknown", "warning")

    def with_severity(self, *severities: Severity) -> tuple[Finding, ...]:
        """Return the findings that have one of the given severities."""
        return tuple(finding for finding in self.findings if finding.severity in severities)

    def __iter__(self) -> Iterator[Finding]:
        return iter(self.findings)

    def __len__(self) -> int:
        return len(self.findings)

    def __str__(self) -> str:
        return self.text()

    def _main_paths(self) -> list[str]:
        paths = [path for path in self.checked if not path.is_on_map()]
        spare = [path for path in paths if path.result == "works" and not path.remark][MAX_PATHS:]
        lines = [str(path) for path in paths if path not in spare]
        return [*lines, f"{len(spare)} more that are allowed (use -v to show)"] if spare else lines

    def _answer(self, *, verbose: bool) -> list[str]:
        """Return the verdict on the connection in question, what was seen of it, and then the causes."""
        lines = list(map(str, self.checked))
        timeline = self.timeline
        if self.by_name and self.by_name.result != "rejected":  # that one is a finding
            lines.append(printable(self.by_name.summary, MAX_LINE_LENGTH))
        causes = [finding for finding in self.with_severity("error") if not finding.is_timeline]
        # A recorded failure's cause has the part of the route that matters.
        is_explained = bool(causes and timeline) and not verbose
        explained = self.route if is_explained else [line for cause in causes[:1] for line in cause.details]
        route = [printable(line, MAX_LINE_LENGTH) for line in self.route if line not in explained]
        if timeline and timeline.steps:
            lines.append(timeline.text())
            if timeline.result == "unknown":
                lines.append(printable(f"  ?     {timeline.summary}", MAX_LINE_LENGTH))
            if timeline.address_note:
                lines.append(printable(timeline.address_note, MAX_LINE_LENGTH))
        lines += [f"{'predicted: ' if timeline and timeline.steps else '   '}{line}" for line in route]
        lines += [printable(line, MAX_LINE_LENGTH) for line in self.disagreements]
        lines += self._cause(verbose=verbose)
        lines += self._unseen_lines()
        if timeline is None:
            lines.append(f"no packet was watched. To see a real attempt: meshnet doctor {self.question} --watch 10")
        return [*lines, "", self.map.text(verbose=True)] if verbose and self.map.entries else lines

    def _cause(self, *, verbose: bool) -> list[str]:
        """Return one cause with its fix. Beside a failure, each other finding gets one line."""
        shown = self.findings if verbose else self.with_severity("error", "unknown", "warning")
        errors = self.with_severity("error")
        cause = min(errors, key=lambda finding: finding.is_timeline, default=None)
        lines = []
        if cause and cause.is_timeline:  # the failed step is all that is known
            lines.append(printable(f"next: {cause.fix}", MAX_LINE_LENGTH))
        for finding in (finding for finding in shown if not finding.is_timeline):
            brief = printable(f"also: {finding.summary} [{finding.kind}] (use -v to show)", MAX_LINE_LENGTH)
            lines.append(finding.text(verbose=verbose) if verbose or cause in (None, finding) else brief)
        return lines

    def _conclusion(self) -> str:
        if not self.complete:
            return "the check is incomplete"
        has_lost_replies = any(finding.kind == "lost-reply" for finding in self.findings)
        return "nothing else found" if has_lost_replies else "no problem found"

    def _unseen_lines(self) -> list[str]:
        lines = (line for entry in self.unseen for line in (f"not seen: {entry.summary}", f"   {entry.remedy}"))
        return [printable(line, MAX_LINE_LENGTH) for line in lines]

    def text(self, *, verbose: bool = False) -> str:
        """Format the findings for display. Most findings of severity "note" are shown only with ``verbose``."""
        if self.question:
            return "\n".join(self._answer(verbose=verbose))
        shown = self.findings if verbose else self.with_severity("error", "unknown", "warning")
        evidence = [finding for finding in self.findings if finding.kind in ALWAYS_SHOWN and finding not in shown]
        hidden_count = len(self.findings) - len(shown) - len(evidence)
        lines = [printable(f"{self.rules}: {self.setup}", MAX_LINE_LENGTH), ""] if self.setup else []
        lines += [f"{finding.text(verbose=verbose)}\n" for finding in (*shown, *evidence)]
        lines += [self.map.text(verbose=verbose), ""] if self.map.entries else []
        if verbose or not shown:
            lines += map(str, self.checked) if verbose else self._main_paths()
        lines += self._unseen_lines()
        if hidden_count:
            lines.append(f"{hidden_count} note{'s' if hidden_count > 1 else ''} hidden (use -v to show)")
        if not shown:
            lines.append(self._conclusion())
        if self.map.entries:
            lines.append(self.map.covered)
        if not shown:
            lines.append("this is a simulation of one host, and doesn't judge which requests its firewall should block")
            lines.append(printable(f"if a connection fails, watch it: {self.watch_command}", MAX_LINE_LENGTH))
        return "\n".join(lines).rstrip("\n")


def without_contradiction(diagnosis: Diagnosis) -> Diagnosis:
    """Withdraw the prediction that the user's connection is allowed, if an error casts doubt on it."""
    families = {finding.family for finding in diagnosis.with_severity("error")}
    if any(path.result == "fails" for path in diagnosis.checked):
        return diagnosis  # the error belongs to that one, such as one of several backends
    paths = []
    for path in diagnosis.checked:
        is_doubted = (path.result, path.basis) == ("works", "predicted") and families & {None, path.family}
        paths.append(replace(path, result="unknown", app_sees=None, server_sees=None) if is_doubted else path)
    return replace(diagnosis, checked=tuple(paths))
