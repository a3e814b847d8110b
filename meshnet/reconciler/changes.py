"""What was changed in a namespace, or differs there, as values for a user."""

from __future__ import annotations

from meshnet.model.value import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from typing import Literal

    from meshnet.model.cidr import Family
    from meshnet.model.plan import ChangeSet, Step
    from meshnet.reconciler.session import Session


@value
class Difference:
    """A rule, route, address or set that is ``missing`` in a namespace, or one that shouldn't be there."""

    missing: bool
    entry: str

    def __str__(self) -> str:
        return f"{'+' if self.missing else '-'} {self.entry}"


@value
class ToolInput:
    """What one tool is given. ``print`` shows it as it can be fed to the tool by hand."""

    tool: str
    backend: str
    family: Family | Literal["inet"]
    text: str

    def __str__(self) -> str:
        names = {
            "iptables-nft": "{}-nft-restore",
            "iptables-legacy": "{}-legacy-restore",
            "libiptc": "libiptc: {}-restore",
        }
        match self.tool:
            case "ip":
                command = f"ip -{self.family} -batch -"
            case "restore":
                restore = names.get(self.backend, "{}-restore")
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
    """The ``differences`` between a spec and a namespace, and the ``steps`` that remove them; it iterates over the
    differences, and is false if there are none.

    ``reason`` says why this backend was chosen. After a removal that waited, ``left_open`` captured connections still
    needed the rules, or another spec was applied meanwhile (``superseded``); then rules are still there.
    """

    namespace: str
    backend: str
    reason: str
    differences: tuple[Difference, ...]
    steps: tuple[ToolInput, ...]
    notices: tuple[str, ...] = ()
    left_open: int = 0
    superseded: bool = False

    def __iter__(self) -> Iterator[Difference]:
        return iter(self.differences)

    def __len__(self) -> int:
        return len(self.differences)

    def __bool__(self) -> bool:
        return bool(self.steps)

    def __str__(self) -> str:
        return "\n".join(map(str, self.differences))


def changes_of(session: Session, found: ChangeSet) -> Changes:
    """Return a change set of a session, with what the session says about it."""
    return Changes(
        str(session.location),
        session.backend,
        session.reason,
        tuple(Difference(line[0] == "+", line[2:]) for line in found.differences),
        tool_inputs(session.backend, found.steps),
        tuple(session.notices),
    )


def tool_inputs(backend: str, steps: Iterable[Step]) -> tuple[ToolInput, ...]:
    """Return the steps as text; ``backend`` is the one that was chosen."""
    return tuple(ToolInput(step.tool, step.backend or backend, step.family, step.script) for step in steps)
