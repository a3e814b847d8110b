"""Report a sandbox's connections to the user: each new refusal immediately, and a summary when the command exits."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from dataclasses import replace

from meshnet.core.model.hostname import join_host_port
from meshnet.core.model.text import printable
from meshnet.proxy.connection_log import ConnectionRecord, RecordWriter
from meshnet.proxy.events.terminal import Advise, Terminal, describe_destination
from meshnet.sandbox.notices import flush_notices, print_notice

SHUTDOWN_ERROR = "the proxy shut down"
"""The error that ``proxy/tcp/open_connections.py`` records for connections that are still open at shutdown."""

UNDELIVERED_ERROR = "gave up sending the command's remaining data"

MAX_HOSTS = 10_000
"""Bounds memory use. Any further hosts are counted together as ``OTHER_HOSTS``."""

MAX_LISTED = 5
MAX_ERROR_LENGTH = 500
OTHER_HOSTS = "other hosts"


class HostTotal:
    """Totals for the connections that share a host, port and result."""

    __slots__ = ("count", "received", "sent")

    def __init__(self) -> None:
        self.count = self.sent = self.received = 0


class Journal:
    """Collects connection records, writes them to the log, and prints notices and the summary table.

    ``ignored_proxy_variable`` names an environment variable, such as HTTPS_PROXY, that the user has set but meshnet
    ignores. If a connection fails, the journal suggests passing it to ``--proxy``.
    """

    def __init__(
        self,
        writer: RecordWriter | None,
        *,
        show_summary: bool,
        ignored_proxy_variable: str = "",
        advise: Advise = lambda _: "",
    ) -> None:
        self._writer = writer
        self._show_summary = show_summary
        self._ignored_proxy_variable = ignored_proxy_variable
        self.has_lost_data = self._has_proxy_failure = False
        self._totals: dict[tuple[str, str], HostTotal] = {}
        self._terminal = Terminal(print_notice, advise, _describe_refusal)
        self._lost = 0
        self.has_refusals = False

    def count_lost(self, count: int) -> None:
        self._lost += count

    def add(self, record: ConnectionRecord) -> None:
        """Record a closed or refused connection."""
        if record.error == SHUTDOWN_ERROR:  # not a failure: the command exited with the connection open
            record = replace(record, error=None)
        host = printable(record.host or record.address or "")
        target = join_host_port(host, record.port) if record.port else host
        if record.refusal_reason is not None:
            self._terminal.add(record)
            self.has_refusals |= record.kind != "packet"  # --strict is about the access rules
        elif record.error is not None and record.error.startswith(UNDELIVERED_ERROR):
            self.has_lost_data = True
        elif record.error is not None and self._ignored_proxy_variable:
            print_notice(
                f"connection to {target} failed: {record.error}. "
                f'If your network requires a proxy, pass --proxy "${self._ignored_proxy_variable}"'
            )
            self._ignored_proxy_variable = ""  # print the hint only once
        result = f"refused: {record.refusal_reason}" if record.refusal_reason else record.error or "allowed"
        key = (target, result) if len(self._totals) < MAX_HOSTS else (OTHER_HOSTS, "")
        total = self._totals.setdefault(key, HostTotal())
        total.count += 1
        total.sent += record.sent
        total.received += record.received
        if self._writer is not None:
            self._writer.write(record)

    def add_proxy_failure(self, error: OSError) -> None:
        """Print why the first connection through ``--proxy`` failed. The command itself sees only a reset."""
        if not self._has_proxy_failure:
            print_notice(f"a connection through the proxy failed: {printable(str(error), MAX_ERROR_LENGTH)}")
        self._has_proxy_failure = True

    def finish(self) -> None:
        """Warn about lost log records, then print the summary table or the list of refused hosts."""
        if self._writer is not None and self._writer.lost:
            print_notice(f"--log: {self._writer.lost} lines could not be written (disk full, or pipe not being read)")
        if self._lost:
            print_notice(f"warning: lost {self._lost:,} events, because refused packets came too fast")
        if self._show_summary:
            flush_notices()
            print("\n".join(format_summary(self._totals)), file=sys.stderr)
        elif self._terminal.total > 1:
            self._terminal.print_summary()


def _describe_refusal(record: ConnectionRecord) -> str:
    process = f"from {record.process} (pid {record.pid}) " if record.process else ""
    return f"refused {record.kind} {process}to {describe_destination(record)}: {record.refusal_reason}"


def format_summary(totals: dict[tuple[str, str], HostTotal]) -> Iterable[str]:
    """Return the lines of the summary table, busiest host first. ``totals`` is keyed by (host:port, result)."""
    if not totals:
        return ["meshnet: no connections"]
    rows = [("host", "connections", "sent", "received", "result")]
    for target, result in sorted(totals, key=lambda key: (-(totals[key].sent + totals[key].received), key)):
        total = totals[target, result]
        rows.append((target, str(total.count), format_size(total.sent), format_size(total.received), result))
    host_width, count_width, sent_width, received_width, _ = (
        max(map(len, column)) for column in zip(*rows, strict=True)
    )
    return [
        f"{target:{host_width}}  {count:>{count_width}}  {sent:>{sent_width}}  {received:>{received_width}}  {result}"
        for target, count, sent, received, result in rows
    ]


def format_size(size: int) -> str:
    """Format a byte count with a decimal unit, such as ``1.4 MB``."""
    if size < 1000:
        return f"{size} B"
    scaled_size = float(size)
    for unit in ("kB", "MB", "GB", "TB"):
        scaled_size /= 1000
        if scaled_size < 1000 or unit == "TB":
            break
    return f"{scaled_size:.1f} {unit}"
