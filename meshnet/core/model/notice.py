"""What a change tells its user besides its result. Public results and JSON have only the text."""

from __future__ import annotations

from meshnet.core.model.value import rare_value


@rare_value
class Notice:
    """A message that a change gives its user besides its result.

    A warning says why traffic won't be treated as the spec intends. Any other notice is a note.
    """

    text: str
    is_warning: bool = False

    def __str__(self) -> str:
        return f"{'warning' if self.is_warning else 'note'}: {self.text}"
