"""Read the configuration of a running program, which is untrusted."""

from __future__ import annotations

import contextlib
import fnmatch
import ipaddress
import os
from itertools import pairwise
from pathlib import Path, PurePosixPath

from meshnet.core.kernel.process.container_files import list_directory, read_file

MAX_BYTES = 1 << 20
MAX_FILES = 500


def read_argv(pid: int) -> list[str]:
    with open(f"/proc/{pid}/cmdline", "rb") as file:
        return os.fsdecode(file.read(1 << 16)).rstrip("\0").split("\0")


def option_values(argv: list[str], *options: str) -> list[str]:
    words = []
    for word in argv:
        if word.startswith("-"):
            words += word.split("=", 1)
        else:
            words.append(word)
    return [text for name, text in pairwise(words) if name in options]


def master_pid(pid: int) -> int:
    """Return a worker's master, which has the original arguments and is outside the worker's chroot."""
    name, _, fields = Path(f"/proc/{pid}/stat").read_bytes().partition(b" (")[2].rpartition(b") ")
    parent = int(fields.split()[1])
    with contextlib.suppress(OSError):
        is_sibling = Path(f"/proc/{parent}/ns/mnt").samefile(f"/proc/{pid}/ns/mnt")
        if is_sibling and Path(f"/proc/{parent}/comm").read_bytes() == name + b"\n":
            return parent
    return pid


class ConfigFiles:
    """The arguments and files of one process, with a limit for all files together. Methods raise OSError or ValueError.

    ``texts``: all that has been read.
    """

    def __init__(self, pid: int) -> None:
        self.argv = read_argv(pid)
        self.texts: list[str] = []
        self._root = f"/proc/{pid}/root"
        self.directory = PurePosixPath(Path(f"/proc/{pid}/cwd").readlink())
        self._bytes_left = MAX_BYTES
        self._files_left = MAX_FILES

    def read(self, path: str | PurePosixPath) -> str:
        self._count_file()
        data = read_file(self._root, str(self.directory / path), self._bytes_left + 1)
        self._bytes_left -= len(data)
        if self._bytes_left < 0:
            raise ValueError(f"larger than {MAX_BYTES >> 20} MiB")
        self.texts.append(data.decode("utf-8-sig", "replace"))
        return self.texts[-1]

    def read_all(self, path: str, pattern: str) -> list[str]:
        """Read a file, or the files of a directory that match ``pattern``."""
        try:
            paths = self.matching(PurePosixPath(path, pattern))
        except NotADirectoryError:
            paths = []
        return [self.read(file) for file in paths or [PurePosixPath(path)]]

    def matching(self, pattern: PurePosixPath) -> list[PurePosixPath]:
        """Expand wildcards in the last component."""
        if set("*?[").isdisjoint(pattern.name):
            return [pattern]
        self._count_file()
        try:
            names = list_directory(self._root, str(self.directory / pattern.parent), MAX_FILES + 1)
        except FileNotFoundError:
            return []
        if len(names) > MAX_FILES:
            raise ValueError(f"more than {MAX_FILES} files")
        return [pattern.parent / name for name in sorted(fnmatch.filter(names, pattern.name)) if name[0] != "."]

    def _count_file(self) -> None:
        self._files_left -= 1
        if self._files_left < 0:
            raise ValueError(f"more than {MAX_FILES} files")


def parse_port(text: str) -> int | None:
    return int(text) if text.isdecimal() and len(text) <= 5 and int(text) <= 0xFFFF else None


def parse_endpoint(text: str, default_port: int = 0) -> tuple[str, int] | None:
    """Return (address, port), or None for a host name, a variable or a Unix socket."""
    has_port = ":" in text and not text.endswith("]")
    host, _, port_text = (text if has_port else f"{text}:{default_port}").rpartition(":")
    port = parse_port(port_text)
    try:
        address = ipaddress.ip_address("127.0.0.1" if host == "localhost" else host.strip("[]").partition("%")[0])
    except ValueError:
        return None
    return None if port is None else (str(address), port)
