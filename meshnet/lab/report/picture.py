"""Draw captured packets as an SVG sequence diagram, with one arrow per packet.

Each label sits directly above its arrow and between two lanes, so text never crosses a line. A packet that shows a
problem is red. It is also dashed and marked with a cross, for readers who can't see the colour.
"""

from __future__ import annotations

from collections.abc import Sequence
from html import escape
from typing import Any

from meshnet.lab.arrows import APPLICATION, ARROWS_BEFORE_GAP, CLIENT, SIDECAR, STEP
from meshnet.model.layout import wrap

# Sizes in pixels.
MARGIN, LANE_GAP, HEADER_HEIGHT, LINE_HEIGHT, ROW_GAP = 6, 190, 24, 13, 10
WIDTH = 2 * (MARGIN + LANE_GAP)
LANE_X = {CLIENT: MARGIN, SIDECAR: MARGIN + LANE_GAP, APPLICATION: MARGIN + 2 * LANE_GAP}
MAX_LABEL_CHARACTERS = 27


def draw_sequence(arrows: Sequence[dict[str, Any]], omitted: int, title: str) -> str:
    """Return an SVG element for the report page. ``omitted`` counts the packets cut from the middle of ``arrows``."""
    elements = []
    y = HEADER_HEIGHT + ROW_GAP
    for index, arrow in enumerate(arrows):
        if omitted and index == ARROWS_BEFORE_GAP:
            markup, y = _draw_banner(f"… {omitted} more packets …", y)
            elements.append(markup)
        markup, y = _draw_banner(arrow["text"], y) if arrow["kind"] == STEP else _draw_arrow(arrow, y)
        elements.append(markup)
    headings = ((CLIENT, "outside the pod", "start"), (SIDECAR, SIDECAR, "middle"), (APPLICATION, APPLICATION, "end"))
    lanes = "".join(
        f'<path class="lane" d="M{LANE_X[lane]} {HEADER_HEIGHT} V{y}"/>'
        f'<text class="heading" x="{LANE_X[lane]}" y="16" text-anchor="{anchor}">{heading}</text>'
        for lane, heading, anchor in headings
    )
    return f'<svg viewBox="0 0 {WIDTH} {y}" role="img"><title>{escape(title)}</title>{lanes}{"".join(elements)}</svg>'


def _draw_banner(text: str, top: int) -> tuple[str, int]:
    """Return the markup of a caption that spans all lanes, and the y position of the next row."""
    height = LINE_HEIGHT + 6
    markup = (
        f'<rect class="banner" y="{top}" width="{WIDTH}" height="{height}" rx="3"/>'
        f'<text x="{WIDTH // 2}" y="{top + LINE_HEIGHT}" text-anchor="middle">{escape(text)}</text>'
    )
    return markup, top + height + ROW_GAP


def _draw_arrow(arrow: dict[str, Any], top: int) -> tuple[str, int]:
    """Return the markup of one packet's label and arrow, and the y position of the next row."""
    start_x, end_x = LANE_X[arrow["from"]], LANE_X[arrow["to"]]
    direction = -1 if end_x < start_x or arrow["from"] == APPLICATION else 1  # 1 is to the right
    label_x = start_x + direction * LANE_GAP // 2
    lines = wrap(f"{arrow['text']} ({arrow['interface']})", MAX_LABEL_CHARACTERS)
    if arrow["problem"]:
        lines = wrap(f"✗ {arrow['problem']}", MAX_LABEL_CHARACTERS) + lines
    label = "".join(
        f'<text x="{label_x}" y="{top + number * LINE_HEIGHT}" text-anchor="middle">{escape(line)}</text>'
        for number, line in enumerate(lines, 1)
    )
    y = top + len(lines) * LINE_HEIGHT + 6
    if start_x == end_x:  # the process connects to itself, so the arrow makes a U-turn
        shaft = f"M{start_x} {y} h{direction * (LANE_GAP - 12)} v{ROW_GAP} H{end_x}"
        y += ROW_GAP
        direction = -direction
    else:
        shaft = f"M{start_x} {y} H{end_x}"
    markup = (
        f'<g class="{"bad" if arrow["problem"] else "packet"}"><title>{arrow["time_ms"]:.1f} ms</title>{label}'
        f'<path class="shaft" d="{shaft}"/><path class="tip" d="M{end_x} {y} l{-7 * direction} -3.5 v7 z"/></g>'
    )
    return markup, y + ROW_GAP
