"""Looks at a node's pods again and again. While that isn't possible it says why, and tries again."""

from __future__ import annotations

from meshnet.model.errors import MeshnetError
from meshnet.model.text import MAX_DISPLAY_LENGTH, printable

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from meshnet.cni.repair import Checked

FIRST_PAUSE = 1.0
"""Seconds until the next try after a failure. Twice as many after each further one, up to the usual interval."""


class Rounds:
    """``look`` returns the pods, ``publish`` gets them, or None after a failure. ``wait`` returns whether to go on."""

    def __init__(
        self,
        look: Callable[[], list[Checked]],
        publish: Callable[[list[Checked] | None], None],
        say: Callable[[str], None],
        wait: Callable[[float], bool],
    ) -> None:
        self._look = look
        self._publish = publish
        self._say = say
        self._wait = wait
        self._said: set[str] = set()
        self._failed = False

    def run(self, interval: float) -> None:
        """Look every ``interval`` seconds."""
        pause = FIRST_PAUSE
        while True:
            if self.look() is not None:
                pause, next_look = FIRST_PAUSE, interval
            else:
                pause, next_look = 2 * pause, min(pause, interval)
            if not self._wait(next_look):
                return

    def look(self) -> list[Checked] | None:
        """Look once, and return the pods or None. What was said after the last look isn't repeated."""
        try:
            checked = self._look()
            lines = describe(checked)
        except (MeshnetError, OSError) as error:
            checked, lines = None, [f"can't look at the node's pods: {error}"]
        if self._failed and checked is not None:
            self._say("the node's pods can be looked at again")
        self._failed = checked is None
        try:
            self._publish(checked)
        except OSError as error:
            lines.append(f"can't write the metrics: {error}")
        for line in lines:
            if line not in self._said:
                self._say(line)
        self._said = set(lines)
        return checked


def describe(checked: list[Checked]) -> list[str]:
    """Return a line for each pod that there is something to say about."""
    return [
        f"{item.namespace}/{item.name}: {item.state}: {printable(item.details, MAX_DISPLAY_LENGTH)}"
        for item in checked
        if item.details
    ]
