"""The text of iptables-save as tables with lines, and with counters."""

from __future__ import annotations

from meshnet.kernel.legacy_child import numbered_lines


class Section:
    """One table of a text: its chains with their policies (``-`` for a user's chain) and its command lines."""

    __slots__ = ("chains", "lines", "table")

    def __init__(self, table: str) -> None:
        self.table = table
        self.chains: dict[str, str] = {}
        self.lines: list[str] = []

    @property
    def empty(self) -> bool:
        """No rule, no chain of a user's, every policy ACCEPT: what a table is like that somebody merely looked at."""
        return not self.lines and all(policy == "ACCEPT" for policy in self.chains.values())


def sections(text: str) -> list[Section]:
    """The tables of a text, in its order; comments and counters in front of rules are left out."""
    found: list[Section] = []
    for _, line in numbered_lines(text):
        if line.startswith("*"):
            found.append(Section(line[1:].strip()))
        elif line.startswith(":") and found:
            name, policy, *_rest = line[1:].split()
            found[-1].chains[name] = policy
        elif line != "COMMIT" and found:
            found[-1].lines.append(without_counters(line))
    return found


def without_counters(line: str) -> str:
    """A rule line without the ``[packets:bytes]`` that ``-c`` puts in front of it."""
    return line.partition("] ")[2] if line.startswith("[") else line


def with_counters(text: str) -> str:
    """A saved text as ``iptables-save -c`` prints it."""
    lines = []
    for line in text.split("\n"):
        ended = line[:1] != ":" or line.endswith("]")
        lines.append(f"[0:0] {line}" if line.startswith("-A ") else line if ended else f"{line} [0:0]")
    return "\n".join(lines)
