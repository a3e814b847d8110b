"""What ADD did for earlier pods. Most pods have equal settings, and then ADD needn't parse or compile a spec."""

from __future__ import annotations

import contextlib
import marshal
import os
from binascii import crc32
from typing import Any

from meshnet import __version__
from meshnet.core.kernel import debug
from meshnet.core.model.cidr import Cidr
from meshnet.core.model.marks import Mark
from meshnet.core.model.plan import ChainText, EntryText, Plan, ReusablePlan, SetText, TableText, Traits
from meshnet.core.model.ports import PortRange
from meshnet.core.model.routing import LocalAddress, PolicyRule, Route
from meshnet.core.model.value import rare_value

DIRECTORY = ".plans"
"""In the state directory. No network's name starts with a dot."""

SLOTS = 64
"""Annotations can make any number of specs, so plans share a fixed number of files."""

MAX_BYTES = 128 * 1024
"""The size limit of each file."""


@rare_value
class Setup:
    """What ADD applied to a pod, for reuse by pods with equal settings.

    ``document`` is the spec for the pod's record, as JSON. ``reason`` and ``overrides`` are for the log.
    """

    reusable: ReusablePlan
    document: str
    is_named_after_pod: bool = False
    reason: str = ""
    overrides: tuple[str, ...] = ()


RULE_PARTS = (Setup, ReusablePlan, Plan, TableText, ChainText, EntryText, SetText, Traits)
PARTS = {part.__name__: part for part in (*RULE_PARTS, PolicyRule, Route, LocalAddress, Cidr, Mark, PortRange)}


class SavedPlans:
    """An on-disk cache of the setups of earlier pods.

    Each file holds the settings of a pod, and its setup. Any problem counts as a miss.
    """

    def __init__(self, state_directory: str) -> None:
        self._directory = f"{state_directory}/{DIRECTORY}"

    def find(self, inputs: object) -> Setup | None:
        """Return the setup that was saved for these settings, or None."""
        try:
            key = _key(inputs)
            saved_key, data = marshal.loads(_read_own_file(self._path(key)))  # noqa: S302 (only this user writes it)
            if saved_key != key:
                return None  # other settings share the file
            setup = _from_data(data)
        except FileNotFoundError:
            return None
        except (OSError, EOFError, ValueError, TypeError, KeyError, RecursionError) as error:
            debug.log_discarded(error)
            return None
        return setup if isinstance(setup, Setup) else None

    def keep(self, inputs: object, setup: Setup) -> None:
        """Save the setup for these settings, unless it is too large."""
        try:
            key = _key(inputs)
            data = marshal.dumps((key, _to_data(setup)))
            if len(data) > MAX_BYTES:
                return
            os.makedirs(self._directory, 0o700, exist_ok=True)
            _replace_file(self._path(key), data)
        except (OSError, ValueError, RecursionError) as error:
            debug.log_discarded(error)

    def _path(self, key: str) -> str:
        return f"{self._directory}/{crc32(key.encode()) % SLOTS}"


def _read_own_file(path: str) -> bytes:
    """Return a file's content. Raises OSError if it is unreadable, or if another user could have written it."""
    fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    with open(fd, "rb") as file:
        status = os.fstat(fd)
        if status.st_uid != os.geteuid() or status.st_mode & 0o022:
            raise PermissionError(f"another user can write {path}")
        return file.read(MAX_BYTES)


def _replace_file(path: str, data: bytes) -> None:
    """Write a new, private file. No rename is needed, because a file that is cut short doesn't load."""
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with open(fd, "wb") as file:
        file.write(data)


def _key(inputs: object) -> str:
    """Return the cache key for these settings and this installation of meshnet."""
    # Another build may compile differently under the same version. No copy can preserve a change time.
    return ascii([__version__, __file__, os.stat(__file__).st_ctime_ns, inputs])


def _to_data(item: Any) -> Any:
    """Convert a tuple to a list, and a value to {class name: fields}, so that marshal can write them."""
    if isinstance(item, tuple):
        return [_to_data(element) for element in item]
    if fields := getattr(item, "__match_args__", ()):
        return {type(item).__name__: [_to_data(getattr(item, name)) for name in fields]}
    return item


def _from_data(data: Any) -> Any:
    if isinstance(data, list):
        return tuple(map(_from_data, data))
    if isinstance(data, dict):
        ((name, fields),) = data.items()
        part_class = PARTS.get(name) or _nftables_part(name)
        return part_class(*_from_data(fields))
    return data


def _nftables_part(name: str) -> Any:
    from meshnet.core.model.nft import NftChain, NftSet, NftTable

    return {part.__name__: part for part in (NftTable, NftChain, NftSet)}[name]
