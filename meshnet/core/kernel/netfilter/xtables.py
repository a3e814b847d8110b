"""Read and write the current namespace's rules with iptables-save and iptables-restore.

The nft and legacy variants print the same text for the same rules, apart from the order of tables.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Mapping, Sequence
from typing import Literal

from meshnet.core.kernel import debug, libc, netns
from meshnet.core.kernel.netfilter import nft_table
from meshnet.core.kernel.netlink.client import NETFILTER, PROTOCOL_FAMILY, Netlink, attribute, nfgenmsg, text_attribute
from meshnet.core.kernel.process.run import ChildProcess, CommandResult, run, start
from meshnet.core.kernel.process.tasks import Task, deferred_task, process_task, run_task
from meshnet.core.kernel.release import is_gvisor
from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import BusyError, ToolError
from meshnet.core.model.hooks import BUILT_IN_CHAINS

Variant = Literal["nft", "legacy"]

LOCK_TIMEOUT_SECONDS = 5
"""How long to wait for the xtables lock. By default the legacy tools wait forever, until the kubelet kills meshnet."""

EXIT_VERSION_PROBLEM = 3
"""The exit status of iptables-nft when it meets a native nftables rule that it can't decode."""

EXIT_RESOURCE_PROBLEM = 4
"""The exit status when the xtables lock is held or, with iptables-nft, a chain is busy (iptables(8))."""

TABLE_LIST_FILES = {4: "ip_tables_names", 6: "ip6_tables_names"}
"""Files in /proc/net that list the legacy tables. Unlike ``iptables-legacy -L``, reading them creates no tables."""

EXTENSIONS = {"owner": (1, 0), "REDIRECT": (0, 1)}
"""(revision, 0 for a match or 1 for a target) of the two extensions that every mesh needs."""

# The NFNL_SUBSYS_NFT_COMPAT request and its attributes (linux/netfilter/nf_tables_compat.h).
GET_EXTENSION = 11 << 8
EXTENSION_NAME = 1
EXTENSION_REVISION = 2
EXTENSION_KIND = 3

HINTS = {
    "CHAIN_ADD failed (File exists)": "another program, such as Tailscale in its nftables mode, has created this chain "
    "with a type that iptables can't use: pass --backend nftables",
    "missing kernel module": "use the nftables backend, because this kernel lacks modules that iptables needs",
    "do you need to insmod": "use the nftables backend, because this kernel does not support iptables-legacy",
}


def tool_name(family: Family, variant: Variant, verb: str = "") -> str:
    """Return a program name such as ``ip6tables-nft-save``. Debian and Red Hat both use these names."""
    return f"{'ip6tables' if family == 6 else 'iptables'}-{variant}{'-' + verb if verb else ''}"


def legacy_tables(family: Family) -> tuple[str, ...]:
    """Return the names of the existing legacy tables, newest first, or () if the kernel does not support them."""
    try:
        with open(f"/proc/thread-self/net/{TABLE_LIST_FILES[family]}", encoding="utf-8") as file:
            return tuple(file.read().split())
    except FileNotFoundError:
        if not is_gvisor():
            return ()
        from meshnet.core.kernel.netfilter.gvisor_tables import supported_tables

        return supported_tables(family)
    except OSError as error:
        # The file belongs to whoever was root when the network namespace was made.
        hint = "in a user namespace, map root before making the network namespace: unshare -Ur unshare -n"
        raise ToolError(
            f"cannot list the iptables-legacy tables: {error.strerror}",
            hint=hint if isinstance(error, PermissionError) else "",
        ) from error


def legacy_needs_root(family: Family) -> bool:
    """Return whether the list of legacy tables is closed to this user. CAP_NET_ADMIN doesn't open it."""
    if os.geteuid() == 0:
        return False
    try:
        os.close(os.open(f"/proc/thread-self/net/{TABLE_LIST_FILES[family]}", os.O_RDONLY))
    except OSError as error:
        return isinstance(error, PermissionError)
    return False


def nft_module_problem(extensions: Mapping[str, tuple[int, int]] = EXTENSIONS) -> str:
    """Check that the kernel has the modules that iptables-nft needs. Return an error message, or "" on success.

    On RHEL 10, for example, iptables can be installed without these modules. ``extensions`` maps the name of each
    required match or target to (revision, is_target).
    """
    if is_gvisor():
        return "gVisor supports only iptables-legacy"
    with Netlink(NETFILTER, "iptables extensions") as netlink:
        for name, (revision, is_target) in extensions.items():
            query = nfgenmsg(PROTOCOL_FAMILY[4]) + text_attribute(EXTENSION_NAME, name)
            query += attribute(EXTENSION_REVISION, struct.pack("!I", revision))
            query += attribute(EXTENSION_KIND, struct.pack("!I", is_target))
            error_code, _ = netlink.request(GET_EXTENSION, flags=0, body=query)
            if error_code:
                return f"kernel module xt_{name} or nft_compat is missing"
    return ""


def legacy_module_problem() -> str:
    """Try to load the ip_tables module for iptables-legacy. Return an error message, or "" on success."""
    if os.access(f"/proc/thread-self/net/{TABLE_LIST_FILES[4]}", os.F_OK):
        return ""
    try:
        loaded = run(["modprobe", "-q", "ip_tables"], timeout=10.0).ok
    except ToolError as error:  # no modprobe, as in most containers
        debug.log_discarded(error)
        loaded = False
    return "" if loaded else "kernel module ip_tables is missing"


class Xtables:
    """Runs ``iptables-nft`` or ``iptables-legacy``, and their IPv6 equivalents, in the current namespace.

    The legacy tools normally share one lock file across all namespaces, which would make pods wait for each other. They
    therefore get a private lock file whenever meshnet has entered another namespace. Use ``locks.NamespaceLock`` for
    exclusive access to a namespace.
    """

    __slots__ = ("name", "variant")

    def __init__(self, variant: Variant) -> None:
        self.variant: Variant = variant
        self.name = f"iptables-{variant}"

    def existing_tables(self, family: Family) -> tuple[str, ...]:
        """Return the names of a family's existing tables. Unlike ``iptables -L``, this never creates a table."""
        if self.variant == "legacy":
            return legacy_tables(family)
        # Keep only the standard tables (nat, mangle and so on), as iptables-nft does.
        return tuple(table for table in nft_table.tables(family) if table in BUILT_IN_CHAINS)

    def save(self, family: Family, counters: bool = False) -> str:
        """Return the iptables-save output, optionally with counters, or "" if there are no tables.

        A table that iptables-nft can't print ``is_hidden`` in the output, which then has only meshnet's part of it.
        Raises MissingToolError if the tool is not installed, and ToolError if it fails.
        """
        return run_task(lambda: self.begin_save(family, counters))

    def begin_save(self, family: Family, counters: bool = False) -> Task[str]:
        """Start ``save`` as a task, so that IPv4 and IPv6 can be read in parallel."""
        tables = self.existing_tables(family)
        if not tables:
            return deferred_task(lambda: "")
        argv = [tool_name(family, self.variant, "save"), *(["-c"] if counters else [])]
        if is_gvisor():  # iptables-save can't list the tables there
            return deferred_task(
                lambda: "".join(_output_or_raise(run([*argv, "-t", table]), (table,)) for table in tables)
            )
        if self.variant == "nft":
            return process_task(start(argv), lambda result: _complete_output(result, family, tables))
        return process_task(start(argv), lambda result: _output_or_raise(result, tables))

    def restore(self, family: Family, text: str, *, test: bool = False) -> None:
        """Apply ``text`` with ``iptables-restore --noflush``. With ``test``, only validate it.

        Each table is updated atomically, but earlier tables stay changed if a later one fails. Raises MissingToolError
        if the tool is not installed, BusyError if the xtables lock is held, and ToolError if a line is rejected.
        """
        run_task(lambda: self.begin_restore(family, text, test=test))

    def begin_restore(self, family: Family, text: str, *, test: bool = False) -> Task[object]:
        """Start ``restore`` as a task, so that IPv4 and IPv6 can be written in parallel."""
        argv = [tool_name(family, self.variant, "restore"), "--noflush", *(["--test"] if test else [])]

        def finish(result: CommandResult) -> None:
            may_have_met_native_rule = self.variant == "nft" and result.code == EXIT_VERSION_PROBLEM and not test
            if may_have_met_native_rule and (sections := _unwritten_sections(argv, text)):
                _restore_beside_native_rules(argv, family, sections)
            else:
                _check_restore(result, text)

        return process_task(self._start_restore(argv, text), finish)

    def _start_restore(self, argv: list[str], text: str) -> ChildProcess:
        """Start the restore command. For the legacy variant, also choose its lock file and lock timeout."""
        if self.variant == "nft":
            return start(argv, text=text)
        argv += ["-w", str(LOCK_TIMEOUT_SECONDS)]
        timeout = LOCK_TIMEOUT_SECONDS + 30.0
        if netns.in_initial_namespace():
            return start(argv, text=text, timeout=timeout)
        lock = libc.memfd_create("meshnet-xtables-lock")
        try:
            env = {"XTABLES_LOCKFILE": f"/proc/self/fd/{lock}"}
            return start(argv, text=text, timeout=timeout, env=env, keep_fds=(lock,))
        finally:
            os.close(lock)

    def delete_empty_table(self, family: Family, table: str) -> bool:
        """Delete a table that has only empty built-in chains with policy ACCEPT, and return whether it was deleted.

        Always returns False for legacy tables, which cannot be deleted while their module is loaded.
        """
        return self.variant == "nft" and nft_table.delete_empty_table(family, table)


def is_hidden(table: str, text: str) -> bool:
    """Return whether the output of iptables-nft-save says that it leaves out some or all of a table."""
    return f"\n# Table `{table}' " in f"\n{text}"


def has_hidden_table(text: str) -> bool:
    return "\n# Table `" in f"\n{text}"


def _complete_output(result: CommandResult, family: Family, tables: tuple[str, ...]) -> str:
    """Return the output of iptables-nft-save, with meshnet's rules in the tables that it couldn't print."""
    if result.code == EXIT_VERSION_PROBLEM:  # it has stopped at the first such table
        text = "".join(_save_table(result.argv, table) for table in tables)
    else:
        text = _output_or_raise(result, tables)
    for table in tables:
        if f"\n*{table}\n" not in f"\n{text}":
            from meshnet.core.kernel.netfilter.mixed_tables import save_own_rules

            tool = tool_name(family, "nft", "restore")
            text += _with_label_numbers(save_own_rules(tool, family, table, counters="-c" in result.argv))
    return text


def _save_table(argv: Sequence[str], table: str) -> str:
    result = run([*argv, "-t", table])
    if result.code == EXIT_VERSION_PROBLEM:
        return f"# Table `{table}' is incompatible, use 'nft' tool.\n"
    return _output_or_raise(result, (table,))


def _output_or_raise(result: CommandResult, tables: tuple[str, ...]) -> str:
    """Return the output of iptables-save. Raises ToolError if it failed or didn't print all of ``tables``."""
    if not result.ok:
        raise ToolError(f"{result.argv[0]} failed", detail=result.err)
    text = f"\n{result.out}"
    for table in tables:
        header = text.find(f"\n*{table}\n")
        if (header < 0 or text.find("\nCOMMIT\n", header) < 0) and not is_hidden(table, text):
            raise ToolError(f"{result.argv[0]} did not print all of table {table}", detail=result.err)
    return _with_label_numbers(result.out)


def _with_label_numbers(text: str) -> str:
    if "-m connlabel" not in text:
        return text
    from meshnet.core.kernel.netfilter.label_names import numbered_iptables

    return numbered_iptables(text)


def _unwritten_sections(argv: list[str], text: str) -> list[str]:
    """Return the text of each table, from the first in which a deletion fails on a native rule."""
    sections = text.split("\nCOMMIT\n")[:-1]
    for index, section in enumerate(sections):
        header, *lines = section.split("\n")
        # -C searches for a rule as -D does. --test would skip that search.
        checks = [f"-C{line.removeprefix('-D')}" for line in lines if line.startswith("-D ")]
        if run(argv, text="\n".join([header, *checks, "COMMIT", ""])).code == EXIT_VERSION_PROBLEM:
            return sections[index:]
    return []


def _restore_beside_native_rules(argv: list[str], family: Family, sections: list[str]) -> None:
    """For each table, write the new rules, then delete the old jumps over netlink, and then the old chains."""
    from meshnet.core.kernel.netfilter import mixed_tables

    def restore(lines: list[str]) -> None:
        script = "\n".join([*lines, "COMMIT", ""])
        result = run(argv, text=script)
        if not result.ok:
            raise ToolError(_restore_error(result, script).message, detail=result.err)

    for section in sections:
        header, *lines = section.split("\n")
        deletions = mixed_tables.find_deletions(family, header.removeprefix("*"), lines)
        remaining = [line for index, line in enumerate(lines) if index not in deletions]
        restore([header, *(line for line in remaining if not line.startswith("-X "))])
        if deletions:
            mixed_tables.delete_rules(list(deletions.values()))
        restore([header, *(line for line in remaining if line.startswith("-X "))])


def _check_restore(result: CommandResult, text: str) -> None:
    if not result.ok:
        raise _restore_error(result, text)


def _restore_error(result: CommandResult, text: str) -> ToolError:
    """Build the error for a failed iptables-restore, quoting the rejected line of ``text`` if it is known."""
    tool = result.argv[0]
    if result.code == EXIT_RESOURCE_PROBLEM and "xtables lock" in result.err:
        return BusyError(
            f"{tool}: another process holds the xtables lock",
            hint="try again, or run `lslocks` to see which process holds the lock",
            detail=result.err,
        )
    hint = next((hint for fragment, hint in HINTS.items() if fragment in result.err), "")
    if is_gvisor():
        hint = "gVisor has only a part of netfilter: avoid TPROXY, DNS capture, --drop-invalid and long lists"
    line_number = _line_number(result.err)
    lines = text.splitlines()
    if result.code >= 0 and 0 < line_number <= len(lines):
        return ToolError(
            f"{tool} rejected line {line_number}: {lines[line_number - 1]}",
            hint=hint,
            detail=result.err,
            line=line_number,
        )
    failure = f"was killed by signal {-result.code}" if result.code < 0 else f"failed with status {result.code}"
    return ToolError(f"{tool} {failure}", hint=hint, detail=result.err)


def _line_number(stderr: str) -> int:
    """Return the line number in an error such as ``at line: 7`` or ``line 7 failed``, or 0 if there is none."""
    for marker in ("at line: ", "line "):
        _, _, after_marker = stderr.partition(marker)
        first_token, _, _ = after_marker.replace("\n", " ").partition(" ")
        number = first_token.rstrip(":")
        if number.isascii() and number.isdigit():
            return int(number)
    return 0
