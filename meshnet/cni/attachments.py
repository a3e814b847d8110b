"""On-disk records of the attachments that the plugin has written rules for, one small file each.

An attachment is CNI's term for one interface of one container in one network. GC needs the records because the runtime
lists only live attachments. CHECK needs them to compare against the spec that ADD applied, since a pod's annotations
can change later. Removing rules needs no record: they are recognised by their tags.
"""

from __future__ import annotations

import os

from meshnet.cni.protocol import IO_FAILURE
from meshnet.model.errors import CniError
from meshnet.model.value import value
from meshnet.spec.jsontext import decode, encode

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Any

FORMAT_VERSION = 1
"""Records in any other format were written by an older or newer plugin and are ignored."""

SUFFIX = ".json"
TEMP_PREFIX = "half."
"""A record is written under this prefix plus the process id, then renamed."""


@value
class Attachment:
    """The record of one container interface in one network.

    ``netns`` is the path of its network namespace, which ``device`` and ``inode`` identify. ``spec`` is the spec that
    ADD applied. ``pod`` (``namespace/name``) and ``uid`` are empty if the runtime did not pass them.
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
        text = encode({"form": FORMAT_VERSION, **{name: getattr(attachment, name) for name in _field_names()}})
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
        records = (
            self._read(f"{self.directory}/{network}/{name}")
            for name in self._record_names(network, container, interface)
        )
        return next((record for record in records if record is not None), None)

    def delete(self, network: str, container: str, interface: str) -> None:
        """Delete the record of an attachment.

        If ``network`` is empty, as in a DEL with an incomplete configuration, search all networks.
        """
        for network_name in [network] if network else _list_directory(self.directory):
            for name in self._record_names(network_name, container, interface):
                _remove(f"{self.directory}/{network_name}/{name}")

    def keys(self, network: str) -> list[tuple[str, str]]:
        """Return (container, interface) for each attachment in a network.

        Also deletes temporary files left by plugin processes that were killed.
        """
        directory = f"{self.directory}/{network}"
        names = _list_directory(directory)
        for name in names:
            if name.startswith(TEMP_PREFIX) and not os.path.exists(f"/proc/{name.removeprefix(TEMP_PREFIX)}"):
                _remove(f"{directory}/{name}")
        return [(container, interface) for _, _, container, interface in filter(None, map(_parse_file_name, names))]

    def all(self) -> Iterator[Attachment]:
        """Yield the attachments of all networks."""
        for network in _list_directory(self.directory):
            for name in _list_directory(f"{self.directory}/{network}"):
                record = self._read(f"{self.directory}/{network}/{name}") if _parse_file_name(name) else None
                if record is not None:
                    yield record

    def others_in_namespace(self, device: int, inode: int, exclude: tuple[str, str, str]) -> list[Attachment]:
        """Return the attachments in the network namespace with this device and inode, except ``exclude``.

        ``exclude`` is (network, container, interface). An empty network matches any network.
        """
        excluded_network, container, interface = exclude
        records = []
        for network in _list_directory(self.directory):
            for name in _list_directory(f"{self.directory}/{network}"):
                parts = _parse_file_name(name)  # device, inode, container, interface
                is_excluded = parts[2:] == (container, interface) and excluded_network in ("", network)
                if parts[:2] == (str(device), str(inode)) and not is_excluded:
                    records.append(self._read(f"{self.directory}/{network}/{name}"))
        return [record for record in records if record is not None]

    def _record_names(self, network: str, container: str, interface: str) -> list[str]:
        """Return the names of an attachment's record files, whichever namespace they refer to."""
        names = _list_directory(f"{self.directory}/{network}")
        return [name for name in names if _parse_file_name(name)[2:] == (container, interface)]

    def _read(self, path: str) -> Attachment | None:
        """Load a record. Return None if the file is missing, corrupt or in another format version."""
        try:
            with open(path, encoding="utf-8") as file:
                fields = decode(file.read())
        except (FileNotFoundError, ValueError):
            return None
        except OSError as error:
            raise CniError(IO_FAILURE, f"cannot read attachment record {path}: {error.strerror}") from error
        if not isinstance(fields, dict) or fields.pop("form", None) != FORMAT_VERSION:
            return None
        fields = {"uid": "", **fields}  # earlier versions did not record the uid
        return Attachment(**fields) if set(fields) == set(_field_names()) else None


def _file_name(attachment: Attachment) -> str:
    namespace_id = f"{attachment.device}.{attachment.inode}"
    return f"{namespace_id}.{attachment.container}@{attachment.interface}{SUFFIX}"


def _parse_file_name(name: str) -> tuple[str, ...]:
    """Split a record's file name into (device, inode, container, interface). Return () for any other file."""
    device, _, rest = name.removesuffix(SUFFIX).partition(".")
    inode, _, rest = rest.partition(".")
    container, separator, interface = rest.partition("@")  # container ids cannot contain "@"
    is_record = name.endswith(SUFFIX) and device.isdigit() and inode.isdigit() and separator
    return (device, inode, container, interface) if is_record else ()


def _field_names() -> tuple[str, ...]:
    return Attachment.__match_args__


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
        raise CniError(IO_FAILURE, f"cannot remove attachment record {path}: {error.strerror}") from error
