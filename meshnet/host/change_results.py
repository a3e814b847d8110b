"""The result types of ``apply``, ``diff`` and ``remove``."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Literal

from meshnet.core.model.cidr import Family
from meshnet.core.model.plan import ChangeSet, Step
from meshnet.core.model.value import value

if TYPE_CHECKING:
    from meshnet.core.reconciler.session import Session


@value
class Difference:
    """One line of a diff. ``entry`` is a rule, route, address or set, to be added if ``missing`` and removed if not."""

    missing: bool
    entry: str

    def __str__(self) -> str:
        return f"{'+' if self.missing else '-'} {self.entry}"


@value
class ToolInput:
    """The input for one run of a tool such as iptables-restore. ``str()`` adds the command line as a comment."""

    tool: str
    backend: str
    family: Family | Literal["inet"]
    text: str

    def __str__(self) -> str:
        restore_commands = {
            "iptables-nft": "{}-nft-restore",
            "iptables-legacy": "{}-legacy-restore",
            "libiptc": "libiptc: {}-restore",
        }
        match self.tool:
            case "ip":
                command = f"ip -{self.family} -batch -"
            case "restore":
                restore = restore_commands.get(self.backend, "{}-restore")
                command = restore.format("ip6tables" if self.family == 6 else "iptables") + " --noflush"
            case "ipset" | "ipset destroy":
                command = "ipset restore"
            case "sysctl":
                command = "sysctl -p -"
            case _:
                command = "nft -f -"
        return f"# {command}\n{self.text}"


@value
class Changes:
    """The ``differences`` between a spec and a namespace, and the ``steps`` that resolve them.

    Iterating yields the differences. The object is falsy if there is nothing to do. ``reason`` explains why ``backend``
    was chosen. ``is_usual_backend`` is false if meshnet chose iptables-legacy, or if two backends have rules.

    Two fields tell why ``remove --drain`` left rules in place. ``left_open`` counts the intercepted connections that
    were still open at the timeout. ``superseded`` is true if another spec was applied during the wait.

    ``warnings`` says why an applied spec will not work as intended on this host. ``summary`` says what the specs
    capture afterwards. Each line starts with the name of its spec.

    ``connections_left`` counts the open connections that don't follow the specs, because they are older. It is None if
    they were not counted. ``connections_reset`` counts those that ``reset_connections`` has ended.

    For a pod, ``diff`` sets ``follows`` if it can tell whether every packet is treated as the spec says. That then
    decides whether the object is falsy, with or without differences. ``mismatch`` says why the pod doesn't follow, or
    why that is unknown. If the pod ``has_losses``, it names the first lost rule or route among the differences.
    """

    namespace: str
    backend: str
    reason: str
    differences: tuple[Difference, ...]
    steps: tuple[ToolInput, ...]
    notices: tuple[str, ...] = ()
    left_open: int = 0
    superseded: bool = False
    warnings: tuple[str, ...] = ()
    summary: tuple[str, ...] = ()
    connections_left: int | None = None
    connections_reset: int = 0
    is_usual_backend: bool = True
    follows: bool | None = None
    mismatch: str = ""
    has_losses: bool = False

    def __iter__(self) -> Iterator[Difference]:
        return iter(self.differences)

    def __len__(self) -> int:
        return len(self.differences)

    def __bool__(self) -> bool:
        if self.follows is None:
            return bool(self.steps or self.mismatch)
        return not self.follows

    def __str__(self) -> str:
        return "\n".join(map(str, self.differences))


def describe_changes(session: Session, change_set: ChangeSet, *, summary: tuple[str, ...] = ()) -> Changes:
    """Convert an internal ChangeSet to the ``Changes`` that the Python API returns."""
    # Each difference is "+ ENTRY" if the namespace lacks the entry, or "- ENTRY" if the entry should be removed.
    return Changes(
        str(session.namespace_ref),
        session.backend,
        session.reason,
        tuple(Difference(missing=line.startswith("+"), entry=line[2:]) for line in change_set.differences),
        tool_inputs(session.backend, change_set.steps),
        tuple(notice.text for notice in session.notices if not notice.is_warning),
        warnings=tuple(notice.text for notice in session.notices if notice.is_warning),
        summary=summary,
        is_usual_backend=session.is_usual_backend,
    )


def tool_inputs(backend: str, steps: Iterable[Step]) -> tuple[ToolInput, ...]:
    """Return the text that each step feeds to its tool, such as iptables-restore or nft.

    ``backend`` is used for steps that don't specify a backend.
    """
    return tuple(ToolInput(step.tool, step.backend or backend, step.family, step.script) for step in steps)
