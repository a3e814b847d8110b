"""Draw captured packets as an SVG sequence diagram, with one arrow per packet.

Each label sits directly above its arrow and between two lanes, so text never crosses a line. A packet that shows a
problem is red. It is also dashed and marked with a cross, for readers who can't see the colour.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from jinja2 import Environment, PackageLoader, StrictUndefined

from meshnet.core.model.layout import wrap
from meshnet.lab.diagram.arrows import APPLICATION, ARROWS_BEFORE_GAP, CLIENT, SIDECAR, STEP

TEMPLATES = Environment(
    loader=PackageLoader("meshnet.lab", "report"),
    autoescape=True,
    undefined=StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
)

# Sizes in pixels.
MARGIN = 6
LANE_GAP = 190
HEADER_HEIGHT = 24
LINE_HEIGHT = 13
ROW_GAP = 10
WIDTH = 2 * (MARGIN + LANE_GAP)
LANE_X = {CLIENT: MARGIN, SIDECAR: MARGIN + LANE_GAP, APPLICATION: MARGIN + 2 * LANE_GAP}
MAX_LABEL_CHARACTERS = 27
POD_HEADINGS = ("outside the pod", "sidecar", "application")


def draw_sequence(arrows: Sequence[dict[str, Any]], omitted: int, title: str, headings: Sequence[str] = ()) -> str:
    """Return an SVG element for the report page. ``omitted`` counts the packets cut from the middle of ``arrows``."""
    entries = list(arrows)
    if omitted:
        entries.insert(ARROWS_BEFORE_GAP, {"kind": STEP, "text": f"… {omitted} more packets …"})
    rows = []
    y = HEADER_HEIGHT + ROW_GAP
    for entry in entries:
        caption = {"caption": entry["text"], "bottom": y + LINE_HEIGHT + 6}
        row = caption if entry["kind"] == STEP else _place_arrow(entry, y)
        rows.append(row | {"top": y})
        y = row["bottom"] + ROW_GAP
    sizes = {"width": WIDTH, "height": y, "top": HEADER_HEIGHT, "line_height": LINE_HEIGHT}
    lanes = {"lanes": list(LANE_X.values()), "headings": headings or POD_HEADINGS}
    return TEMPLATES.get_template("picture.svg").render(sizes | lanes, title=title, rows=rows)


def _place_arrow(arrow: dict[str, Any], top: int) -> dict[str, Any]:
    """Return the arrow with its label's lines and its coordinates added."""
    start_x, end_x = LANE_X[arrow["from"]], LANE_X[arrow["to"]]
    direction = -1 if end_x < start_x or arrow["from"] == APPLICATION else 1  # 1 is to the right
    label_x = start_x + direction * LANE_GAP // 2
    lines = wrap(f"{arrow['text']} ({arrow['interface']})", MAX_LABEL_CHARACTERS)
    if arrow["problem"]:
        lines = wrap(f"✗ {arrow['problem']}", MAX_LABEL_CHARACTERS) + lines
    y = top + len(lines) * LINE_HEIGHT + 6
    if start_x == end_x:  # the process connects to itself, so the arrow makes a U-turn
        shaft = f"M{start_x} {y} h{direction * (LANE_GAP - 12)} v{ROW_GAP} H{end_x}"
        y += ROW_GAP
        direction = -direction
    else:
        shaft = f"M{start_x} {y} H{end_x}"
    tip = f"M{end_x} {y} l{-7 * direction} -3.5 v7 z"
    return arrow | {"lines": lines, "x": label_x, "shaft": shaft, "tip": tip, "bottom": y}
