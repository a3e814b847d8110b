"""Colour for errors, fixes and success. It is used only on a terminal, and not if NO_COLOR is set."""

from __future__ import annotations

import os
import re
from typing import TextIO

import click

ERROR = "red"
WARNING = "yellow"
SUCCESS = "green"
ADVICE = "cyan"
LABELS = {"error": ERROR, "failed": ERROR, "warning": WARNING, "fix": SUCCESS, "next": ADVICE}
LABELS |= {"fails": ERROR, "works": SUCCESS}
LABEL = re.compile(rf"^( *)(({'|'.join(LABELS)})(?: \([^()\n]*\))?:)(?= )", re.MULTILINE)
"""The label at the start of a line, such as ``warning:`` or ``error (IPv4):``."""

STATES = {"in sync": SUCCESS, "no problem found": SUCCESS, "DRIFTED": ERROR, "UNHEALTHY": ERROR, "STOPPED": ERROR}
STATE = re.compile(rf"(?:^|(?<=: ))({'|'.join(STATES)})$", re.MULTILINE)
"""The state at the end of a line, as in ``lan (Host): in sync``."""


def has_colour(stream: TextIO | None) -> bool:
    is_refused = bool(os.environ.get("NO_COLOR")) or os.environ.get("TERM", "dumb") == "dumb"
    return not is_refused and stream is not None and stream.isatty()


def paint(text: str, colour: str | None, stream: TextIO | None) -> str:
    """Return the text in a colour, if the stream shows colours."""
    return click.style(text, fg=colour) if colour and has_colour(stream) else text


def paint_labels(text: str, stream: TextIO | None) -> str:
    """Return a report with its labels and states in colour, if the stream shows colours."""
    if not has_colour(stream):
        return text
    text = STATE.sub(lambda match: click.style(match[1], fg=STATES[match[1]]), text)
    return LABEL.sub(lambda match: match[1] + click.style(match[2], fg=LABELS[match[3]], bold=True), text)
