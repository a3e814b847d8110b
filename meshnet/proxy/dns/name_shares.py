"""Count the places of the table of names that each client holds, so that none can fill the table for the others.

The counts are in the table's file. All workers therefore share them, and they outlast a worker or a restart. A place
is charged to the client that first asked for its name, until it gets another name or is released.

Each client may hold 1/8 of the table. A host on a link is identified by its MAC address, and this host's own programs
by their group. A host behind a router or a tunnel is identified by its IP address, and may hold only 1/64 once its /24
or /64 network has 1/8.

A host behind a router could use many addresses, so its whole network is limited to 3/8 of the table, and all such
networks together to 3/4. A host that forges MAC addresses gets a quota for each.
"""

from __future__ import annotations

import array
import contextlib
import os
import struct
from collections.abc import Callable, Iterator
from typing import NamedTuple

CLIENT_SHARE = 8
"""One client holds at most one place in this many."""

CROWDED_SHARE = 64
"""This replaces ``CLIENT_SHARE`` in a network that already holds as much as one client may."""

NETWORK_SHARES = 3
"""How many shares of a client one network may hold."""
ALL_NETWORKS_SHARES = 6
"""How many shares of a client all networks together may hold."""

ACCOUNT = struct.Struct("=II")
"""The number of places, and the minute in which a search for idle ones last found too few."""

OWNERS = struct.Struct("=3H")
"""The accounts of a place: its client, its network, and that of all networks."""

NOBODY = 0
ALL_NETWORKS = 1
FIRST_ACCOUNT = 2
MAX_ACCOUNTS = 1 << 16
RELEASE_BATCH = 1024


class ShareReached(OSError):
    """A client, or its network, holds its share of the table of names."""


class Holder(NamedTuple):
    """A client. ``network`` is set if it is known only by its address, so that others there may be the same host."""

    client: str
    network: str = ""


class Shares:
    """The accounts at ``start`` in a table's file. The caller holds the table's lock. Methods raise OSError.

    ``erase_if_idle`` frees a place if its name is no longer in use, and returns whether it did.
    """

    def __init__(
        self, fd: int, start: int, capacity: int, digest: Callable[[str], bytes], erase_if_idle: Callable[[int], bool]
    ) -> None:
        self._fd = fd
        self._capacity = capacity
        self._digest = digest
        self._erase_if_idle = erase_if_idle
        self._accounts_start = start
        self._owners_start = start + MAX_ACCOUNTS * ACCOUNT.size

    def admit(self, holder: Holder, minute: int) -> tuple[int, int, int]:
        """Return the accounts to charge for a new name. Raises ShareReached if one has no room."""
        client = self._account(holder.client)
        share = max(1, self._capacity // CLIENT_SHARE)
        if not self._has_room(client, share, minute):
            raise ShareReached(f"it has its share of the table of names, which is {share:,} names")
        if not holder.network:
            return client, NOBODY, NOBODY
        network = self._account(holder.network)
        small_share = max(1, self._capacity // CROWDED_SHARE)
        if (
            (self._has_room(network, share, minute) or self._has_room(client, small_share, minute))
            and self._has_room(network, NETWORK_SHARES * share, minute)
            and self._has_room(ALL_NETWORKS, ALL_NETWORKS_SHARES * share, minute)
        ):
            return client, network, ALL_NETWORKS
        raise ShareReached(f"its network {holder.network} has its share of the table of names")

    def charge(self, slot: int, accounts: tuple[int, int, int]) -> None:
        """Charge a place that nobody holds to the result of ``admit``."""
        os.pwrite(self._fd, OWNERS.pack(*accounts), self._owners_start + slot * OWNERS.size)
        self._add(accounts, 1)

    def release(self, slot: int) -> None:
        position = self._owners_start + slot * OWNERS.size
        accounts = OWNERS.unpack(os.pread(self._fd, OWNERS.size, position).ljust(OWNERS.size, b"\0"))
        if any(accounts):
            os.pwrite(self._fd, bytes(OWNERS.size), position)
            self._add(accounts, -1)

    def count_held(self) -> int:
        """Return the number of places that clients hold."""
        clients = array.array("H", os.pread(self._fd, self._capacity * OWNERS.size, self._owners_start))[::3]
        return len(clients) - clients.count(NOBODY)

    def _has_room(self, account: int, limit: int, minute: int) -> bool:
        count, searched_at = self._read(account)
        if count >= limit and searched_at != minute:
            count = self._release_idle(account, minute)
        return count < limit

    def _release_idle(self, account: int, minute: int) -> int:
        """Erase some of an account's idle names, and return how many places it still holds.

        If they were only left out of the count, a client could collect idle names, and then use them all again.
        """
        slots = list(self._slots(account))
        released = 0
        for slot in slots:
            if released < RELEASE_BATCH and self._erase_if_idle(slot):
                self.release(slot)
                released += 1
        self._write(account, len(slots) - released, minute if released < RELEASE_BATCH else 0)
        return len(slots) - released

    def _slots(self, account: int) -> Iterator[int]:
        size = self._capacity * OWNERS.size
        owners = array.array("H", os.pread(self._fd, size, self._owners_start).ljust(size, b"\0"))
        index = -1
        with contextlib.suppress(ValueError):
            while True:
                index = owners.index(account, index + 1)
                yield index * owners.itemsize // OWNERS.size

    def _account(self, key: str) -> int:
        return FIRST_ACCOUNT + int.from_bytes(self._digest(f"account {key}")) % (MAX_ACCOUNTS - FIRST_ACCOUNT)

    def _add(self, accounts: tuple[int, ...], change: int) -> None:
        for account in filter(None, accounts):
            count, searched_at = self._read(account)
            self._write(account, max(0, count + change), searched_at)

    def _read(self, account: int) -> tuple[int, ...]:
        data = os.pread(self._fd, ACCOUNT.size, self._accounts_start + account * ACCOUNT.size)
        return ACCOUNT.unpack(data.ljust(ACCOUNT.size, b"\0"))

    def _write(self, account: int, count: int, searched_at: int) -> None:
        os.pwrite(self._fd, ACCOUNT.pack(count, searched_at), self._accounts_start + account * ACCOUNT.size)
