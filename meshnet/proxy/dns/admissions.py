"""Keep the kernel's sets of admitted addresses, and a journal of the names for which each address is in them.

The kernel knows only addresses. The journal tells which must go when a name is no longer allowed, and restores the
others after a flush or a restart. All workers of a namespace and ``apply`` share it, under a lock.

Its first line is random, and changes when the file is rewritten. Each other line is ``EXPIRY KEY ADDRESS NAME``.

The journal is in /run/meshnet/admitted, and the sets are called ``MESHNET_DNS4_…`` and ``MESHNET_DNS6_…``. ``status``,
``diff`` and ``watch`` ignore their members.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import re
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import NamedTuple

from meshnet.core.kernel.netfilter.admitted_sets import AdmittedSet, find_sets
from meshnet.core.kernel.netlink.client import NETFILTER, Netlink
from meshnet.core.model.cidr import ADDRESS_BITS, Family
from meshnet.core.model.decision import Decision, decide_answer
from meshnet.core.model.name_policy import Address, SenderGroup
from meshnet.core.model.names import MAX_ADMITTED, admitted_set_name

MARGIN_SECONDS = 300
"""An entry outlives its TTL by this much at least. It is written with twice as much, so few lookups renew it."""

MAX_TTL = 7 * 86400
MAX_NAMES = 64
"""For one address. A wildcard can give it any number of names."""

LOCK_ATTEMPTS = 5000
LOCK_PAUSE_SECONDS = 0.001
HEADER_BYTES = 17
MIN_STALE_LINES = 4096
CLEAN_UP_SECONDS = 10
LINE = re.compile(r"^(\d{1,12}) (\w{1,16}) ([0-9a-f]{8}|[0-9a-f]{32}) ([!-~]{1,253})\n", re.MULTILINE | re.ASCII)
REVOKED = "revoked"
"""The key of an entry that no rule allows now. It is kept, because specs may be applied again one after the other."""


class Element(NamedTuple):
    """An address in network byte order, and the key of a rule's sets."""

    key: str
    address: bytes

    @property
    def family(self) -> Family:
        return 4 if len(self.address) == 4 else 6

    @property
    def set_name(self) -> str:
        return admitted_set_name(self.key, self.family)


Entry = tuple[Element, str, int]
Judge = Callable[[Element, str], Collection[str]]
"""Takes an element and its name, and returns the keys of the sets that may have the address."""


class Admissions:
    """The kernel's sets of admitted addresses, and their journal.

    Works in the current namespace. Methods raise OSError, and BlockingIOError while another process has the lock.
    """

    def __init__(self, journal_fd: int, clock: Callable[[], float] = time.monotonic) -> None:
        self._fd = journal_fd
        self._clock = clock
        self._expiries: dict[Element, dict[str, int]] = {}
        self._header = b""
        self._offset = self._count = self._lines = self._live_lines = self._cleaned_at = 0
        self._socket = contextlib.ExitStack()
        self._sets: dict[str, AdmittedSet] = {}

    def admit(self, name: str, elements: Iterable[Element], ttl: int) -> list[Element]:
        """Keep the elements in the kernel for the TTL and the margin. Return those that weren't yet."""
        with self._locked():
            now = int(self._clock())
            needed = now + 1 + min(ttl, MAX_TTL) + MARGIN_SECONDS
            missing = [
                element for element in filter(self._has_rules, elements) if not self._lasts(element, name, needed)
            ]
            if missing:
                self._make_room(sum(name not in self._expiries.get(element, ()) for element in missing), now)
            for element in missing:
                self._append([self._put(element, name, needed, now)])
            return missing

    def revise(self, judge: Judge) -> None:
        """Make the kernel's sets hold exactly the entries that are still allowed."""
        with self._locked():
            now = int(self._clock())
            self._rewrite([new for entry in self._entries(now) for new in _judged(entry, judge)])
            seconds: dict[str, dict[bytes, int]] = defaultdict(dict)
            for element, expiries in self._expiries.items():
                seconds[element.set_name][element.address] = max(expiries.values()) - now
            self._open_sets()
            for name, kernel_set in self._sets.items():
                present = kernel_set.addresses()
                kernel_set.discard(present - seconds[name].keys())
                kernel_set.add({address: left for address, left in seconds[name].items() if address not in present})

    def occupancy(self) -> tuple[int, int]:
        """Return the number of entries that have not expired, and its limit."""
        with contextlib.suppress(OSError), self._locked():  # which reads the entries of the other workers
            pass
        return sum(1 for _ in self._entries(int(self._clock()))), MAX_ADMITTED

    def close(self) -> None:
        self._socket.close()
        os.close(self._fd)

    def _has_rules(self, element: Element) -> bool:
        """Return whether the element's family has rules. A kernel without IPv6 has only the set for IPv4."""
        if not self._sets:
            self._open_sets()
        return element.set_name in self._sets or admitted_set_name(element.key, 4) not in self._sets

    def _lasts(self, element: Element, name: str, until: int) -> bool:
        return self._expiries.get(element, {}).get(name, 0) >= until and self._set(element).has(element.address)

    def _put(self, element: Element, name: str, needed: int, now: int) -> Entry:
        """Add an element to its set, unless another name keeps it there for long enough."""
        kernel_set = self._set(element)
        latest = max(self._expiries.get(element, {}).values(), default=0)
        expiry = needed + MARGIN_SECONDS
        if latest >= needed and kernel_set.has(element.address):
            return element, name, min(latest, expiry)
        kernel_set.add({element.address: max(latest, expiry) - now})
        return element, name, expiry

    def _set(self, element: Element) -> AdmittedSet:
        if element.set_name not in self._sets:
            self._open_sets()
        if element.set_name not in self._sets:
            raise OSError(errno.ENOENT, "the kernel lacks the set of its rule")
        return self._sets[element.set_name]

    def _open_sets(self) -> None:
        self._socket.close()
        self._sets = find_sets(self._socket.enter_context(Netlink(NETFILTER, "admitted addresses")))

    def _make_room(self, count: int, now: int) -> None:
        needs_room = self._count + count > MAX_ADMITTED and now >= self._cleaned_at + CLEAN_UP_SECONDS
        if needs_room or self._lines > 2 * self._live_lines + MIN_STALE_LINES:
            entries = [entry for entry in self._entries(now) if entry[0].key != REVOKED]
            if len(entries) < self._lines:
                self._rewrite(entries)
            self._cleaned_at = now
            self._live_lines = self._lines
        if count and self._count + count > MAX_ADMITTED:
            raise OSError(errno.ENOSPC, f"the limit of {MAX_ADMITTED:,} admitted addresses is reached")

    def _entries(self, now: int) -> Iterator[Entry]:
        return (
            (element, name, end)
            for element, names in self._expiries.items()
            for name, end in names.items()
            if end > now
        )

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        fcntl.lockf(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        try:
            self._catch_up()
            yield
        except OSError as error:
            if error.errno != errno.ENOSPC:
                self._sets = {}  # they may have moved, and their socket may hold further errors
            raise
        finally:
            fcntl.lockf(self._fd, fcntl.LOCK_UN)

    def _catch_up(self) -> None:
        """Read what other processes have written."""
        header = os.pread(self._fd, HEADER_BYTES, 0)
        if len(header) < HEADER_BYTES:
            self._rewrite([])
        elif header != self._header:
            self._start_over(header)
        if (size := os.fstat(self._fd).st_size) > self._offset:
            text = os.pread(self._fd, size - self._offset, self._offset).decode("latin-1")
            self._offset += text.rfind("\n") + 1
            for line in LINE.finditer(text):
                self._remember(Element(line[2], bytes.fromhex(line[3])), line[4], int(line[1]))

    def _start_over(self, header: bytes) -> None:
        self._header = header
        self._offset = HEADER_BYTES
        self._expiries = {}
        self._sets = {}
        self._count = self._lines = 0

    def _rewrite(self, entries: list[Entry]) -> None:
        self._start_over(f"{os.urandom(HEADER_BYTES // 2).hex()}\n".encode())
        os.pwrite(self._fd, self._header, 0)
        os.ftruncate(self._fd, HEADER_BYTES)
        self._append(entries)

    def _append(self, entries: list[Entry]) -> None:
        data = "".join(f"{expiry} {key} {address.hex()} {name}\n" for (key, address), name, expiry in entries).encode()
        if os.pwrite(self._fd, data, self._offset) < len(data):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self._offset += len(data)
        for entry in entries:
            self._remember(*entry)

    def _remember(self, element: Element, name: str, expiry: int) -> None:
        names = self._expiries.setdefault(element, {})
        self._lines += 1
        self._count += name not in names
        names[name] = max(expiry, names.get(name, 0))
        if len(names) > MAX_NAMES:
            del names[min(names, key=names.__getitem__)]
            self._count -= 1


def elements_for(decision: Decision, address: Address) -> list[Element]:
    return [Element(key, address.number.to_bytes(ADDRESS_BITS[address.family] // 8)) for key in decision.sets]


def allowed_keys(groups: Iterable[SenderGroup], element: Element, name: str) -> set[str]:
    """Return the keys of the sets in which these senders' rules admit an element's address for a name."""
    address = Address(element.family, int.from_bytes(element.address))
    return {key for group in groups if group.admits for key in decide_answer(group, name, address).sets}


def _judged(entry: Entry, judge: Judge) -> list[Entry]:
    """Return the entry if its rule still allows it, and otherwise one for each rule that now does."""
    element, name, expiry = entry
    keys = judge(element, name)
    if element.key in keys:
        return [entry]
    return [(element._replace(key=key), name, expiry) for key in keys or (REVOKED,)]
