"""The iptables tools of one variant: read and write the rules of the namespace that the calling thread is in.

Text in, text out. Both variants print the same text for the same rules (1.8.9: the vocabulary of this project comes
back as fed, apart from ``--syn``, bare addresses and the order of conntrack states), in another order of tables.
"""

from __future__ import annotations

import _struct as struct
import posix

from meshnet.kernel import netns, nft_table
from meshnet.kernel.netlink import NETFILTER, PROTOCOL_FAMILY, Netlink, attribute, nfgenmsg, text_attribute
from meshnet.kernel.run import run, start
from meshnet.kernel.tasks import deferred_task, process_task, run_task
from meshnet.model.errors import BusyError, ToolError
from meshnet.model.hooks import BUILT_IN_CHAINS

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Literal

    from meshnet.kernel.run import ChildProcess, CommandResult
    from meshnet.kernel.tasks import Task
    from meshnet.model.cidr import Family

    Variant = Literal["nft", "legacy"]

LOCK_WAIT = 5
"""Seconds to wait for the xtables lock. The legacy tools wait for ever by default, and kubelet kills us meanwhile."""

LOCKED = 4
"""Exit status of the tools for a resource problem: the lock, but with nft also a busy chain (iptables(8))."""

NAMES = {4: "ip_tables_names", 6: "ip6_tables_names"}
"""In /proc/net: the legacy tables that exist. Reading it creates none; ``iptables-legacy -L`` and -save do."""

EXTENSIONS = {"owner": (1, 0), "REDIRECT": (0, 1)}
"""Revision and kind (match or target) of two extensions that every mesh needs: xt_owner and xt_REDIRECT."""

GET_EXTENSION = 11 << 8
EXTENSION_NAME, EXTENSION_REVISION, EXTENSION_KIND = 1, 2, 3
"""NFNL_SUBSYS_NFT_COMPAT and the attributes of its one request (linux/netfilter/nf_tables_compat.h)."""

HINTS = {
    "missing kernel module": "this kernel lacks modules that iptables needs: choose the backend nftables",
    "do you need to insmod": "this kernel has no tables of iptables-legacy: choose the backend nftables",
}


def tool_name(family: Family, variant: Variant, verb: str = "") -> str:
    """The name of a tool, such as ``ip6tables-nft-save``; both Debian's and Red Hat's packages have these names."""
    return f"{'ip6tables' if family == 6 else 'iptables'}-{variant}{'-' + verb if verb else ''}"


def legacy_tables(family: Family) -> tuple[str, ...]:
    """The legacy tables that the current namespace has, newest first; none when the kernel has no such tables."""
    try:
        with open(f"/proc/thread-self/net/{NAMES[family]}", encoding="utf-8") as file:
            return tuple(file.read().split())
    except FileNotFoundError:
        return ()
    except OSError as error:
        raise ToolError(f"can't see which legacy tables there are: {error.strerror}") from error


def missing_extension(extensions: Mapping[str, tuple[int, int]] = EXTENSIONS) -> str:
    """Return which module iptables-nft lacks on this kernel, or nothing. The kernel loads those that it has.

    On RHEL 10 the tools can be installed without the modules (package kernel-modules-extra).
    """
    with Netlink(NETFILTER, "iptables' extensions") as netlink:
        for name, (revision, kind) in extensions.items():
            numbers = ((EXTENSION_REVISION, revision), (EXTENSION_KIND, kind))
            body = b"".join(attribute(key, struct.pack("!I", number)) for key, number in numbers)
            asked = nfgenmsg(PROTOCOL_FAMILY[4]) + text_attribute(EXTENSION_NAME, name) + body
            if netlink.request(GET_EXTENSION, 0, asked)[0]:
                return f"this kernel has no xt_{name} or no nft_compat"
    return ""


def missing_tables() -> str:
    """Return what iptables-legacy lacks on this kernel, or nothing. Loads ip_tables, as the tool itself does."""
    if posix.access(f"/proc/thread-self/net/{NAMES[4]}", posix.F_OK):
        return ""
    try:
        loaded = run(["modprobe", "-q", "ip_tables"], timeout=10.0).ok
    except ToolError:  # no modprobe, as in most containers
        loaded = False
    return "" if loaded else "this kernel has no ip_tables"


class Xtables:
    """``iptables-nft`` or ``iptables-legacy`` with their IPv6 twins. Holds no state: enter a namespace, then call.

    The legacy lock is one file for all pods that share a mount namespace, so in a namespace other than the one this
    process came up in, the tools get a lock of their own; who wants to be alone in that namespace takes
    ``locks.NamespaceLock``.
    """

    __slots__ = ("name", "variant")

    def __init__(self, variant: Variant) -> None:
        self.variant: Variant = variant
        self.name = f"iptables-{variant}"

    def existing_tables(self, family: Family) -> tuple[str, ...]:
        """The tables that a family has, asked of the kernel without a process; ToolError. Looking creates none."""
        if self.variant == "legacy":
            return legacy_tables(family)
        # in a table of another name there may be anything, but the tools neither read nor write it
        return tuple(table for table in nft_table.tables(family) if table in BUILT_IN_CHAINS)

    def save(self, family: Family, counters: bool = False) -> str:
        """The rules of a family as iptables-save prints them, with packet and byte counts if wanted.

        MissingToolError, ToolError. Empty when there is no table, and then no process is needed for it.
        """
        return run_task(lambda: self.begin_save(family, counters))

    def begin_save(self, family: Family, counters: bool = False) -> Task[str]:
        """Start a ``save`` and return at once, so that both families run side by side; ``finish`` it."""
        if not self.existing_tables(family):
            return deferred_task(str)
        return process_task(start([tool_name(family, self.variant, "save"), *(["-c"] if counters else [])]), _saved)

    def restore(self, family: Family, text: str, *, test: bool = False) -> None:
        """Carry out a restore text on top of what there is, each table all or nothing; only check it with ``test``.

        MissingToolError, ToolError with the tool's words and the line, BusyError when the lock wasn't to be had.
        Tables in front of the one that fails stay changed.
        """
        run_task(lambda: self.begin_restore(family, text, test=test))

    def begin_restore(self, family: Family, text: str, *, test: bool = False) -> Task[object]:
        """Start a restore and return at once, so that both families run side by side; ``finish`` it."""
        argv = [tool_name(family, self.variant, "restore"), "--noflush", *(["--test"] if test else [])]
        return process_task(self._started(argv, text), lambda ran: _restored(ran, text))

    def _started(self, argv: list[str], text: str) -> ChildProcess:
        if self.variant == "nft":
            return start(argv, text=text)
        argv += ["-w", str(LOCK_WAIT)]
        limit = LOCK_WAIT + 30.0
        if netns.in_initial_namespace():
            return start(argv, text=text, timeout=limit)
        lock = posix.memfd_create("meshnet-xtables-lock")
        try:
            env = {"XTABLES_LOCKFILE": f"/proc/self/fd/{lock}"}
            return start(argv, text=text, timeout=limit, env=env, keep_fds=(lock,))
        finally:
            posix.close(lock)

    def delete_empty_table(self, family: Family, table: str) -> bool:
        """Delete an nft table that holds nothing but empty chains with policy ACCEPT; whether it is gone now.

        Legacy tables can't be deleted while their module is loaded: False.
        """
        return self.variant == "nft" and nft_table.delete_empty_table(family, table)


def _saved(ran: CommandResult) -> str:
    if not ran.ok:
        raise ToolError(f"{ran.argv[0]} refused", detail=ran.err)
    return ran.out


def _restored(ran: CommandResult, text: str) -> None:
    if not ran.ok:
        raise _refusal(ran, text)


def _refusal(ran: CommandResult, text: str) -> ToolError:
    tool = ran.argv[0]
    if ran.code == LOCKED and "xtables lock" in ran.err:
        return BusyError(f"{tool}: somebody else holds the xtables lock", hint="try again; lslocks", detail=ran.err)
    hint = next((hint for words, hint in HINTS.items() if words in ran.err), "")
    number = _line_number(ran.err)
    lines = text.splitlines()
    if ran.code >= 0 and 0 < number <= len(lines):
        return ToolError(f"{tool} refused line {number}: {lines[number - 1]}", hint=hint, detail=ran.err, line=number)
    ended = f"was ended by signal {-ran.code}" if ran.code < 0 else f"failed with status {ran.code}"
    return ToolError(f"{tool} {ended}", hint=hint, detail=ran.err)


def _line_number(words: str) -> int:
    """The line that the tool names, as in ``at line: 7``, ``line 7 failed`` or ``line 7: CHAIN_DEL failed``; or 0."""
    for marker in ("at line: ", "line "):
        number = words.partition(marker)[2].partition("\n")[0].split(" ")[0].rstrip(":")
        if number.isascii() and number.isdigit():
            return int(number)
    return 0
