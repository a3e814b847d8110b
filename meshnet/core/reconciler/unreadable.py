"""Tell rules that could not be read from rules that are missing."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from meshnet.core.kernel.netfilter.detect import FamilyState, describe_unreadable
from meshnet.core.kernel.netfilter.xtables import is_hidden, tool_name
from meshnet.core.model.errors import ToolError
from meshnet.core.model.names import ISTIO_PREFIX
from meshnet.core.model.plan import Plan


class UnknownStateError(ToolError):
    """The rules could not be read or evaluated, so they are neither correct nor wrong."""

    def __init__(self, reason: str, hint: str = "") -> None:
        super().__init__(f"the state of the rules is unknown: {reason}", hint)


def require_readable(problems: Sequence[str]) -> None:
    if problems:
        raise UnknownStateError(
            problems[0], hint="install nft and iptables in versions at least as new as those that wrote the rules"
        )


def iptables_problems(
    states: Sequence[FamilyState], plan: Plan, *, any_backend: bool, only_own: bool = False
) -> Iterator[str]:
    """Yield a message for each unreadable place that the plan uses.

    With ``any_backend``, include every other place that could hold interception rules. With ``only_own``,
    other programs' rules don't matter. meshnet's are known in a hidden table too, except those of the istio profile.
    """
    for state in states:
        tables = {
            table.table for table in plan.tables if (table.backend, table.family) == ("iptables-nft", state.family)
        }
        if any_backend:
            tables |= {"raw", "mangle", "nat"}
        for dump in state.variants:
            tool = tool_name(state.family, dump.variant, "save")
            if not only_own or f":{ISTIO_PREFIX}" in dump.text:
                hidden = (name for name in sorted(tables) if is_hidden(name, dump.text))
                yield from (f"{tool} cannot list table {name}" for name in hidden)
            is_read_by_library = dump.variant == "legacy" and "libiptc" in plan.backends
            if dump.installed and dump.problem and not is_read_by_library:
                yield f"{tool} failed"
    if any_backend:
        yield from describe_unreadable(states)
