"""Lay out tables and paragraphs so that they fit the terminal."""

from __future__ import annotations

import textwrap
from contextvars import ContextVar

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

line_width: ContextVar[int | None] = ContextVar("line_width", default=None)
"""The width to wrap at. The CLI sets it on a terminal. In a pipe nothing is wrapped, so that grep sees whole rows."""

COLUMN_GAP = "  "
MIN_COLUMN_WIDTH = 6


def wrap(text: str, width: int) -> list[str]:
    """Split text into one or more lines of at most ``width`` characters, without breaking options at hyphens."""
    return textwrap.wrap(text, max(width, 1), break_on_hyphens=False) or [""]


def paragraph(text: str, prefix: str = "") -> str:
    """Return ``prefix`` followed by the wrapped text. Continuation lines are indented to the end of the prefix."""
    width = line_width.get()
    lines = [text] if width is None else wrap(text, max(width - len(prefix), MIN_COLUMN_WIDTH))
    return prefix + ("\n" + " " * len(prefix)).join(lines)


def table(header: Sequence[str], rows: Iterable[Sequence[object]], indent: str = "") -> str:
    """Return rows as aligned columns, wrapping the cells if the table is too wide. ``header`` may be empty."""
    text_rows = [[str(cell) for cell in row] for row in (header, *rows) if row]
    widths = _column_widths(list(zip(*text_rows, strict=True)), len(indent))
    lines = []
    for row in text_rows:
        cells = [wrap(cell, width) for cell, width in zip(row, widths, strict=True)]
        while any(cells):
            parts = [(cell.pop(0) if cell else "").ljust(width) for cell, width in zip(cells, widths, strict=True)]
            lines.append((indent + COLUMN_GAP.join(parts)).rstrip())
    return "\n".join(lines)


def _column_widths(columns: Sequence[Sequence[str]], indent_width: int) -> list[int]:
    """Return the width of each column, narrowing the widest columns until the table fits the line."""
    widths = [max(map(len, column)) for column in columns]
    max_width = line_width.get()
    if max_width is None:
        return widths
    available = max_width - indent_width - len(COLUMN_GAP) * (len(columns) - 1)
    longest_words = [max(map(len, " ".join(column).split()), default=0) for column in columns]
    # The first pass wraps only between words. The second also splits words, such as addresses.
    for minimums in ([min(length, available // 2) for length in longest_words], [MIN_COLUMN_WIDTH] * len(columns)):
        while sum(widths) > available:
            shrinkable = [index for index, width in enumerate(widths) if width > minimums[index]]
            if not shrinkable:
                break
            widths[max(shrinkable, key=lambda index: widths[index])] -= 1
    return widths
