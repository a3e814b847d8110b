"""Draw an explanation as SVG: the result first, then each packet's path from top to bottom, with one box per hook.

Colours mean the same as in the lab's report: red is a failure, green is a success, and everything else is neutral.
"""

from __future__ import annotations

from collections.abc import Iterable
from html import escape

from meshnet.core.model.layout import wrap
from meshnet.core.model.text import MAX_DISPLAY_LENGTH, printable
from meshnet.diagnosis.explain.explanation import Explanation
from meshnet.diagnosis.packet_path import PacketPath
from meshnet.diagnosis.source_address import FAILURES

# Sizes in pixels. A single narrow column stays readable on a phone.
WIDTH = 480
MARGIN = 12
PADDING = 10
ARROW_LENGTH = 20
FONT_SIZE = 13
CHARACTER_WIDTH = 7.9
LINE_HEIGHT = 18
FONT = "ui-monospace, 'DejaVu Sans Mono', Menlo, Consolas, monospace"
BLACK = "#1d2129"
GREY = "#646a75"
RED = "#c22d2d"
GREEN = "#1f7a45"
STEPS_AFTER_SYN = 2  # the SYN-ACK and the ACK


class _Canvas:
    """Collects SVG elements, placing each one below the previous one."""

    def __init__(self) -> None:
        self.elements: list[str] = []
        self.y = MARGIN

    def add_text(self, text: str, colour: str, *, indent: int = 0, bold: bool = False) -> None:
        """Add text, wrapped to the picture's width. ``indent`` is in pixels."""
        x = MARGIN + indent
        weight = ' font-weight="bold"' if bold else ""
        max_characters = int((WIDTH - MARGIN - PADDING - x) / CHARACTER_WIDTH)
        for line in wrap(printable(text, MAX_DISPLAY_LENGTH), max_characters):
            self.elements.append(
                f'<text x="{x}" y="{self.y + FONT_SIZE}" fill="{colour}"{weight}>{escape(line)}</text>'
            )
            self.y += LINE_HEIGHT

    def add_box(self, title: str, colour: str, entries: Iterable[tuple[str, list[str]]] = ()) -> None:
        """Add a box with a title. Each entry is a label and the lines to show below that label."""
        top = self.y
        self.y += PADDING
        self.add_text(title, colour, indent=PADDING, bold=True)
        for label, lines in entries:
            self.add_text(label, GREY, indent=PADDING)
            for line in lines:
                self.add_text(line, BLACK, indent=3 * PADDING)
        self.y += PADDING
        self.elements.append(
            f'<rect x="{MARGIN}" y="{top}" width="{WIDTH - 2 * MARGIN}" height="{self.y - top}" rx="6" '
            f'fill="none" stroke="{colour}"/>'
        )

    def add_arrow(self) -> None:
        """Add an arrow that points down to the next box."""
        outline = f"M{WIDTH // 2} {self.y} v{ARROW_LENGTH - 1} m-5 -7 l5 7 l5 -7"
        self.elements.append(f'<path d="{outline}" stroke="{GREY}" stroke-width="1.5" fill="none"/>')
        self.y += ARROW_LENGTH


def draw_explanation(explanation: Explanation) -> str:
    """Return an SVG document that shows the path of a packet, or of each packet in a connection."""
    colour = _result_colour(explanation.result)
    canvas = _Canvas()
    canvas.add_text(explanation.headline(), colour, bold=True)
    canvas.add_text(f"packet: {explanation.flow}", BLACK)
    deciding_step = len(explanation.steps)  # the simulation stops at the first failure
    if explanation.result == "loop" and deciding_step > STEPS_AFTER_SYN:
        deciding_step -= STEPS_AFTER_SYN  # a loop is detected only after the redirected connection's handshake
    for number, step in enumerate(explanation.steps, 1):
        step_colour = colour if number == deciding_step else BLACK
        canvas.y += LINE_HEIGHT
        if step.title:
            canvas.add_text(f"{number}. {step.title}", step_colour, bold=True)
            canvas.y += PADDING // 2
        _draw_path(canvas, step, step_colour)
    title = escape(printable(explanation.headline(), MAX_DISPLAY_LENGTH))
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {canvas.y + MARGIN}" width="{WIDTH}" '
            f'height="{canvas.y + MARGIN}" style="max-width: 100%; height: auto" font-family="{FONT}" '
            f'font-size="{FONT_SIZE}" role="img">',
            f'<title>{title}</title><rect width="{WIDTH}" height="{canvas.y + MARGIN}" fill="#ffffff"/>',
            *canvas.elements,
            "</svg>\n",
        ]
    )


def _result_colour(result: str) -> str:
    if result == "undecided":
        return BLACK
    return RED if result in FAILURES else GREEN


def _draw_path(canvas: _Canvas, path: PacketPath, end_colour: str) -> None:
    """Draw a box for each hook that the packet passes, and a final box that says where it ends up."""
    for hook, hops in path.describe_hooks():
        canvas.add_box(hook, BLACK, hops)
        canvas.add_arrow()
    cross = "✗ " if end_colour == RED else ""
    canvas.add_box(f"{cross}the packet {path.reason}", end_colour)
