"""The plans that this node compiled earlier. Most pods have equal specs, and then ADD needn't load the compiler."""

from __future__ import annotations

import contextlib
import marshal
import os
from binascii import crc32
from typing import Any

from meshnet import __version__
from meshnet.model.cidr import Cidr
from meshnet.model.marks import Mark
from meshnet.model.nft import NftChain, NftSet, NftTable
from meshnet.model.plan import ChainText, EntryText, Plan, SetText, TableText
from meshnet.model.ports import PortRange
from meshnet.model.routing import LocalAddress, PolicyRule, Route
from meshnet.model.spec import Spec
from meshnet.model.value import replace

DIRECTORY = ".plans"
"""In the state directory. No network's name starts with a dot."""

SLOTS, MAX_BYTES = 64, 128 * 1024
"""Annotations can make any number of specs, so plans share a fixed number of files."""

RULE_PARTS = (Plan, TableText, ChainText, EntryText, SetText, NftTable, NftChain, NftSet)
PARTS = {part.__name__: part for part in (*RULE_PARTS, PolicyRule, Route, LocalAddress, Cidr, Mark, PortRange)}


class SavedPlans:
    """Each file holds everything that its plan depends on, and the plan. Any problem counts as a miss."""

    def __init__(self, state_directory: str) -> None:
        self._directory = f"{state_directory}/{DIRECTORY}"

    def find(self, inputs: object) -> Plan | None:
        with contextlib.suppress(OSError, EOFError, ValueError, TypeError, KeyError):
            key = _key(inputs)
            with open(os.open(self._path(key), os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
                status = os.fstat(file.fileno())
                if status.st_uid != os.geteuid() or status.st_mode & 0o022:
                    return None
                saved_key, data = marshal.loads(file.read(MAX_BYTES))  # noqa: S302 (only this user can write it)
            if saved_key == key and isinstance(plan := _from_data(data), Plan):
                return plan
        return None

    def keep(self, inputs: object, plan: Plan) -> None:
        with contextlib.suppress(OSError, ValueError):
            key = _key(inputs)
            data = marshal.dumps((key, _to_data(plan)))
            if len(data) > MAX_BYTES:
                return
            os.makedirs(self._directory, 0o700, exist_ok=True)
            path = self._path(key)
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)
            # No rename is needed: a file that is cut short doesn't load.
            with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                file.write(data)

    def _path(self, key: str) -> str:
        return f"{self._directory}/{crc32(key.encode()) % SLOTS}"


def _key(inputs: object) -> str:
    """Another build may compile differently under the same version. No copy can preserve a change time."""
    return ascii([__version__, __file__, os.stat(__file__).st_ctime_ns, _to_data(inputs)])


def _to_data(item: Any) -> Any:
    if isinstance(item, tuple):
        return [_to_data(element) for element in item]
    if isinstance(item, Spec) and item.is_only_a_sidecar:
        item = replace(item, name="")  # Istio's specs have their pods' names, and would never share a plan
    if fields := getattr(item, "__match_args__", ()):
        return {type(item).__name__: [_to_data(getattr(item, name)) for name in fields]}
    return item


def _from_data(data: Any) -> Any:
    if isinstance(data, list):
        return tuple(map(_from_data, data))
    if isinstance(data, dict):
        ((name, fields),) = data.items()
        return PARTS[name](*_from_data(fields))
    return data
