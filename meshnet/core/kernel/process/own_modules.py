"""Let a long-running command import meshnet's modules as they were when it started, whatever an upgrade does to them.

Importing everything at the start would cost seconds and tens of megabytes. Instead, the files are copied into one
read-only file in memory, which the command's children share, and later imports read that copy.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import struct
import sys
from collections.abc import Iterator
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import MAGIC_NUMBER, cache_from_source, spec_from_file_location
from pathlib import Path
from typing import NamedTuple

from meshnet.core.kernel import libc

PACKAGE = "meshnet"
UNUSED_PACKAGES = ("meshnet.lab", "meshnet.testing")
"""No long-running command imports these."""


class _Module(NamedTuple):
    """A module's ``source`` file with its time and size, and the place in the copy of its bytecode or else source."""

    source: str
    mtime: float
    size: int
    is_bytecode: bool
    span: slice


def keep_own_modules() -> None:
    """Serve all later imports of meshnet from a copy of its present files. Raises OSError."""
    package = sys.modules[PACKAGE]
    is_in_files = isinstance(package.__loader__, SourceFileLoader)
    if is_in_files and not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _Finder(package.__path__[0]))


class _Finder:
    def __init__(self, folder: str) -> None:
        self._modules: dict[str, _Module] = {}
        with open(libc.memfd_create("modules"), "wb") as copy:
            for name, source in _sources(folder, PACKAGE):
                status = source.stat()
                bytecode = _current_bytecode(source.path, status)
                start = copy.tell()
                copy.write(bytecode or Path(source.path).read_bytes())
                span = slice(start, copy.tell())
                self._modules[name] = _Module(source.path, status.st_mtime, status.st_size, bool(bytecode), span)
            copy.flush()
            # Unprivileged workers inherit the mapping, and must not be able to change the code that root runs.
            os.fchmod(copy.fileno(), 0o400)
            with Path(f"/proc/self/fd/{copy.fileno()}").open("rb") as read_only:
                self._copy = mmap.mmap(read_only.fileno(), 0, prot=mmap.PROT_READ)

    def find_spec(self, name: str, _path: object, _target: object = None, /) -> ModuleSpec | None:
        module = self._modules.get(name)
        if module is None:
            return None
        return spec_from_file_location(name, module.source, loader=_Loader(name, module, self._copy))


class _Loader(SourceFileLoader):
    def __init__(self, name: str, module: _Module, copy: mmap.mmap) -> None:
        super().__init__(name, module.source)
        self._module = module
        self._copy = copy

    def path_stats(self, path: str) -> dict[str, float]:
        """Return the source's state at the start. Python ignores any bytecode on disk that doesn't fit it."""
        del path
        return {"mtime": self._module.mtime, "size": self._module.size}

    def get_data(self, path: str) -> bytes:
        module = self._module
        copied = cache_from_source(module.source) if module.is_bytecode else module.source
        return self._copy[module.span] if path == copied else super().get_data(path)


def _sources(folder: str, package: str) -> Iterator[tuple[str, os.DirEntry[str]]]:
    """Yield the name and the file of each module in a package and its subpackages."""
    for entry in list(os.scandir(folder)):
        name = f"{package}.{entry.name}"
        if entry.name.endswith(".py"):
            yield name.removesuffix(".py").removesuffix(".__init__"), entry
        elif entry.is_dir() and entry.name != "__pycache__" and name not in UNUSED_PACKAGES:
            yield from _sources(entry.path, name)


def _current_bytecode(source: str, status: os.stat_result) -> bytes:
    """Return the cached bytecode if Python would use it without reading the source (PEP 552), or else nothing."""
    by_time = MAGIC_NUMBER + struct.pack("<3I", 0, int(status.st_mtime) & 0xFFFFFFFF, status.st_size)
    unchecked = MAGIC_NUMBER + struct.pack("<I", 1)
    with contextlib.suppress(OSError):
        bytecode = Path(cache_from_source(source)).read_bytes()
        if bytecode.startswith((by_time, unchecked)):
            return bytecode
    return b""
