"""Edits the files in a directory of networks, and returns the edits as steps.

Other programs find their files by name, so none is renamed. The entry goes in the first of these places that fits:

- a copy of a list that sorts just before it, if an agent keeps that copy up to date. Network providers rewrite their
  file whenever they start, which would remove an entry from the list itself;
- the "plugins" of a list;
- a file in the list's folder of plugins, if the list has no "plugins";
- the main network of Multus, so that Multus can still withdraw by deleting its own file;
- a copy of a single-plugin configuration, as a list that sorts just before it.

An edit preserves the file's mode and owner. If the file is a symbolic link, its target is edited, which the agent can
do only inside the directory of networks. An entry with ``capabilities`` but without ``kubernetes`` needs the runtime's
annotations, so it goes in a copy of Multus's file.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
from collections.abc import Iterator
from typing import Any

from meshnet.cni.config_file import read_config_file
from meshnet.cni.install import multus
from meshnet.cni.install.conflist import (
    PLUGIN_TYPE,
    add_entry,
    find_entry,
    names_plugin,
    parse_members,
    reject_conflicts,
    remove_nested_entries,
    require_supported_network,
    unwrap_list,
    wrap_in_list,
)
from meshnet.cni.install.networks import (
    CONFIG_EXTENSIONS,
    COPY_SUFFIX,
    SINGLE_PLUGIN_EXTENSIONS,
    Network,
    folder_files,
    list_networks,
    read_network,
)
from meshnet.cni.install.node_files import TEMP_PREFIX, Remove, Step, Write, list_directory, read_text
from meshnet.core.model.errors import NotReady

BACKUP_SUFFIX = ".before-meshnet"
"""Releases up to 0.5.0 replaced a single-plugin configuration with a list, and kept the original under this suffix."""

FOLDER_FILE = f"zz-{PLUGIN_TYPE}.conf"
"""The entry in a network's folder of plugins, which run in the order of their file names."""


class NetworkFiles:
    """A directory of networks, with edits that are still in memory. Files are named relative to the directory.

    Methods raise NotReady if a file is unusable, and OSError if it is unreadable.
    """

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._originals: dict[str, str | None] = {}
        self._edits: dict[str, Write | Remove] = {}
        self._restored_names: dict[str, str] = {}

    def steps(self) -> tuple[Step, ...]:
        """Return the edits, in an order in which the runtime always has a network, with the plugin if it had that."""
        steps = (step for file, step in self._edits.items() if self._read(file) != self._original(file))
        return tuple(
            sorted(steps, key=lambda step: 2 if isinstance(step, Remove) else int(not names_plugin(step.after)))
        )

    def add_entry(
        self, network: Network, entry: dict[str, Any], *, can_add_file: bool = True, prefers_copy: bool = False
    ) -> str:
        """Put the entry in a network. Return the name of the file that had to be copied for that, or "".

        With ``prefers_copy``, a list gets a copy instead of an edit. A list that already has a copy always keeps it.
        """
        file = self._restored_names.get(network.file, network.file)
        if not can_add_file:
            self._remove_copy(_copy_name(file))
        wants_copy = can_add_file and (prefers_copy or self._has_copy(file))
        with self._naming(file):
            if wants_copy and self._is_inline_list(file) and not multus.is_multus(network):
                reject_conflicts(network.plugins)
                self._move_entry_to_copy(file, entry)
                return ""
        copied_file = self._add_in_place(network, file, entry, can_add_file)
        if can_add_file and multus.is_multus(network) and not copied_file:
            self._copy_main_network(file, entry, prefers_copy)
        return copied_file

    def _add_in_place(self, network: Network, file: str, entry: dict[str, Any], can_add_file: bool) -> str:
        """Edit the file or Multus's main network. Return the name of the file that had to be copied instead, or ""."""
        with self._naming(file):
            text = self._text(file)
            main_file = self._multus_main_file(text)
            main_plugins = read_network(self._directory, main_file).plugins if main_file else ()
            reject_conflicts((*network.plugins, *multus.delegate_plugins(text), *main_plugins))
            if self._add_to_list(file, entry):
                return ""
            # Multus passes no annotations on, so only the API can replace them.
            needs_annotations = "capabilities" in entry and "kubernetes" not in entry
            if needs_annotations or not (main_file or self._add_to_delegate(file, entry)):
                self._add_to_copy(file, entry, can_add_file)
                return file
        self._remove_copy(_copy_name(file))
        with self._naming(main_file):
            if not main_file or self._add_to_list(main_file, entry):
                return ""
            self._add_to_copy(main_file, entry, can_add_file)
            self._redirect_multus(main_file, _copy_name(main_file))
            return main_file

    def find_entry(self, network: Network) -> dict[str, Any] | None:
        """Return the entry that a network runs, with the name and version that the runtime adds to it, or None."""
        with self._naming(network.file):
            text = self._read(_copy_name(network.file)) if self._has_copy(network.file) else None
            text = text or self._text(network.file)
            if "type" in (members := parse_members(text)) and "plugins" not in members:
                main_file = self._multus_main_file(text)
                text = self._read(main_file) if main_file else multus.main_delegate(text)
                if not text or "type" in (members := parse_members(text)):
                    return None
            header = {key: members[key].data for key in ("name", "cniVersion") if key in members}
            if "plugins" in members:
                entry = find_entry(text)
            else:
                require_supported_network(members)
                folder_text = self._read(f"{header['name']}/{FOLDER_FILE}")
                entry = {key: span.data for key, span in parse_members(folder_text).items()} if folder_text else None
            return None if entry is None else entry | header

    def refresh_copies(self) -> None:
        """Make each copy follow its original, which another program may have changed or deleted."""
        for copy in (name for name in list_directory(self._directory) if name.endswith(COPY_SUFFIX)):
            source = self._source_of(copy)
            try:
                text = self._read(source)
                if text is not None:
                    parse_members(text)
            except NotReady:
                continue  # the original is still being written
            try:
                entry = find_entry(self._text(copy))
                new_text = self._copy_text(source, entry) if text and entry else ""
            except NotReady:
                new_text = ""
            if new_text:
                self._write(copy, new_text, f"update {self._path(copy)} from {source}", source)
            else:
                self._remove_copy(copy)

    def has_orphaned_copy(self) -> bool:
        """Return whether the original of a copy is gone."""
        copies = (name for name in list_directory(self._directory) if name.endswith(COPY_SUFFIX))
        return not all(self._exists(self._source_of(copy)) for copy in copies)

    def restore_renamed_files(self) -> None:
        """Give back the names that an earlier release took, and keep the plugin in those networks with a copy."""
        names = list_directory(self._directory)
        for converted in (name for name in names if name.endswith(".conflist") and not name.endswith(COPY_SUFFIX)):
            for original in (converted.removesuffix(".conflist") + ending for ending in SINGLE_PLUGIN_EXTENSIONS):
                backup = original + BACKUP_SUFFIX
                # Without a backup, the conversion may have been interrupted.
                if entry := self._entry_of_conversion(converted, backup if backup in names else original):
                    self._undo_conversion(converted, original, entry)
                    break

    def remove_entries(self) -> NotReady | None:
        """Remove the plugin from every file that names it. Return the problem with a file that must keep it, if any."""
        self.restore_renamed_files()
        problem = None
        for file in (*self._edits, *list_directory(self._directory)):
            is_renamed_copy = f"{COPY_SUFFIX}." in file  # Cilium does that to other programs' networks
            if file.endswith(COPY_SUFFIX):
                self._remove_copy(file)
            elif is_renamed_copy or (file.endswith(BACKUP_SUFFIX) and self._is_superseded(file)):
                self._remove(file)
        for file in dict.fromkeys((*self._edits, *files_naming_plugin(self._directory))):
            try:
                self._remove_entries_from(file)
            except NotReady as error:
                problem = NotReady(
                    f"cannot remove {PLUGIN_TYPE} from {self._path(file)}: {error}", "fix the file and try again"
                )
        return problem

    def _remove_entries_from(self, file: str) -> None:
        if os.path.basename(file) in (multus.CONFIG_FILE, FOLDER_FILE):
            self._remove(file)
        elif (text := self._read(file)) and names_plugin(text):
            new_text = remove_nested_entries(text)
            if names_plugin(new_text):
                raise NotReady("it is not in a list of plugins")
            self._write(file, new_text, f"remove {PLUGIN_TYPE} from {self._path(file)}", file)

    def _add_to_list(self, file: str, entry: dict[str, Any]) -> bool:
        """Add the entry to a file that is a list. Return False if it is a single-plugin configuration."""
        text = self._text(file)
        members = parse_members(text)
        if _is_single_plugin_name(file) and "plugins" not in members:
            return False
        plugin_files = folder_files(self._directory, file, {key: span.data for key, span in members.items()})
        own_file = f"{members['name'].data}/{FOLDER_FILE}" if plugin_files else ""
        other_files = [name for name in plugin_files if name != own_file]
        if "plugins" in members or not other_files:
            # Older runtimes ignore the folder, so the list is the safer place.
            if find_entry(text) != entry or any(map(names_plugin, multus.delegates(text))):
                self._write_entry(file, add_entry(remove_nested_entries(text), entry), source=file)
            if own_file in plugin_files:
                self._remove(own_file)
            return True
        require_supported_network(members)
        if "cniVersion" not in members and "cniVersions" not in members:
            raise NotReady('the network has no "cniVersion"', "add one to the file")
        if other_files[0] > own_file:
            raise NotReady(f"{other_files[0]} would run after {PLUGIN_TYPE}", "give it a name that sorts earlier")
        description = f"add {PLUGIN_TYPE} to network {members['name'].data} in {self._path(own_file)}"
        self._write(own_file, json.dumps(entry) + "\n", description, file)
        return True

    def _add_to_delegate(self, file: str, entry: dict[str, Any]) -> bool:
        """Add the entry to the main network inside Multus's file. Return False if there is none that can take it."""
        new_text = multus.add_to_main_delegate(self._text(file), entry)
        if new_text:
            self._write_entry(file, new_text, source=file)
        return bool(new_text)

    def _add_to_copy(self, file: str, entry: dict[str, Any], can_add_file: bool) -> None:
        new_text = self._copy_text(file, entry)
        if not can_add_file:
            raise NotReady(
                "adding the plugin requires a copy of this file, and containerd would attach pods to both",
                "convert the file to a .conflist, or set containerd's max_conf_num to 1",
            )
        self._write_entry(_copy_name(file), new_text, source=file)

    def _move_entry_to_copy(self, file: str, entry: dict[str, Any]) -> None:
        """Write the copy of a list, and take out the entry that ``install`` or an earlier release gave the list."""
        self._add_to_copy(file, entry, can_add_file=True)
        self._remove_entries_from(file)
        own_file = f"{parse_members(self._text(file))['name'].data}/{FOLDER_FILE}"
        if self._exists(own_file):
            self._remove(own_file)

    def _copy_main_network(self, multus_file: str, entry: dict[str, Any], prefers_copy: bool) -> None:
        """Copy Multus's main network. At each start, Multus rewrites its own file from the first of the others."""
        main_file = self._main_network_file(multus_file)
        if main_file > multus_file and (prefers_copy or self._has_copy(main_file)):
            with contextlib.suppress(NotReady):  # pods have the plugin without it
                self._add_to_copy(main_file, entry, can_add_file=True)

    def _main_network_file(self, multus_file: str) -> str:
        """Return the provider's file from which Multus has taken its main network, or ""."""
        text = self._text(multus_file)
        if main_file := self._multus_main_file(text):
            return self._source_of(main_file) if main_file.endswith(COPY_SUFFIX) else main_file
        names = [json.loads(delegate).get("name") for delegate in multus.delegates(text)[:1]]
        others = (other for other in list_networks(self._directory) if not multus.is_multus(other))
        return next((other.file for other in others if other.name in names), "")

    def _copy_text(self, file: str, entry: dict[str, Any]) -> str:
        """Return a file's network as a list that ends with the entry."""
        text = remove_nested_entries(self._text(file))
        is_single_plugin = _is_single_plugin_name(file) and "plugins" not in parse_members(text)
        return wrap_in_list(text, entry) if is_single_plugin else add_entry(text, entry)

    def _is_inline_list(self, file: str) -> bool:
        return "plugins" in parse_members(self._text(file))

    def _has_copy(self, file: str) -> bool:
        return self._exists(_copy_name(file)) and self._source_of(_copy_name(file)) == file

    def _multus_main_file(self, text: str) -> str:
        """Return the file in this directory from which Multus reads its main network, or ""."""
        directory, file = os.path.split(multus.cluster_network(text))
        # Multus sees the node's files under a prefix of its own, such as /host.
        directory = re.sub("^/host(root)?/", "/", directory)
        own_names = (self._directory, os.path.realpath(self._directory))
        is_this_directory = bool(directory) and any(name.endswith(directory) for name in own_names)
        return file if is_this_directory and file and self._read(file) is not None else ""

    def _entry_of_conversion(self, converted: str, original: str) -> dict[str, Any] | None:
        """Return the entry of a list if the list is just ``original`` with that entry added."""
        with contextlib.suppress(NotReady, OSError):
            if (original_text := self._read(original)) is not None:
                text = self._text(converted)
                return find_entry(text) if unwrap_list(text).strip() == original_text.strip() else None
        return None

    def _undo_conversion(self, converted: str, original: str, entry: dict[str, Any]) -> None:
        backup = original + BACKUP_SUFFIX
        if not os.path.lexists(self._path(original)):  # otherwise the network provider has written it again
            self._write(original, self._text(backup), f"restore {self._path(original)}", backup)
        with contextlib.suppress(NotReady):
            self._write_entry(_copy_name(original), wrap_in_list(self._text(original), entry), source=converted)
        self._restored_names[converted] = original
        self._redirect_multus(converted, original)
        self._remove(converted)
        self._remove(backup)

    def _is_superseded(self, backup: str) -> bool:
        original = backup.removesuffix(BACKUP_SUFFIX)
        return self._exists(original) or self._exists(f"{original.rpartition('.')[0]}.conflist")

    def _source_of(self, copy: str) -> str:
        names = [copy.removesuffix(COPY_SUFFIX) + ending for ending in CONFIG_EXTENSIONS]
        return next((name for name in names if self._exists(name)), names[0])

    def _remove_copy(self, copy: str) -> None:
        if self._exists(copy):
            source = self._source_of(copy)
            if not self._exists(source):
                later = (
                    other
                    for other in list_networks(self._directory)
                    if other.file > copy and not multus.is_multus(other)
                )
                source = next((network.file for network in later), source)
            self._redirect_multus(copy, source)
            self._remove(copy)

    def _redirect_multus(self, old_file: str, new_file: str) -> None:
        """If Multus reads its main network from ``old_file``, make it read ``new_file``."""
        for file in dict.fromkeys((*self._edits, *list_directory(self._directory))):
            with contextlib.suppress(NotReady, OSError):
                text = self._read(file) if file.endswith(CONFIG_EXTENSIONS) else None
                if text and self._multus_main_file(text) == old_file:
                    new_text = re.sub(f'(?<=/){re.escape(old_file)}(?=")', lambda _: new_file, text)
                    self._write(file, new_text, f"point {self._path(file)} to {new_file}", file)

    def _write_entry(self, file: str, text: str, source: str) -> None:
        name = parse_members(text).get("name")
        description = f"add {PLUGIN_TYPE} to network {name.data if name else file} in {self._path(file)}"
        self._write(file, text, description, source)

    def _write(self, file: str, text: str, description: str, source: str) -> None:
        """Plan to write a file, with the mode and the owner of ``source``."""
        pending = self._edits.get(source)
        permissions_from = pending.permissions_from if isinstance(pending, Write) else self._path(source)
        self._edits[file] = Write(self._path(file), text, description, self._original(file) or "", permissions_from)

    def _remove(self, file: str) -> None:
        self._edits[file] = Remove(self._path(file), f"remove {self._path(file)}")

    def _exists(self, file: str) -> bool:
        edit = self._edits.get(file)
        return isinstance(edit, Write) if edit else os.path.lexists(self._path(file))

    def _text(self, file: str) -> str:
        text = self._read(file)
        if text is None:
            raise NotReady("the file doesn't exist")
        return text

    def _read(self, file: str) -> str | None:
        """Return a file's text after the edits, or None if it doesn't exist."""
        if (edit := self._edits.get(file)) is None:
            return self._original(file)
        return edit.after if isinstance(edit, Write) else None

    def _original(self, file: str) -> str | None:
        if file not in self._originals:
            self._originals[file] = read_text(self._path(file)) if os.path.isfile(self._path(file)) else None
        return self._originals[file]

    def _path(self, file: str) -> str:
        return f"{self._directory}/{file}"

    @contextlib.contextmanager
    def _naming(self, file: str) -> Iterator[None]:
        """Put the file's path before the message of a NotReady."""
        try:
            yield
        except NotReady as error:
            raise NotReady(f"{self._path(file)}: {error}", error.hint) from None


def files_naming_plugin(directory: str) -> list[str]:
    """Return the files in and below a directory that have an entry for the plugin, backups included.

    Raises OSError if a network configuration is unreadable.
    """
    files = []
    for parent, _, names in os.walk(directory):
        for path in (f"{parent}/{name}" for name in names if not name.startswith(TEMP_PREFIX)):
            try:
                if os.path.isfile(path) and names_plugin(read_config_file(path).decode(errors="replace")):
                    files.append(os.path.relpath(path, directory))
            except OSError:
                if path.endswith(CONFIG_EXTENSIONS) and os.path.exists(path):
                    raise
    return sorted(files)


def _is_single_plugin_name(file: str) -> bool:
    return file.endswith(SINGLE_PLUGIN_EXTENSIONS)


def _copy_name(file: str) -> str:
    stem, _, _ = file.rpartition(".")
    return stem + COPY_SUFFIX
