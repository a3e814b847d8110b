"""Find the code blocks and commands in the documentation."""

from __future__ import annotations

import re
import textwrap
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
PAGES = sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")])
FENCE = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
STEP_FENCE = re.compile(r"^( *)```(\w*)\n(.*?)^\1```$", re.MULTILINE | re.DOTALL)
READ_ONLY_COMMANDS = ("meshnet compile ", "meshnet schema", "meshnet explain ", "meshnet compare ", "meshnet doctor ")
READ_ONLY_COMMANDS += ("meshnet cni manifests", "meshnet init-container")


def relative_path(path: Path) -> str:
    return str(path.relative_to(ROOT))


def code_blocks(page: Path, language: str) -> list[str]:
    """Return a page's code blocks in ``language``, including those that are indented in a numbered step."""
    fences = STEP_FENCE.findall(page.read_text(encoding="utf-8"))
    return [textwrap.dedent(text) for _, fence_language, text in fences if fence_language == language]


def commands() -> list[tuple[str, str]]:
    """Return (page, command) for each documented command that needs neither root nor a namespace.

    Of a pipeline, only the first command is returned.
    """
    return [
        (relative_path(page), line.partition(" | ")[0])
        for page in PAGES
        for text in code_blocks(page, "sh")
        for line in text.splitlines()
        if line.startswith(READ_ONLY_COMMANDS)
    ]


def init_commands() -> list[tuple[str, str]]:
    """Return (page, command) for each documented ``meshnet-init`` command that has no side effects."""
    return [
        (relative_path(page), line)
        for page in PAGES
        for language, text in FENCE.findall(page.read_text(encoding="utf-8"))
        if language == "sh"
        for line in text.splitlines()
        if line.startswith("meshnet-init ") and ("--print-spec" in line or "--help" in line)
    ]


def table_rows(reference: str, *columns: str) -> list[dict[str, str]]:
    """Return the rows of a reference page's tables that have these columns. Each also has its "line" and "heading"."""
    rows = []
    heading = ""
    titles: list[str] = []
    text = (ROOT / "docs" / "reference" / f"{reference}.md").read_text(encoding="utf-8")
    for number, line in enumerate(text.splitlines(), 1):
        cells = [cell.strip() for cell in line.split("|")[1:-1]]
        if line.startswith("#"):
            heading = line
        if not line.startswith("|"):
            titles = []
        elif not titles:
            titles = cells
        elif set(columns) <= set(titles) and cells[0] != "---":
            rows.append({"line": str(number), "heading": heading, **dict(zip(titles, cells, strict=True))})
    return rows
