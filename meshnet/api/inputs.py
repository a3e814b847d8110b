"""Checks of the arguments that several public functions share."""

from __future__ import annotations

from collections.abc import Callable

from meshnet.kernel.netns import NamespaceRef, namespace_ref
from meshnet.model import arguments
from meshnet.observe.files import File

BACKENDS = ("auto", "iptables-nft", "iptables-legacy", "libiptc", "nftables")


def as_callback(name: str, callback: Callable[..., None] | None) -> Callable[..., None]:
    if callback is not None and not callable(callback):
        raise arguments.invalid(name, callback, "use a function")
    return (lambda *_: None) if callback is None else callback


def as_namespace_ref(netns: File | None, pid: int | str | None) -> NamespaceRef:
    if isinstance(pid, str) and pid.isdecimal():
        pid = int(pid)
    arguments.check_optional_numbers(arguments.PIDS, pid=pid)
    return namespace_ref(None if netns is None else arguments.as_path("netns", netns), pid)
