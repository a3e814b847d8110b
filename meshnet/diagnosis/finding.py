"""What a check finds: a value that says what is wrong, where, why, and what to do."""

from __future__ import annotations

import re

from meshnet.model.text import printable
from meshnet.model.value import replace, value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Literal

    from meshnet.diagnosis.explanation import PacketPath
    from meshnet.model.cidr import Family

    Severity = Literal["error", "warning", "note"]
    """Traffic is lost or passes the proxy by; it will be under a condition that the finding names; only untidy."""


@value
class RulePlace:
    """A rule and where it stands: the ``number``-th of its chain, on ``line`` of the text that it was read from.

    ``origin`` is the path in the spec that it comes from, and ``place`` the file and line of that.
    """

    family: Family
    table: str
    chain: str
    number: int
    rule: str
    comment: str = ""
    line: int = 0
    origin: str = ""
    place: str = ""

    def __str__(self) -> str:
        return f"rule {self.number} of {self.table} {self.chain}"


@value
class Finding:
    """One thing that is wrong (``summary``), the evidence and the consequence (``why``), and what to do (``fix``).

    ``kind`` is a word for programs, such as ``wrong-port``. ``family`` is None if it is about both.
    ``where`` is the rule to look at, None if one is missing; ``taken_by`` are the rules that take all its packets.
    ``steps`` are the packets that show it, and ``deciding`` is the number of the one that matters, from 1.
    """

    kind: str
    family: Family | None
    summary: str
    why: tuple[str, ...]
    fix: str
    where: RulePlace | None = None
    taken_by: tuple[RulePlace, ...] = ()
    steps: tuple[PacketPath, ...] = ()
    deciding: int = 0
    severity: Severity = "error"

    def __str__(self) -> str:
        return self.text()

    def text(self, *, verbose: bool = False) -> str:
        """Return the finding for a person. ``verbose``: with every packet that shows it."""
        family = f" (IPv{self.family})" if self.family else ""
        lines = [f"{self.severity}{family}: {self.summary} [{self.kind}]"]
        if self.where is not None:
            lines.append(f"   {_line(self.where)}")
        lines += [f"   {line}" for line in self.why]
        lines += [f"     {_line(rule)}" for rule in self.taken_by]
        for number, step in enumerate(self.steps if verbose else (), 1):
            lines.append(f"   {number}. {step.title}: the packet {step.reason}")
            if number == self.deciding:
                lines += step.format_hops("      ").splitlines()
        # Names in a pod may hold any characters, also those that control a terminal.
        return "\n".join(printable(line, LONGEST_LINE) for line in [*lines, f"   fix: {self.fix}"])


def _line(at: RulePlace) -> str:
    return f"{at.table} {at.chain}:{at.number}  {at.rule}{f'  ({at.place})' if at.place else ''}"


LONGEST_LINE = 2000
COMMAND = re.compile(r"(?<![\w-])(ip6?tables -t|sysctl -w|ip (?:-[46] )?(?:rule|route) (?:add|del|replace))")


def in_namespace(finding: Finding, prefix: str) -> Finding:
    """Return a finding whose commands can be run from outside of the pod, with ``prefix`` before each."""
    return replace(finding, fix=COMMAND.sub(lambda match: prefix + match[1], finding.fix))


@value
class Diagnosis:
    """The findings about some rules, errors first; it iterates over them.

    ``setup`` is the mesh that set the pod up, how traffic is redirected, and the proxy. ``notes`` say what could not be
    judged, and ``assumptions`` what was taken for granted.
    """

    rules: str
    findings: tuple[Finding, ...]
    notes: tuple[str, ...] = ()
    setup: str = ""
    assumptions: tuple[str, ...] = ()

    @property
    def healthy(self) -> bool:
        """Whether there are neither errors nor warnings."""
        return not self.of("error", "warning")

    def of(self, *severities: Severity) -> tuple[Finding, ...]:
        return tuple(finding for finding in self.findings if finding.severity in severities)

    def __iter__(self) -> Iterator[Finding]:
        return iter(self.findings)

    def __len__(self) -> int:
        return len(self.findings)

    def __str__(self) -> str:
        return self.text()

    def text(self, *, verbose: bool = False) -> str:
        """Return the findings for a person. ``verbose``: with those that are only notes."""
        shown = self.findings if verbose else self.of("error", "warning")
        hidden = len(self.findings) - len(shown)
        lines = [f"{self.rules}: {self.setup}\n"] if self.setup else []
        lines += [f"{finding.text(verbose=verbose)}\n" for finding in shown] or ["no problem found"]
        if hidden:
            lines.append(f"{hidden} thing{'s' if hidden > 1 else ''} to tidy up: meshnet doctor -v")
        return "\n".join(lines).rstrip("\n")
