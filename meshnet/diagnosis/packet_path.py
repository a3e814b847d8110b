"""One packet's path, ready to display."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import groupby, starmap, zip_longest

from meshnet.core.model.cidr import format_address
from meshnet.core.model.flow import Disposition
from meshnet.core.model.layout import table
from meshnet.core.model.rule_id import RuleId
from meshnet.core.model.text import MAX_DISPLAY_LENGTH, printable
from meshnet.core.rules.trace import End, Trace
from meshnet.diagnosis.network_policy import reason_with_policy
from meshnet.diagnosis.subject import LoadedRules

RESULT_DESCRIPTIONS = {
    "inbound-proxy": "intercepted",
    "outbound-proxy": "intercepted",
    "dns-proxy": "intercepted",
    "redirected": "not sent to the proxy",
    "direct": "not intercepted",
    "dropped": "not delivered",
    "rejected": "the client gets an error",
    "undecided": "result unknown",
}
BOOKKEEPING = (
    ("seal", "seen"),
    ("seal", "label"),
    ("seal", "labelled"),
    ("select", "seal"),
    ("select", "port"),
    ("reject", "seal"),
)
"""The pass and step of meshnet's rules that only note in conntrack labels what another rule has decided."""


@dataclass(frozen=True, slots=True)
class PathStep:
    """One step on a packet's path: a rule that matched, or a kernel decision such as routing (``rule`` is then empty).

    ``number`` is the rule's position in its chain, and ``mark`` is the packet mark after this step. ``origin`` is the
    spec field that produced the rule, and ``location`` is that field's file and line.
    """

    hook: str
    table: str
    chain: str
    number: int
    rule: str
    verdict: str
    mark: int
    comment: str = ""
    origin: str = ""
    location: str = ""


def _describe_hop(hop: PathStep, previous_mark: int) -> tuple[str, list[str]]:
    """Return a label such as ``nat OUTPUT:1``, and lines with the rule and its effect.

    Omit the verdict if it repeats the rule, and the mark if it is unchanged.
    """
    position = f"{hop.chain}:{hop.number}" if hop.number else hop.chain
    label = f"{hop.table} {position}".strip() or "kernel"
    # Compare the last words. For example, the verdict "to MESHNET_PRE" repeats the rule "-j MESHNET_PRE".
    repeats_rule = hop.rule.lower().split()[-1:] == hop.verdict.lower().split()[-1:]
    effects = [hop.verdict] if hop.verdict and not repeats_rule else []
    mark_text = f"mark {hop.mark:#x}"
    if hop.mark != previous_mark and mark_text not in effects:
        effects.append(mark_text)
    lines = []
    if hop.rule:
        lines.append(f"{hop.rule}  ({hop.location})" if hop.location else hop.rule)
    if effects:
        lines.append(("=> " if hop.rule else "") + ", ".join(effects))
    # A pod can put terminal control characters in its chain names and rules.
    return printable(label), [printable(line, MAX_DISPLAY_LENGTH) for line in lines]


@dataclass(frozen=True, slots=True)
class PacketPath:
    """The path of one packet and its result.

    ``app_sees`` is the source address that the application sees. It is None if the packet ends up elsewhere.
    ``reason`` completes the sentence "the packet ...", for example with "leaves via eth0".
    """

    title: str
    result: Disposition
    port: int
    app_sees: str | None
    end: End
    reason: str
    destination: str
    interface: str
    mark: int
    hops: tuple[PathStep, ...]
    tproxy_miss: str = ""  # why a TPROXY rule that matched gave the packet no socket

    @property
    def summary(self) -> str:
        """The result in plain English."""
        if self.result == "redirected" and self.end != "delivered":
            return f"sent to {self.destination} port {self.port}; the packet {self.reason}"
        reaches_app_directly = self.app_sees is not None
        is_redirected = self.end == "delivered" and not reaches_app_directly
        port_suffix = f" (port {self.port})" if is_redirected and f"port {self.port}" not in self.reason else ""
        cause = f" ({self.tproxy_miss})" if self.tproxy_miss and not self.result.endswith("-proxy") else ""
        return f"{RESULT_DESCRIPTIONS[self.result]}{port_suffix}; the packet {self.reason}{cause}"

    def describe_hooks(self) -> Iterator[tuple[str, list[tuple[str, list[str]]]]]:
        """Yield each hook on the path, with the label and the lines of its hops, except those for BOOKKEEPING."""
        hops = [hop for hop in self.hops if not RuleId.from_comment(hop.comment).is_step(*BOOKKEEPING)]
        previous_marks = [0, *(hop.mark for hop in hops)]
        for hook, pairs in groupby(zip(hops, previous_marks, strict=False), key=lambda pair: pair[0].hook):
            yield hook, list(starmap(_describe_hop, pairs))

    def format_hops(self, indent: str = "") -> str:
        """Return the hops as a table, with a heading for each hook."""
        rows: list[tuple[str, str]] = []
        for hook, hops in self.describe_hooks():
            rows.append((hook, ""))
            for label, lines in hops:
                rows += zip_longest([f"  {label}"], lines, fillvalue="")
        return table((), rows, indent) if rows else f"{indent}no rule matches"

    def __str__(self) -> str:
        return self.format_hops()


def describe_trace(trace: Trace, loaded_rules: LoadedRules, title: str = "") -> PacketPath:
    """Convert a simulator trace to a printable path, adding the spec location of each rule."""
    hops = []
    for traced in trace.hops:
        rule = traced.rule
        text, *source = (rule.display_text, rule.comment, *loaded_rules.origin(rule)) if rule else ("",)
        position = (traced.hook, traced.table, traced.chain, traced.number)
        hops.append(PathStep(*position, text, traced.verdict, traced.mark, *source))
    is_delivered_directly = trace.end == "delivered" and not trace.redirected
    return PacketPath(
        title=title,
        result=trace.disposition,
        port=trace.port,
        app_sees=format_address(trace.family, trace.source) if is_delivered_directly else None,
        end=trace.end,
        reason=reason_with_policy(trace),
        destination=format_address(trace.family, trace.destination),
        interface=trace.link,
        mark=trace.mark,
        hops=tuple(hops),
        tproxy_miss=trace.tproxy_miss.text if trace.tproxy_miss else "",
    )


Hop = PathStep  # deprecated
