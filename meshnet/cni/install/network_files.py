"""Puts the plugin's entry in a network, finds it there, and takes it out again. The edits are returned as steps.

For the list ``10-calico.conflist``, whose network is called ``pods``, the entry is ``pods/zz-meshnet-cni.conf``.
libcni 1.3 appends the plugins of that folder to the list, and no provider rewrites it. An older runtime ignores the
folder, so the entry also goes in the list, unless the folder is known to be read.

A single-plugin configuration has neither a list nor a folder. If it is Multus's, the entry goes in its main network, so
that Multus can still withdraw by deleting its own file. Any other gets a copy (``copies.py``). So does Multus's for an
entry with ``capabilities`` but without ``kubernetes``, because Multus passes no annotations on.

An edit preserves the file's mode and owner. If the file is a symbolic link, its target is edited, which the agent can
do only inside the directory of networks.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Literal

from meshnet.cni.config_file import read_config_file
from meshnet.cni.install import multus
from meshnet.cni.install.agents import LEADER_FILE
from meshnet.cni.install.conflist import (
    PLUGIN_TYPE,
    add_entry,
    find_conflict,
    find_entry,
    names_plugin,
    parse_members,
    parse_plugins,
    remove_nested_entries,
    require_supported_network,
)
from meshnet.cni.install.copies import BACKUP_SUFFIX as BACKUP_SUFFIX
from meshnet.cni.install.copies import Copies, is_single_plugin
from meshnet.cni.install.networks import (
    CONFIG_EXTENSIONS,
    COPY_SUFFIX,
    Network,
    folder_files,
    folder_name,
    list_networks,
    read_network,
)
from meshnet.cni.install.node_files import TEMP_PREFIX, Step, list_directory, read_text
from meshnet.cni.install.pending_files import PendingFiles
from meshnet.core.model.errors import NotReady

FOLDER_FILE = f"zz-{PLUGIN_TYPE}.conf"
"""The entry in a network's folder of plugins, which run in the order of their file names."""

Way = Literal["folder", "list", "copy", "delegate"]


@dataclass(frozen=True, slots=True)
class FolderReaders:
    """Which of the node's programs are known to read a network's folder."""

    runtime: bool = False
    multus: bool = False


@dataclass(frozen=True, slots=True)
class Location:
    """Where a network has the entry. ``entry`` includes the name and the version that the runtime adds to it.

    ``is_used`` is false for an entry that is only in a folder which may not be read.
    """

    way: Way
    file: str
    entry: dict[str, Any]
    is_used: bool = True


class NetworkFiles:
    """A directory of networks, with edits that are still in memory. Files are named relative to the directory.

    Methods raise NotReady if a file is unusable, and OSError if it is unreadable.
    """

    def __init__(self, directory: str, readers: FolderReaders | None = None) -> None:
        self._directory = directory
        self._readers = readers or FolderReaders()
        self._files = PendingFiles(directory)
        self._copies = Copies(self._files)

    def steps(self) -> tuple[Step, ...]:
        return self._files.steps()

    def add_entry(self, network: Network, entry: dict[str, Any], *, can_add_file: bool = True) -> str:
        """Put the entry in a network. Return the name of the file that had to be copied for that, or ""."""
        file = self._copies.restored_names.get(network.file, network.file)
        with self._naming(file):
            text = self._files.text(file)
            if not is_single_plugin(file, text):
                self._add_to_list(file, entry, is_folder_read=self._readers.runtime, is_for_pods=not network.owner)
                self._add_to_network_behind_multus(text, entry)
                return ""
            needs_annotations = "capabilities" in entry and "kubernetes" not in entry
            main_file = self._multus_main_file(text)
            if needs_annotations or not (main_file or self._add_to_delegate(file, entry)):
                self._add_to_copy(file, entry, can_add_file)
                return file
        self._copies.remove_copy_of(file)
        if main_file:
            return self._add_to_main_file(main_file, entry, can_add_file)
        self._add_to_network_behind_multus(text, entry)
        return ""

    def find_entry(self, network: Network) -> dict[str, Any] | None:
        """Return the entry of a network, with the name and version that the runtime adds to it, or None."""
        location = self.locate(network)
        return location.entry if location else None

    def locate(self, network: Network) -> Location | None:
        """Return the place from which a network runs the entry, or None if it has none."""
        with self._naming(network.file):
            if copy := self._copies.find(network.file):
                return _inline_location("copy", copy, self._files.text(copy))
            text = self._files.text(network.file)
            if not _is_one_plugin(text):
                return self._locate_in_list(network.file, self._readers.runtime)
            main_file = multus.main_file(text, self._directory)
            if main_file and self._files.exists(main_file):
                return self._locate_in_list(main_file, self._readers.multus)
            return _inline_location("delegate", network.file, multus.main_delegate(text))

    def find_conflict(self, network: Network) -> NotReady | None:
        """Return the error for another mesh's plugin in a network, or in the one that Multus runs for it."""
        with self._naming(network.file):
            text = self._files.text(network.file)
            added = [plugin["type"] for plugin in self._copies.added_plugins(network.file)]
            main_file = multus.main_file(text, self._directory)
            main_plugins = read_network(self._directory, main_file).plugins if main_file else ()
            conflict = find_conflict((*network.plugins, *added, *multus.delegate_plugins(text), *main_plugins))
        return NotReady(f"{self._files.path(network.file)}: {conflict}", conflict.hint) if conflict else None

    def refresh_copies(self) -> None:
        self._copies.refresh()

    def restore_renamed_files(self) -> None:
        self._copies.restore_renamed_files()

    def remove_former_entries(self, network: Network) -> None:
        """Remove the entry from the folder of each network that ``network`` has replaced, as by a new name."""
        names = {other.name for other in list_networks(self._directory)}
        if "" in names:
            return  # that file may be in the middle of a rewrite
        path = self._files.path(network.file)
        if names_plugin(read_text(path)):
            return  # its time may be that of meshnet's own edit
        written_at = os.path.getmtime(path)
        for file in folder_entries(self._directory):
            # An older file is merely next in line while a provider restarts, which must find its folder again.
            if os.path.dirname(file) not in names and written_at >= os.path.getmtime(self._files.path(file)):
                self._files.remove(file)

    def remove_entries(self) -> NotReady | None:
        """Remove the plugin from every file that names it. Return the problem with a file that must keep it, if any."""
        self._copies.restore_renamed_files()
        self._copies.remove_all()
        problem = None
        for file in dict.fromkeys((*self._files.edited_names(), *files_naming_plugin(self._directory))):
            try:
                self._remove_entries_from(file)
            except NotReady as error:
                message = f"cannot remove {PLUGIN_TYPE} from {self._files.path(file)}: {error}"
                problem = NotReady(message, "fix the file and try again")
        return problem

    def _remove_entries_from(self, file: str) -> None:
        if os.path.basename(file) in (multus.CONFIG_FILE, FOLDER_FILE):
            self._files.remove(file)
        elif (text := self._files.read(file)) and names_plugin(text):
            new_text = remove_nested_entries(text)
            if names_plugin(new_text):
                raise NotReady("it is not in a list of plugins")
            self._files.write(file, new_text, f"remove {PLUGIN_TYPE} from {self._files.path(file)}", file)

    def _add_to_list(self, file: str, entry: dict[str, Any], *, is_folder_read: bool, is_for_pods: bool = True) -> None:
        """Put the entry in a list's folder, in the list itself, or in both."""
        text = self._files.text(file)
        if "plugins" not in parse_members(text) and (other_files := self._other_folder_files(file)):
            self._add_to_network_of_folder(file, entry, first_file=other_files[0])
            return
        parse_plugins(text)  # raises NotReady if the plugin can't run in this network
        # podman and nerdctl don't rewrite a network, and would leave its folder behind when they delete it.
        has_folder_entry = is_for_pods and not self._has_linked_folder(file) and self._add_to_folder(file, entry)
        if not has_folder_entry and (folder_entry := self._folder_entry_name(file)):
            self._files.remove(folder_entry)
        if has_folder_entry and is_folder_read:
            self._remove_entries_from(file)
        elif find_entry(text) != entry or any(map(names_plugin, multus.delegates(text))):
            self._write_entry(file, add_entry(remove_nested_entries(text), entry))

    def _add_to_network_of_folder(self, file: str, entry: dict[str, Any], first_file: str) -> None:
        """Add the entry to a list whose plugins are all in its folder. Whatever can run that list reads the folder."""
        require_supported_network(parse_members(self._files.text(file)))
        if first_file > self._folder_entry_name(file):
            raise NotReady(f"{first_file} would run after {PLUGIN_TYPE}", "give it a name that sorts earlier")
        if not self._add_to_folder(file, entry):
            raise NotReady('the network has no "cniVersion"', "add one to the file")

    def _add_to_folder(self, file: str, entry: dict[str, Any]) -> bool:
        """Put the entry in a list's folder. Return False if the plugin couldn't run from there."""
        members = parse_members(remove_nested_entries(self._files.text(file)))  # without a version that meshnet gave it
        folder_entry = self._folder_entry_name(file)
        # The plugin refuses a request without a version, and only an edit of the list can supply one.
        if not folder_entry or members.keys().isdisjoint(("cniVersion", "cniVersions")):
            return False
        description = f"add {PLUGIN_TYPE} to network {members['name'].data} in {self._files.path(folder_entry)}"
        self._files.write(folder_entry, json.dumps(entry) + "\n", description, file)
        return True

    def _add_to_main_file(self, main_file: str, entry: dict[str, Any], can_add_file: bool) -> str:
        """Add the entry to the file from which Multus reads its main network. Return that file if it was copied."""
        with self._naming(main_file):
            if not is_single_plugin(main_file, self._files.text(main_file)):
                self._add_to_list(main_file, entry, is_folder_read=self._readers.multus)
                return ""
            self._copies.redirect_multus(main_file, self._add_to_copy(main_file, entry, can_add_file))
            return main_file

    def _add_to_delegate(self, file: str, entry: dict[str, Any]) -> bool:
        """Add the entry to the main network inside Multus's file. Return False if there is none that can take it."""
        new_text = multus.add_to_main_delegate(self._files.text(file), entry)
        if new_text:
            self._write_entry(file, new_text)
        return bool(new_text)

    def _add_to_network_behind_multus(self, text: str, entry: dict[str, Any]) -> None:
        """Put the entry in the folder of the provider's network, which pods join while Multus restarts."""
        main_file = multus.main_file(text, self._directory)
        names = [json.loads(delegate).get("name") for delegate in multus.delegates(text)[:1]]
        for network in list_networks(self._directory):
            if (network.file == main_file or network.name in names) and not multus.is_multus(network):
                with contextlib.suppress(NotReady):  # pods have the plugin without it
                    parse_plugins(self._files.text(network.file))
                    if not self._has_linked_folder(network.file):
                        self._add_to_folder(network.file, entry)

    def _add_to_copy(self, file: str, entry: dict[str, Any], can_add_file: bool) -> str:
        copy = self._copies.write(file, entry)
        if not can_add_file:
            raise NotReady(
                "adding the plugin requires a copy of this file, and containerd would attach pods to both",
                "convert the file to a .conflist, or set containerd's max_conf_num to 1",
            )
        return copy

    def _multus_main_file(self, text: str) -> str:
        """Return the provider's file that Multus names, itself or through its copy, or "" if it names none here."""
        main_file = multus.main_file(text, self._directory)
        if main_file and not self._files.exists(main_file):
            raise NotReady(f"Multus's main network {main_file} doesn't exist", "set up the cluster network first")
        return self._copies.source_of(main_file) if main_file.endswith(COPY_SUFFIX) else main_file

    def _locate_in_list(self, file: str, is_folder_read: bool) -> Location | None:
        text = self._files.text(file)
        if _is_one_plugin(text):
            return None
        members = parse_members(text)
        has_plugins = "plugins" in members
        way: Way = "copy" if file.endswith(COPY_SUFFIX) else "list"
        if has_plugins and (location := _inline_location(way, file, text)):
            return location
        require_supported_network(members)
        folder_entry = self._folder_entry_name(file)
        if not folder_entry or not (entry_text := self._files.read(folder_entry)):
            return None
        is_used = is_folder_read or not has_plugins
        return Location("folder", folder_entry, _decode(entry_text) | _header(text), is_used)

    def _folder_entry_name(self, file: str) -> str:
        """Return the name that the entry has in a list's folder, or "" if the list can't have a folder."""
        folder = folder_name(file, _decode(self._files.text(file)))
        path = self._files.path(folder)
        is_taken = os.path.lexists(path) and not os.path.isdir(path)
        return f"{folder}/{FOLDER_FILE}" if folder and not is_taken else ""

    def _has_linked_folder(self, file: str) -> bool:
        """A link may lead out of the node's root, and the uninstallers before 0.10.0 miss an entry behind it."""
        folder = os.path.dirname(self._folder_entry_name(file))
        return bool(folder) and os.path.islink(self._files.path(folder))

    def _other_folder_files(self, file: str) -> list[str]:
        names = folder_files(self._directory, file, _decode(self._files.text(file)))
        return [name for name in names if os.path.basename(name) != FOLDER_FILE]

    def _write_entry(self, file: str, text: str) -> None:
        name = _decode(text).get("name", file)
        self._files.write(file, text, f"add {PLUGIN_TYPE} to network {name} in {self._files.path(file)}", file)

    @contextlib.contextmanager
    def _naming(self, file: str) -> Iterator[None]:
        """Put the file's path before the message of a NotReady."""
        try:
            yield
        except NotReady as error:
            raise NotReady(f"{self._files.path(file)}: {error}", error.hint) from None


def folder_entries(directory: str) -> list[str]:
    """Return the plugin's entries in the folders of a directory of networks."""
    files = (f"{name}/{FOLDER_FILE}" for name in list_directory(directory))
    return [file for file in files if os.path.isfile(f"{directory}/{file}")]


def files_naming_plugin(directory: str) -> list[str]:
    """Return the files in and below a directory that have an entry for the plugin, backups included.

    Raises OSError if a network configuration is unreadable.
    """
    files = set(folder_entries(directory))  # the walk doesn't enter a folder that is a link
    for parent, _, names in os.walk(directory):
        for path in (f"{parent}/{name}" for name in names if not name.startswith((TEMP_PREFIX, LEADER_FILE))):
            try:
                if os.path.isfile(path) and names_plugin(read_config_file(path).decode(errors="replace")):
                    files.add(os.path.relpath(path, directory))
            except OSError:
                if path.endswith(CONFIG_EXTENSIONS) and os.path.exists(path):
                    raise
    return sorted(files)


def _inline_location(way: Way, file: str, text: str) -> Location | None:
    """Return the location of the entry in the "plugins" of ``text``, or None if there is none."""
    if not text or _is_one_plugin(text) or (entry := find_entry(text)) is None:
        return None
    return Location(way, file, entry | _header(text))


def _is_one_plugin(text: str) -> bool:
    members = parse_members(text)
    return "type" in members and "plugins" not in members


def _header(text: str) -> dict[str, Any]:
    return {key: value for key, value in _decode(text).items() if key in ("name", "cniVersion")}


def _decode(text: str) -> dict[str, Any]:
    return {key: span.data for key, span in parse_members(text).items()}
