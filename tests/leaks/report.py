"""Count disturbances, checks and findings, and print them as a table."""

from collections import Counter, defaultdict
from typing import NamedTuple

LEAK, LOSS, FAULT = "leak", "loss", "fault"
"""A fault is any other broken promise, such as a new connection that misses its proxy, or an apply that fails."""
FIRST_APPLY = "first apply"
COLUMNS = {"runs": "runs", "at risk": "at risk", LEAK: "leaks", LOSS: "losses", FAULT: "faults"}
LEGEND = "At risk: packets of protected flows that reached the far end of the control. The last columns count flows."
BACKEND_ADVICE = "Proxied connections would then hang. Use --backend nftables"
ESSENTIAL_CHECKS = ("direct packets at the far end", "direct connection", "connection from outside")
CHECKS = (
    *ESSENTIAL_CHECKS,
    "connection from outside to a confined server",
    "connection from before apply",
    "new proxied connection",
    "new rejected connection",
    "open proxied connection",
    "proxied connection beside a change of another spec",
    "killed command",
    "apply after a kill",
)


class Finding(NamedTuple):
    verdict: str
    step: int
    kind: str
    text: str

    def __str__(self):
        return f"{self.verdict} in step {self.step} ({self.kind}): {self.text}"


class Tally:
    def __init__(self):
        self.rows, self.checks, self.findings = defaultdict(Counter), Counter(), []

    def count(self, check, number=1):
        self.checks[check] += number

    def add(self, finding):
        self.findings.append(finding)
        self.rows[finding.kind][finding.verdict] += 1

    def merge(self, other):
        for kind, row in other.rows.items():
            self.rows[kind].update(row)
        self.checks.update(other.checks)
        self.findings += other.findings

    def total(self, column):
        return sum(row[column] for row in self.rows.values())

    def gaps(self, kinds, checks=CHECKS):
        """Return the reasons why a run without findings would prove nothing."""
        gaps = [f"no step was of the kind: {kind}" for kind in kinds if not self.rows[kind]["runs"]]
        gaps += [f"never counted: {check}" for check in checks if not self.checks[check]]
        return gaps + ["the control saw no packet of a protected flow"] * (not self.total("at risk"))

    def table(self, kinds):
        def line(label, cells):
            return f"{label:22}" + "".join(f"{cell:>9}" for cell in cells)

        lines = [line("disturbance", COLUMNS.values())]
        lines += [line(kind, [self.rows[kind][column] for column in COLUMNS]) for kind in (FIRST_APPLY, *kinds)]
        lines += [line("total", map(self.total, COLUMNS)), LEGEND, "", "Checked:"]
        return "\n".join(lines + [f"{number:9} {check}" for check, number in sorted(self.checks.items())])


def warns_of_lost_udp(output):
    """Return whether meshnet has named a rule that overwrites the mark of UDP packets, as wg-quick's does."""
    return any("udp" in line and BACKEND_ADVICE in line for line in output.splitlines())
