"""Read and set the sysctl for early demux, a shortcut that finds a packet's socket before NAT has changed its port."""

from __future__ import annotations

import os

from meshnet.core.kernel import debug
from meshnet.core.model.names import EARLY_DEMUX as NAME

PATH = f"/proc/sys/{NAME.replace('.', '/')}"


def is_enabled() -> bool:
    """Return whether the shortcut is on in the current namespace. That is the default, if the sysctl is hidden."""
    try:
        with open(PATH, "rb") as file:
            return file.read().strip() != b"0"
    except OSError:
        return True


def is_writable() -> bool:
    """Return False in most containers, where /proc/sys is read-only."""
    return os.access(PATH, os.W_OK, effective_ids=True)


def write(*, on: bool) -> None:
    """Set the sysctl in the current namespace. Raises OSError."""
    debug.log(f"set {NAME}={int(on)}")
    with open(PATH, "w", encoding="ascii") as file:
        file.write(f"{int(on)}\n")
