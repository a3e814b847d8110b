"""What people learn about a sandbox's connections: the first refusal at once, the rest at the end."""

from __future__ import annotations

import sys

from meshnet.model.text import printable
from meshnet.model.value import replace

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshnet.sidecar.record import ConnectionRecord, RecordWriter

PROXY_ENDED = "the proxy shut down"
"""What ``sidecar.proxy`` says of connections that are open when it ends."""

MOST_HOSTS = 10_000
"""A command may connect to any number of them. Further ones are counted together."""

MOST_NAMED = 5
OTHERS = "other hosts"


class HostTotal:
    """The connections to one port of a host that ended alike."""

    __slots__ = ("count", "received", "sent")

    def __init__(self) -> None:
        self.count = self.sent = self.received = 0


class Journal:
    """``writer`` gets each record; ``show_summary`` prints a table at the end.

    ``unused_proxy`` is a variable with the address of a proxy, which a person may need to know if connections fail.
    """

    def __init__(self, writer: RecordWriter | None, *, show_summary: bool, unused_proxy: str = "") -> None:
        self._writer = writer
        self._show_summary = show_summary
        self._unused_proxy = unused_proxy
        self._totals: dict[tuple[str, str], HostTotal] = {}
        self._refused: dict[str, None] = {}

    @property
    def has_refused(self) -> bool:
        return bool(self._refused)

    def add(self, record: ConnectionRecord) -> None:
        """Note a connection that has ended or was refused."""
        if record.error == PROXY_ENDED:  # the command has ended, which is no error
            record = replace(record, error=None)
        host = printable(record.host or record.address or "")
        place = f"[{host}]:{record.port}" if ":" in host else f"{host}:{record.port}"
        if record.rule is not None:
            if not self._refused:
                process = f"{record.process} (pid {record.pid}) " if record.process else ""
                tell(f"refused: {process}to {place}: {record.rule}")
            self._refused[place if len(self._refused) < MOST_HOSTS else OTHERS] = None
        elif record.error is not None and self._unused_proxy:
            tell(f'a connection failed: {record.error}. To use the proxy of this host: --proxy "${self._unused_proxy}"')
            self._unused_proxy = ""
        result = f"refused: {record.rule}" if record.rule else record.error or "allowed"
        key = (place, result) if len(self._totals) < MOST_HOSTS else (OTHERS, "")
        total = self._totals.setdefault(key, HostTotal())
        total.count += 1
        total.sent += record.sent
        total.received += record.received
        if self._writer is not None:
            self._writer.write(record)

    def finish(self) -> None:
        """Print what is left to say."""
        if self._writer is not None and self._writer.lost:
            tell(f"--log: {self._writer.lost} lines could not be written")
        if self._show_summary:
            print("\n".join(summary(self._totals)), file=sys.stderr)
        elif len(self._refused) > 1:
            hosts = list(self._refused)
            more = f" and {len(hosts) - MOST_NAMED} more" if len(hosts) > MOST_NAMED else ""
            tell(f"refused connections to {len(hosts)} hosts: {', '.join(hosts[:MOST_NAMED])}{more}")


def summary(totals: dict[tuple[str, str], HostTotal]) -> Iterable[str]:
    """Return a table of connections by host, those with most bytes first."""
    if not totals:
        return ["meshnet: no connections"]
    rows = [("host", "connections", "sent", "received", "result")]
    by_size = sorted(totals.items(), key=lambda item: (-item[1].sent - item[1].received, item[0]))
    rows += [
        (place, str(total.count), size_text(total.sent), size_text(total.received), result)
        for (place, result), total in by_size
    ]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return [
        f"{place:{widths[0]}}  {count:>{widths[1]}}  {sent:>{widths[2]}}  {received:>{widths[3]}}  {result}"
        for place, count, sent, received, result in rows
    ]


def size_text(size: int) -> str:
    """Return a number of bytes with a unit, such as ``1.4 MB``."""
    if size < 1000:
        return f"{size} B"
    number = float(size)
    for unit in ("kB", "MB", "GB", "TB"):
        number /= 1000
        if number < 1000 or unit == "TB":
            break
    return f"{number:.1f} {unit}"


def tell(line: str) -> None:
    """Print a line for people, who see the command's output as well."""
    print(f"meshnet: {line}", file=sys.stderr, flush=True)
