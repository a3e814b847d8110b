"""On-disk records of the attachments that the plugin has written rules for, one small file each.

An attachment is CNI's term for one interface of one container in one network. The CNI GC verb uses the records to find
attachments that the runtime has forgotten. CHECK uses them to look up the spec that ADD applied, since a pod's
annotations can change later.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

from meshnet.cni.protocol import IO_FAILURE
from meshnet.core.model.errors import CniError
from meshnet.core.model.value import rare_value
from meshnet.core.spec.jsontext import decode, encode

FORMAT_VERSION = 1
"""Records in any other format were written by an older or newer plugin and are ignored."""

FORMAT_VERSION_KEY = "form"

SUFFIX = ".json"
TEMP_PREFIX = "half."
"""A record is written under this prefix plus the process id, then renamed."""


@rare_value
class Attachment:
    """The record of one container interface in one network.

    ``netns`` is the path of the container's network namespace. ``device`` and ``inode`` identify that namespace.
    ``spec`` is the spec that ADD applied.
    ``pod`` is the pod's ``namespace/name``, and ``uid`` is its Kubernetes UID. Both are empty if unknown.
    """

    network: str
    container: str
    interface: str
    netns: str
    device: int
    inode: int
    pod: str = ""
    spec: dict[str, Any] | None = None
    uid: str = ""

    def is_in_namespace(self, device: int, inode: int) -> bool:
        """Return whether the recorded network namespace has this device and inode number."""
        return (self.device, self.inode) == (device, inode)


_FIELD_NAMES = Attachment.__match_args__


@rare_value
class _RecordName:
    """The parts of a record's file name: ``DEVICE.INODE.CONTAINER@INTERFACE.json``."""

    device: str
    inode: str
    container: str
    interface: str


class AttachmentStore:
    """The attachment records of one node. Methods raise CniError (IO_FAILURE) on file system errors.

    The directory is created by the first ``save``. File names include the namespace's inode, so attachments that share
    a namespace can be found without opening every file.
    """

    def __init__(self, directory: str) -> None:
        self.directory = directory

    def save(self, attachment: Attachment) -> None:
        """Write a record atomically, replacing any earlier record of the same attachment."""
        directory = f"{self.directory}/{attachment.network}"
        path = f"{directory}/{_file_name(attachment)}"
        fields = {name: getattr(attachment, name) for name in _FIELD_NAMES}
        text = encode({FORMAT_VERSION_KEY: FORMAT_VERSION, **fields})
        try:
            os.makedirs(directory, 0o700, exist_ok=True)
            temp_path = f"{directory}/{TEMP_PREFIX}{os.getpid()}"
            with open(temp_path, "w", encoding="utf-8") as file:
                file.write(text)
            os.replace(temp_path, path)
        except OSError as error:
            raise CniError(IO_FAILURE, f"cannot save attachment record {path}: {error.strerror}") from error
        for name in self._record_names(attachment.network, attachment.container, attachment.interface):
            if name != _file_name(attachment):
                _remove(f"{directory}/{name}")  # stale: it refers to the interface's previous namespace

    def find(self, network: str, container: str, interface: str) -> Attachment | None:
        """Return the record of an attachment, or None if it has no valid record."""
        for name in self._record_names(network, container, interface):
            record = self._read(f"{self.directory}/{network}/{name}")
            if record is not None:
                return record
        return None

    def delete(self, network: str, container: str, interface: str) -> None:
        """Delete the record of an attachment.

        If ``network`` is empty, as in a DEL with an incomplete configuration, search all networks.
        """
        network_names = [network] if network else _list_directory(self.directory)
        for network_name in network_names:
            for name in self._record_names(network_name, container, interface):
                _remove(f"{self.directory}/{network_name}/{name}")

    def keys(self, network: str) -> list[tuple[str, str]]:
        """Return (container, interface) for each attachment in a network.

        Also deletes temporary files left by plugin processes that were killed.
        """
        directory = f"{self.directory}/{network}"
        for name in _list_directory(directory):
            writer_pid = name.removeprefix(TEMP_PREFIX)
            if name.startswith(TEMP_PREFIX) and not os.path.exists(f"/proc/{writer_pid}"):
                _remove(f"{directory}/{name}")
        return [(parts.container, parts.interface) for _, parts in self._record_files(network)]

    def all(self) -> Iterator[Attachment]:
        """Yield the attachments of all networks."""
        for network in _list_directory(self.directory):
            for name, _ in self._record_files(network):
                record = self._read(f"{self.directory}/{network}/{name}")
                if record is not None:
                    yield record

    def others_in_namespace(self, device: int, inode: int, exclude: tuple[str, str, str]) -> list[Attachment]:
        """Return the attachments in the network namespace with this device and inode, except ``exclude``.

        ``exclude`` is (network, container, interface). Pass "" as the network to match all networks.
        """
        records = []
        for network in _list_directory(self.directory):
            for name, parts in self._record_files(network):
                is_in_namespace = (parts.device, parts.inode) == (str(device), str(inode))
                key = (network, parts.container, parts.interface)
                key_for_any_network = ("", parts.container, parts.interface)
                if is_in_namespace and exclude not in (key, key_for_any_network):
                    records.append(self._read(f"{self.directory}/{network}/{name}"))
        return [record for record in records if record is not None]

    def _record_files(self, network: str) -> list[tuple[str, _RecordName]]:
        """Return (file name, parsed file name) for each record in a network."""
        names = _list_directory(f"{self.directory}/{network}")
        return [(name, parts) for name in names if (parts := _parse_file_name(name))]

    def _record_names(self, network: str, container: str, interface: str) -> list[str]:
        """Return the names of an attachment's record files. There can be several if its namespace was replaced."""
        files = self._record_files(network)
        return [name for name, parts in files if parts.container == container and parts.interface == interface]

    def _read(self, path: str) -> Attachment | None:
        """Load a record. Return None if the file is missing, corrupt or in another format version."""
        try:
            with open(path, encoding="utf-8") as file:
                fields = decode(file.read())
        except (FileNotFoundError, ValueError):
            return None
        except OSError as error:
            raise CniError(IO_FAILURE, f"cannot read attachment record {path}: {error.strerror}") from error
        if not isinstance(fields, dict) or fields.pop(FORMAT_VERSION_KEY, None) != FORMAT_VERSION:
            return None
        fields = {"uid": "", **fields}  # the pod's uid is optional
        return Attachment(**fields) if set(fields) == set(_FIELD_NAMES) else None


def _file_name(attachment: Attachment) -> str:
    namespace_id = f"{attachment.device}.{attachment.inode}"
    return f"{namespace_id}.{attachment.container}@{attachment.interface}{SUFFIX}"


def _parse_file_name(name: str) -> _RecordName | None:
    """Parse a file name such as ``4.4026532288.abc123@eth0.json``. Return None if the file is not a record."""
    device, _, rest = name.removesuffix(SUFFIX).partition(".")
    inode, _, rest = rest.partition(".")
    container, separator, interface = rest.partition("@")  # container ids cannot contain "@"
    is_record = name.endswith(SUFFIX) and device.isdigit() and inode.isdigit() and separator
    return _RecordName(device, inode, container, interface) if is_record else None


def _list_directory(directory: str) -> list[str]:
    """Return the sorted entries of a directory, or [] if it does not exist."""
    try:
        return sorted(os.listdir(directory))
    except (FileNotFoundError, NotADirectoryError):
        return []
    except OSError as error:
        raise CniError(IO_FAILURE, f"cannot list state directory {directory}: {error.strerror}") from error


def _remove(path: str) -> None:
    try:
        os.unlink(path)
    except FileNotFoundError:
        pass  # a concurrent plugin process already removed it
    except OSError as error:
        raise CniError(IO_FAILURE, f"cannot remove state file {path}: {error.strerror}") from error
