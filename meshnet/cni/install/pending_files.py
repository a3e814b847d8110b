"""A directory whose edits are still in memory, so that they can be previewed and put in a safe order."""

from __future__ import annotations

import os

from meshnet.cni.install.conflist import names_plugin
from meshnet.cni.install.node_files import Remove, Step, Write, list_directory, read_text
from meshnet.core.model.errors import NotReady


class PendingFiles:
    """The files of a directory as they will be after the edits. They are named relative to the directory."""

    def __init__(self, directory: str) -> None:
        self.directory = directory
        self._originals: dict[str, str | None] = {}
        self._edits: dict[str, Write | Remove] = {}

    def steps(self) -> tuple[Step, ...]:
        """Return the edits, in an order in which the runtime always has a network, with the plugin if it had that."""
        steps = [step for file, step in self._edits.items() if self.read(file) != self._original(file)]
        writes = [step for step in steps if isinstance(step, Write)]
        additions = [step for step in writes if names_plugin(step.after)]
        other_writes = [step for step in writes if not names_plugin(step.after)]
        removals = [step for step in steps if isinstance(step, Remove)]
        return (*additions, *other_writes, *removals)

    def names(self) -> list[str]:
        """Return the directory's own entries, and the files that have been edited."""
        return list(dict.fromkeys((*self._edits, *list_directory(self.directory))))

    def edited_names(self) -> list[str]:
        return list(self._edits)

    def write(self, file: str, text: str, description: str, source: str) -> None:
        """Plan to write a file, with the mode and the owner of ``source``."""
        pending = self._edits.get(source)
        permissions_from = pending.permissions_from if isinstance(pending, Write) else self.path(source)
        before = self._original(file) or ""
        self._edits[file] = Write(self.path(file), text, description, before, permissions_from, in_folder="/" in file)

    def remove(self, file: str) -> None:
        self._edits[file] = Remove(self.path(file), f"remove {self.path(file)}", in_folder="/" in file)

    def exists(self, file: str) -> bool:
        edit = self._edits.get(file)
        return isinstance(edit, Write) if edit else os.path.lexists(self.path(file))

    def text(self, file: str) -> str:
        """Like ``read``, but raise NotReady if the file doesn't exist."""
        text = self.read(file)
        if text is None:
            raise NotReady("the file doesn't exist")
        return text

    def read(self, file: str) -> str | None:
        """Return a file's text after the edits, or None if it doesn't exist."""
        if (edit := self._edits.get(file)) is None:
            return self._original(file)
        return edit.after if isinstance(edit, Write) else None

    def path(self, file: str) -> str:
        return f"{self.directory}/{file}"

    def _original(self, file: str) -> str | None:
        if file not in self._originals:
            self._originals[file] = read_text(self.path(file)) if os.path.isfile(self.path(file)) else None
        return self._originals[file]
