"""The traffic map as a value and as text: who reaches what, how, and from which address."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Literal, TypeVar

from meshnet.core.model.cidr import Family
from meshnet.core.model.layout import table
from meshnet.core.model.text import printable

Result = Literal["proxied", "redirected", "direct", "tunnelled", "dropped", "rejected", "unknown"]
BLOCKED = ("dropped", "rejected")
Key = TypeVar("Key")
Value = TypeVar("Value")
MAX_ROWS = 8


@dataclass(frozen=True, slots=True)
class MapCase:
    """What happens to the connections that ``selector`` describes, such as ``to 10.0.0.0/8 on port 22``."""

    result: Result
    proxy_port: int | None = None
    selector: str = ""
    has_no_listener: bool = False  # the rules send them to a port where nothing listens
    program: str = ""  # the one behind the TUN device that takes tunnelled connections

    def __str__(self) -> str:
        if self.program:
            return f"via {printable(self.program)} {self.selector}".strip()
        port = self.proxy_port and f"{'' if self.result in ('proxied', 'redirected') else ' at'} :{self.proxy_port}"
        return f"{'no listener' if self.has_no_listener else self.result}{port or ''} {self.selector}".strip()


@dataclass(frozen=True, slots=True)
class MapEntry:
    """What happens to a sender's ``traffic`` (tcp, udp or dns) to ``target`` (this host, or other hosts)."""

    family: Family
    sender: str
    target: str
    traffic: str
    result: Result
    proxy_port: int | None
    exceptions: tuple[MapCase, ...]
    has_no_listener: bool = False
    program: str = ""


@dataclass(frozen=True, slots=True)
class MapClient:
    """What happens to one sender's connections to a listener.

    ``sees`` is the address that the listener sees, or None if it is the client's own or nothing arrives.
    For a container, ``hop`` replaces the address, and ``uplink`` is the interface or relay that brings outside clients.
    """

    sender: str
    result: Result
    sees: str | None
    hop: str = ""
    uplink: str = ""
    at: str = ""  # the address that it must dial, if this host's address on its own interface is closed
    is_intercepted: bool = False  # only a rule brings it there
    open_to: str = ""  # those of a blocked sender's addresses that the rules let in, such as a set's members


@dataclass(frozen=True, slots=True)
class MapListener:
    """A listening socket or a published port. ``address`` is ``*`` for all of the host's addresses."""

    family: Family
    transport: str
    address: str
    port: int
    name: str
    clients: tuple[MapClient, ...]
    container: str = ""  # the name, or else the address, of the container that the port leads to

    def __str__(self) -> str:
        return f"{self.transport} {self.address}:{self.port} {self.container or self.name}".strip()


@dataclass(frozen=True, slots=True)
class TrafficMap:
    """A summary of where each sender's traffic goes, and of who reaches each listener.

    ``classes`` counts the simulated classes of connections, and ``omitted`` says what was too much to follow.
    """

    entries: tuple[MapEntry, ...] = ()
    listeners: tuple[MapListener, ...] = ()
    classes: int = 0
    real_connections: int = 0
    omitted: tuple[str, ...] = ()

    @property
    def covered(self) -> str:
        families = " and ".join(sorted({f"IPv{entry.family}" for entry in self.entries}))
        counts = [
            _count(self.classes, "class of connection", "classes of connections"),
            _count(len(self.listeners), "listener", "listeners"),
            _count(self.real_connections, "real connection", "real connections"),
        ]
        omitted = f", but not {' or '.join(self.omitted)}" if self.omitted else ""
        return f"covered TCP and UDP over {families} ({', '.join(filter(None, counts))}){omitted}"

    def text(self, *, verbose: bool = False) -> str:
        """Equal rows are merged. Without ``verbose``, long tables are cut to fit a screen."""
        tables = {
            ("FROM", "TO", "IP", "TCP", "UDP", "DNS"): self._sender_rows(),
            ("LISTENER", "IP", "REACHED BY"): self._listener_rows(),
        }
        blocks = []
        for header, rows in tables.items():
            shown = rows if verbose else rows[:MAX_ROWS]
            head, *lines = table(header, (cells for cells, _ in shown)).splitlines()
            lines += [table((), [(note,)], "   ") for _, notes in shown for note in notes][
                : None if verbose else MAX_ROWS
            ]
            is_cut = len(lines) < len(rows) + sum(len(notes) for _, notes in rows)
            if is_cut:
                lines.append("   … use -v to see the rest")
            if rows:
                blocks.append("\n".join([head, *lines]))
        return "\n\n".join(blocks)

    def _sender_rows(self) -> list[tuple[tuple[str, ...], list[str]]]:
        cells: dict[tuple[str, str, Family], list[MapEntry]] = {}
        for entry in self.entries:
            cells.setdefault((entry.sender, entry.target, entry.family), []).append(entry)
        by_family = group_by(
            ((sender, target, tuple(_cells(entries))), family) for (sender, target, family), entries in cells.items()
        )
        order = list(dict.fromkeys(entry.sender for entry in self.entries))
        in_order = sorted(by_family.items(), key=lambda item: order.index(item[0][0]))
        merged = group_by(((*key[1:], _families(families)), key[0]) for key, families in in_order)
        rows: list[tuple[tuple[str, ...], list[str]]] = []
        numbers: dict[str, int] = {}
        for (target, results, families), senders in merged.items():
            texts = []
            notes = []
            for result, exceptions in results:
                if exceptions and exceptions not in numbers:
                    numbers[exceptions] = len(numbers) + 1
                    notes.append(f"[{len(numbers)}] {exceptions}")
                texts.append(f"{result} [{numbers[exceptions]}]" if exceptions else result)
            rows.append(((", ".join(senders), target, families, *texts), notes))
        return rows

    def _listener_rows(self) -> list[tuple[tuple[str, ...], list[str]]]:
        merged = group_by(
            ((str(listener), _reached_by(listener.clients)), listener.family) for listener in self.listeners
        )
        return [((name, _families(families), clients), []) for (name, clients), families in merged.items()]


def group_by(pairs: Iterable[tuple[Key, Value]]) -> dict[Key, list[Value]]:
    groups: dict[Key, list[Value]] = {}
    for key, value in pairs:
        groups.setdefault(key, []).append(value)
    return groups


def _cells(entries: list[MapEntry]) -> Iterator[tuple[str, str]]:
    for entry in entries:
        yield (
            str(MapCase(entry.result, entry.proxy_port, "", entry.has_no_listener, entry.program)),
            "; ".join(map(str, entry.exceptions)),
        )


def _reached_by(clients: tuple[MapClient, ...]) -> str:
    groups = group_by(
        ((client.result, client.sees, client.hop or _way_in(client)), client.sender)
        for client in clients
        if client.result not in BLOCKED
    )
    phrases = []
    for (result, sees, hop), senders in groups.items():
        words = ["everyone" if len(senders) == len(clients) > 1 else ", ".join(senders)]
        words += {"proxied": ["via the proxy"], "unknown": ["(unknown)"]}.get(result, [])
        phrases.append(" ".join(words) + (f" as {sees}" if sees else "") + (f" ({hop})" if hop else ""))
    phrases += dict.fromkeys(client.open_to for client in clients if client.open_to)
    return "; ".join(phrases) or "nobody"


def _way_in(client: MapClient) -> str:
    if client.is_intercepted:
        return "intercepted"
    return f"at {client.at}" if client.at else ""


def _families(families: Iterable[Family]) -> str:
    return ",".join(map(str, sorted(set(families))))


def _count(number: int, singular: str, plural: str) -> str:
    if not number:
        return ""
    return f"{number} {singular if number == 1 else plural}"
