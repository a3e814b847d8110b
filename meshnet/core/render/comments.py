"""Put a comment above each group of rules that says why it is there. Every tool ignores lines that start with #."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Iterator

from meshnet.core.model.host_spec import AnySpec
from meshnet.core.model.plan import Step
from meshnet.core.model.rule_id import find_rule_ids
from meshnet.core.render.reasons import routing_reason, rule_reason

WIDTH = 100
TOOL_REASONS = {
    "ipset": "Long lists are sets, so that one lookup replaces a rule for each entry.",
    "sysctl": "The rules need this setting. meshnet restores it when they are removed.",
}


def explained_lines(step: Step, spec: AnySpec) -> Iterator[tuple[str, str]]:
    """Yield each line of a step's script with its reason. A line that only gives structure has none."""
    if step.routing:
        yield from ((change.line, routing_reason(change.entry)) for change in step.routing)
        return
    for line in step.script.splitlines():
        rule_ids = [rule_id for rule_id in find_rule_ids(line) if rule_id.step]  # a table's comment has no step
        yield line, rule_reason(rule_ids[-1], spec) if rule_ids else TOOL_REASONS.get(step.tool, "")


def with_comments(lines: Iterable[tuple[str, str]]) -> str:
    """Return a script in which neighbouring lines with the same reason share one comment."""
    output = []
    previous = ""
    for line, reason in lines:
        if reason and reason != previous:
            indent = line.removesuffix(line.lstrip())
            output += [f"{indent}# {part}" for part in textwrap.wrap(reason, WIDTH, break_on_hyphens=False)]
        output.append(line)
        previous = reason
    return "".join(f"{line}\n" for line in output)
