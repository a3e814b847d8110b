"""Keeps the copy of a single-plugin configuration, and removes what earlier releases have copied or renamed.

A file such as ``10-flannel.conf`` holds one plugin and has no folder. So it gets a copy that is a list and sorts just
before it, ``10-flannel.by-meshnet.conflist``. A list never gets a copy, because that would hide its provider's changes.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
from typing import Any

from meshnet.cni.install import multus
from meshnet.cni.install.conflist import (
    PLUGIN_TYPE,
    append_plugin,
    find_entry,
    parse_members,
    parse_plugins,
    remove_nested_entries,
    unwrap_list,
    wrap_in_list,
)
from meshnet.cni.install.networks import CONFIG_EXTENSIONS, COPY_SUFFIX, SINGLE_PLUGIN_EXTENSIONS, list_networks
from meshnet.cni.install.pending_files import PendingFiles
from meshnet.core.model.errors import NotReady

BACKUP_SUFFIX = ".before-meshnet"
"""Releases up to 0.5.0 replaced a single-plugin configuration with a list, and kept the original under this suffix."""


class Copies:
    """Plans the edits of the copies in ``files``. Multus is pointed away from a file before that is removed."""

    def __init__(self, files: PendingFiles) -> None:
        self._files = files
        self.restored_names: dict[str, str] = {}

    def find(self, file: str) -> str:
        """Return the name of a file's copy, or "" if it has none."""
        copy = _copy_name(file)
        return copy if self._files.exists(copy) and self.source_of(copy) == file else ""

    def write(self, file: str, entry: dict[str, Any]) -> str:
        """Give a single-plugin configuration an up-to-date copy with the entry, and return the copy's name."""
        copy = _copy_name(file)
        text = wrap_in_list(remove_nested_entries(self._files.text(file)), entry)
        for plugin in self.added_plugins(file):
            text = append_plugin(text, plugin)
        if not _is_same_json(text, self._files.read(copy)):  # another installer may have formatted it
            name = parse_members(text)["name"].data
            self._files.write(copy, text, f"add {PLUGIN_TYPE} to network {name} in {self._files.path(copy)}", file)
        return copy

    def added_plugins(self, file: str) -> list[dict[str, Any]]:
        """Return the plugins that other installers have appended to the copy of a single-plugin configuration."""
        with contextlib.suppress(NotReady):
            if (copy := self.find(file)) and is_single_plugin(file, self._files.text(file)):
                _, *later = parse_plugins(self._files.text(copy))
                return [plugin.data for plugin in later if plugin.data["type"] != PLUGIN_TYPE]
        return []

    def refresh(self) -> None:
        """Make each copy follow its original, and remove it if that is gone or is a list."""
        for copy in self._names():
            source = self.source_of(copy)
            text = self._files.read(source)
            if text is not None and not _is_complete(text):
                continue
            try:
                entry = find_entry(self._files.text(copy))
                if text and entry and is_single_plugin(source, text):
                    self.write(source, entry)
                    continue
            except NotReady:
                pass  # the original can no longer take the plugin
            self._remove(copy)
        self._mend_multus()

    def remove_copy_of(self, file: str) -> None:
        if copy := self.find(file):
            self._remove(copy)

    def remove_all(self) -> None:
        """Remove every copy, and the backups that are no longer needed."""
        for copy in self._names():
            self._remove(copy)
        for file in self._files.names():
            is_renamed_copy = f"{COPY_SUFFIX}." in file  # Cilium does that to other programs' networks
            if is_renamed_copy or (file.endswith(BACKUP_SUFFIX) and self._is_superseded(file)):
                self._files.remove(file)

    def restore_renamed_files(self) -> None:
        """Give back the names that an earlier release took, and keep the plugin in those networks with a copy."""
        names = self._files.names()
        for converted in (name for name in names if name.endswith(".conflist") and not name.endswith(COPY_SUFFIX)):
            for original in (converted.removesuffix(".conflist") + ending for ending in SINGLE_PLUGIN_EXTENSIONS):
                backup = original + BACKUP_SUFFIX
                # Without a backup, the conversion may have been interrupted.
                if entry := self._entry_of_conversion(converted, backup if backup in names else original):
                    self._undo_conversion(converted, original, entry)
                    break

    def source_of(self, copy: str) -> str:
        """Return the original of a copy. If that is gone, return the name that it probably had."""
        stem = copy.removesuffix(COPY_SUFFIX)
        is_wrapped = "loadOnlyInlinedPlugins" in (self._files.read(copy) or "")
        return self._file_with_stem(stem) or stem + (".conf" if is_wrapped else ".conflist")

    def redirect_multus(self, old_file: str, new_file: str) -> None:
        """If Multus reads its main network from ``old_file``, make it read ``new_file``."""
        for file, main_file in self._multus_main_files().items():
            if main_file == old_file:
                text = re.sub(f'(?<=/){re.escape(old_file)}(?=")', lambda _: new_file, self._files.text(file))
                self._files.write(file, text, f"point {self._files.path(file)} to {new_file}", file)

    def _names(self) -> list[str]:
        return [name for name in self._files.names() if name.endswith(COPY_SUFFIX) and self._files.exists(name)]

    def _file_with_stem(self, stem: str) -> str:
        return next((stem + ending for ending in CONFIG_EXTENSIONS if self._files.exists(stem + ending)), "")

    def _remove(self, copy: str) -> None:
        source = self.source_of(copy)
        if not self._files.exists(source):
            networks = list_networks(self._files.directory)
            successors = (other.file for other in networks if other.file > copy and not multus.is_multus(other))
            source = next(successors, source)
        self.redirect_multus(copy, source)
        self._files.remove(copy)

    def _mend_multus(self) -> None:
        """Point Multus at the provider's file if it names a copy that is gone, or has the wrong extension."""
        for main_file in self._multus_main_files().values():
            stem = os.path.splitext(main_file)[0].removesuffix(COPY_SUFFIX.removesuffix(".conflist"))
            if not self._files.exists(main_file) and (original := self._file_with_stem(stem)):
                self.redirect_multus(main_file, original)

    def _multus_main_files(self) -> dict[str, str]:
        """Map each configuration of Multus to the file in this directory that it names as its main network."""
        main_files = {}
        for file in self._files.names():
            with contextlib.suppress(NotReady, OSError):
                text = self._files.read(file) if file.endswith(CONFIG_EXTENSIONS) else None
                if text and (main_file := multus.main_file(text, self._files.directory)):
                    main_files[file] = main_file
        return main_files

    def _entry_of_conversion(self, converted: str, original: str) -> dict[str, Any] | None:
        """Return the entry of a list if the list is just ``original`` with that entry added."""
        with contextlib.suppress(NotReady, OSError):
            if (original_text := self._files.read(original)) is not None:
                text = self._files.text(converted)
                return find_entry(text) if unwrap_list(text).strip() == original_text.strip() else None
        return None

    def _undo_conversion(self, converted: str, original: str, entry: dict[str, Any]) -> None:
        files = self._files
        backup = original + BACKUP_SUFFIX
        if not files.exists(original):  # otherwise the network provider has written it again
            files.write(original, files.text(backup), f"restore {files.path(original)}", backup)
        with contextlib.suppress(NotReady):
            self.write(original, entry)
        self.restored_names[converted] = original
        self.redirect_multus(converted, original)
        files.remove(converted)
        files.remove(backup)

    def _is_superseded(self, backup: str) -> bool:
        original = backup.removesuffix(BACKUP_SUFFIX)
        return self._files.exists(original) or self._files.exists(f"{original.rpartition('.')[0]}.conflist")


def is_single_plugin(file: str, text: str) -> bool:
    return file.endswith(SINGLE_PLUGIN_EXTENSIONS) and "plugins" not in parse_members(text)


def _is_complete(text: str) -> bool:
    """Return False for a file that another program is still writing."""
    try:
        parse_members(text)
    except NotReady:
        return False
    return True


def _is_same_json(text: str, other_text: str | None) -> bool:
    return other_text is not None and _is_complete(other_text) and json.loads(text) == json.loads(other_text)


def _copy_name(file: str) -> str:
    stem, _, _ = file.rpartition(".")
    return stem + COPY_SUFFIX
