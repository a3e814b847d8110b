"""Synthetic IP addresses, which stand for host names.

meshnet's DNS server gives each name an address of its own, so the proxy can recover the name from a connection's
destination. The table is a file, so that several processes share it and it outlasts them.

A name's place in the file follows from its hash. If the file is lost, as at a reboot, a cached address therefore leads
to the same name again or to none. With addresses in sequence, it would lead to whichever name was asked first.

The table has 130,816 places, and refuses its first name when it is about 97% full. After a reboot, the probability that
a cached address leads to another name is the share of the table that is in use.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import hashlib
import itertools
import math
import os
import socket
import struct
import time

from meshnet.core.kernel import libc
from meshnet.core.model.cidr import Cidr
from meshnet.core.model.own_proxy import SYNTHETIC_CIDRS
from meshnet.proxy.dns.name_shares import Holder, Shares

UNASSIGNED_ADDRESS = "this IP address is reserved for meshnet's DNS server (connect by host name instead)"

FIRST_OFFSET = 256
"""198.18.0.0 to 198.18.0.255 are for the sandbox itself."""

MAX_NAMES = (1 << 17) - FIRST_OFFSET

# A record is a name, padded with zeros, and the minute of its last use.
NAME_BYTES = 253
STAMP_BYTES = 3

RECORD_BYTES = NAME_BYTES + STAMP_BYTES
MINUTES = 1 << 8 * STAMP_BYTES
LAST_WORD = struct.Struct(f"!{RECORD_BYTES - 4}xI")
"""A record's stamp is the remainder of this number."""

BUCKET_SIZE = 16
"""A name may take any place of its bucket, which fills one page."""

# If its bucket has no room, a name tries further ones. The first bucket fills at a third of the table.
MAX_BUCKETS = 64
MAX_BUCKETS_BEFORE_EVICTION = 8

HOLD_MINUTES = 60
"""In a shared table, an address gets another name only after it was unused for this long, which is 60 times its TTL."""

NOTE = struct.Struct("8s24p")
MAX_NOTES = 1 << 15
"""Notes for the other processes follow the names. Each has the hash of its key, and may be overwritten by another."""

MAX_FLAGS = 1 << 18
"""Flags follow the notes, one byte each. They are never cleared, so no client can make the service forget one."""

# Aliases follow the flags. Each has the hash of its key, its expiry and a name, and may take one of a few places.
ALIAS = struct.Struct("!8sQ254p")
MAX_ALIASES = 1 << 12
ALIAS_PLACES = 4

NOTES_START = MAX_NAMES * RECORD_BYTES
FLAGS_START = NOTES_START + MAX_NOTES * NOTE.size
ALIASES_START = FLAGS_START + MAX_FLAGS
DEPTHS_START = ALIASES_START + MAX_ALIASES * ALIAS.size
"""One byte for each bucket says how many further buckets its names have needed."""

SHARES_START = DEPTHS_START + MAX_NAMES // BUCKET_SIZE


class TableFull(OSError):
    """Every place that a new name could take has a name that is in use."""


class NameTable:
    """Assigns each name an IPv4 and an IPv6 address, at the same offset in both ranges. Methods raise OSError.

    ``fd`` is the table's file, and without it the table is private. ``key`` keeps clients from choosing names that
    crowd another one out. A new name gets a free place, or one that has been unused for ``hold_minutes``. With 0, it
    waits for ``HOLD_MINUTES`` only while there is other room.
    """

    _fd = -1

    def __init__(
        self,
        limit: int = MAX_NAMES,
        *,
        cidrs: tuple[Cidr, Cidr] = SYNTHETIC_CIDRS,
        fd: int | None = None,
        key: bytes = b"",
        hold_minutes: int = 0,
    ) -> None:
        self._fd = libc.memfd_create("names") if fd is None else fd
        self._cidrs = cidrs
        self._key = key[: hashlib.blake2s.MAX_KEY_SIZE]
        self._hold_minutes = hold_minutes
        room = min(limit, MAX_NAMES, *(cidr.last - cidr.network + 1 - FIRST_OFFSET for cidr in cidrs))
        self._bucket_size = min(room, BUCKET_SIZE)
        self.capacity = room - room % self._bucket_size
        self._bounds = {cidr.family == 6: (cidr.network, cidr.last) for cidr in cidrs}
        self._idle_minutes = hold_minutes or HOLD_MINUTES

    def __del__(self) -> None:
        with contextlib.suppress(OSError):
            os.close(self._fd)

    def assign_addresses(self, name: str, holder: Holder | None = None) -> tuple[str, str]:
        """Return the (IPv4, IPv6) addresses for ``name``, assigning them on first use.

        A new name counts toward the share of ``holder``. Raises TableFull or ShareReached.
        """
        fcntl.lockf(self._fd, fcntl.LOCK_EX)  # unlike flock, this separates processes that share the descriptor
        try:
            digest = int.from_bytes(self._hash(name))
            padded = _padded(name)
            slot, _ = self._find_record(digest, name)
            if slot is None:
                slot = self._add(digest, padded, holder)
            else:
                self._write_record(slot, padded)
        finally:
            fcntl.lockf(self._fd, fcntl.LOCK_UN)
        return self._addresses(slot)

    def expected_addresses(self, name: str) -> tuple[str, str]:
        """Return the addresses that ``name`` has, or would get now."""
        digest = int.from_bytes(self._hash(name))
        slot, _ = self._find_record(digest, name)
        return self._addresses(self._find_room(digest)[0] if slot is None else slot)

    def _addresses(self, slot: int) -> tuple[str, str]:
        ipv4, ipv6 = self._cidrs
        return (
            socket.inet_ntoa((ipv4.network + FIRST_OFFSET + slot).to_bytes(4)),
            socket.inet_ntop(socket.AF_INET6, (ipv6.network + FIRST_OFFSET + slot).to_bytes(16)),
        )

    def occupancy(self) -> tuple[int, int]:
        """Return the number of clients' names, including idle ones, and its limit."""
        return self._shares().count_held(), self.capacity

    def _shares(self) -> Shares:
        return Shares(self._fd, SHARES_START, self.capacity, self._hash, self._erase_if_idle)

    def has_name(self, name: str) -> bool:
        return self._find_record(int.from_bytes(self._hash(name)), name)[0] is not None

    def find_addresses(self, name: str) -> tuple[str, str] | None:
        """Return the addresses that ``name`` already has, and mark them as used."""
        slot, stamp = self._find_record(int.from_bytes(self._hash(name)), name)
        if slot is None:
            return None
        return self._addresses(slot) if stamp == _stamp() else self.assign_addresses(name)

    def write_note(self, key: str, note: bytes) -> None:
        digest, position = self._place_note(key)
        os.pwrite(self._fd, NOTE.pack(digest, note), position)

    def read_note(self, key: str) -> bytes:
        """Return the note that any process has written for a key, or nothing."""
        digest, position = self._place_note(key)
        owner, note = NOTE.unpack(os.pread(self._fd, NOTE.size, position).ljust(NOTE.size, b"\0"))
        return bytes(note) if owner == digest else b""

    def _place_note(self, key: str) -> tuple[bytes, int]:
        digest = self._hash(key)
        return digest, NOTES_START + int.from_bytes(digest) % MAX_NOTES * NOTE.size

    def set_flag(self, key: str) -> None:
        os.pwrite(self._fd, b"\1", self._place_flag(key))

    def has_flag(self, key: str) -> bool:
        """Return whether any process has set the flag for a key, or rarely for another key with the same place."""
        return os.pread(self._fd, 1, self._place_flag(key)) == b"\1"

    def _place_flag(self, key: str) -> int:
        return FLAGS_START + int.from_bytes(self._hash(key)) % MAX_FLAGS

    def write_alias(self, key: str, name: str, seconds: float) -> None:
        """Let all processes find a name under a key for some seconds, unless later aliases crowd it out."""
        digest, start, places = self._read_aliases(key)
        index = min(range(ALIAS_PLACES), key=lambda position: (places[position][0] != digest, places[position][1]))
        os.pwrite(self._fd, ALIAS.pack(digest, int(time.time() + seconds), name.encode()), start + index * ALIAS.size)

    def read_alias(self, key: str) -> str | None:
        digest, _, places = self._read_aliases(key)
        names = (name for owner, expiry, name in places if owner == digest and time.time() < expiry)
        return next(names, b"").decode("ascii", "replace") or None

    def _read_aliases(self, key: str) -> tuple[bytes, int, list[tuple[bytes, int, bytes]]]:
        digest = self._hash(key)
        size = ALIAS_PLACES * ALIAS.size
        start = ALIASES_START + int.from_bytes(digest) % (MAX_ALIASES // ALIAS_PLACES) * size
        return digest, start, list(ALIAS.iter_unpack(os.pread(self._fd, size, start).ljust(size, b"\0")))

    def _hash(self, text: str) -> bytes:
        return hashlib.blake2s(text.encode(), digest_size=8, key=self._key).digest()

    def find_name(self, address: str) -> str | None:
        """Return the name that ``address`` is assigned to, or None."""
        offset = self._offset(address)
        if offset is None or not 0 <= offset - FIRST_OFFSET < self.capacity:
            return None
        position = (offset - FIRST_OFFSET) * RECORD_BYTES
        record = os.pread(self._fd, RECORD_BYTES, position)
        name = record[:NAME_BYTES].rstrip(b"\0")
        if name and record[NAME_BYTES:] != (stamp := _stamp()):
            os.pwrite(self._fd, stamp, position + NAME_BYTES)
        return name.decode("ascii", "replace") or None

    def is_synthetic(self, address: str) -> bool:
        return self._offset(address) is not None

    def _offset(self, address: str) -> int | None:
        is_ipv6 = ":" in address
        number = int.from_bytes(
            socket.inet_pton(socket.AF_INET6 if is_ipv6 else socket.AF_INET, address.partition("%")[0])
        )
        first, last = self._bounds[is_ipv6]
        return number - first if first <= number <= last else None

    def _find_record(self, digest: int, name: str) -> tuple[int | None, bytes]:
        """Return the place of a name and the stamp of its last use. The place is None if it has none."""
        text = name.encode()
        step = 0
        depth = 0
        while step <= depth:
            first, data = self._read_bucket(digest, step)
            position = data.find(text)  # a search for the padded name is far slower among all the zeros
            while position >= 0 and (position % RECORD_BYTES or not data.startswith(_padded(name), position)):
                position = data.find(text, position - position % RECORD_BYTES + RECORD_BYTES)
            if position >= 0:
                return first + position // RECORD_BYTES, data[position + NAME_BYTES : position + RECORD_BYTES]
            step = step + 1
            depth = depth or self._depth(digest)
        return None, b""

    def _add(self, digest: int, padded: bytes, holder: Holder | None) -> int:
        shares = self._shares()
        accounts = shares.admit(holder, _minute()) if holder else None
        slot, step, is_free = self._find_room(digest)
        if step and step > self._depth(digest):
            os.pwrite(self._fd, bytes((step,)), self._place_depth(digest))
        self._write_record(slot, padded)
        if not is_free:
            shares.release(slot)
        if accounts:
            shares.charge(slot, accounts)
        return slot

    def _find_room(self, digest: int) -> tuple[int, int, bool]:
        """Return a place for a new name, the number of buckets before that one, and whether the place is free."""
        preferred = digest % self._bucket_size
        candidates = []
        max_buckets = MAX_BUCKETS if self._hold_minutes else MAX_BUCKETS_BEFORE_EVICTION
        for step in range(min(max_buckets, self.capacity // self._bucket_size)):
            first, data = self._read_bucket(digest, step)
            initials = data[::RECORD_BYTES]
            if 0 in initials:
                return first + (initials + initials).index(0, preferred) % len(initials), step, True
            ages = _ages(data)
            oldest = ages.index(max(ages))
            if ages[oldest] >= self._idle_minutes:
                return first + oldest, step, False
            candidates.append((ages[oldest], first + oldest, step))
        if self._hold_minutes:
            raise TableFull("the table of names is full")
        _, slot, step = max(candidates, key=lambda candidate: candidate[0])
        return slot, step, False

    def _read_bucket(self, digest: int, step: int) -> tuple[int, bytes]:
        """Return the first place and the records of a name's own bucket, or of a further one."""
        bucket = digest % self.capacity // self._bucket_size
        size = self._bucket_size * RECORD_BYTES
        if step:
            count = self.capacity // self._bucket_size
            strides = itertools.count(digest // self.capacity % count)
            stride = next(number for number in strides if math.gcd(number, count) == 1)
            bucket = (bucket + step * stride) % count
        return bucket * self._bucket_size, os.pread(self._fd, size, bucket * size).ljust(size, b"\0")

    def _depth(self, digest: int) -> int:
        return int.from_bytes(os.pread(self._fd, 1, self._place_depth(digest)))

    def _place_depth(self, digest: int) -> int:
        return DEPTHS_START + digest % self.capacity // self._bucket_size

    def _write_record(self, slot: int, padded: bytes) -> None:
        if os.pwrite(self._fd, padded + _stamp(), slot * RECORD_BYTES) < RECORD_BYTES:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _erase_if_idle(self, slot: int) -> bool:
        stamp = os.pread(self._fd, STAMP_BYTES, slot * RECORD_BYTES + NAME_BYTES)
        if (_minute() - int.from_bytes(stamp)) % MINUTES < self._idle_minutes:
            return False
        os.pwrite(self._fd, bytes(RECORD_BYTES), slot * RECORD_BYTES)
        return True


def _ages(bucket: bytes) -> list[int]:
    """Return the minutes since the last use of each record."""
    now = _minute()
    return [(now - last_word) % MINUTES for (last_word,) in LAST_WORD.iter_unpack(bucket)]


def _padded(name: str) -> bytes:
    return name.encode().ljust(NAME_BYTES, b"\0")


def _minute() -> int:
    return int(time.time()) // 60 % MINUTES


def _stamp() -> bytes:
    return _minute().to_bytes(STAMP_BYTES)


def is_synthetic(address: str) -> bool:
    """Return whether ``address`` is in one of the default ranges."""
    number = int.from_bytes(socket.inet_pton(socket.AF_INET6 if ":" in address else socket.AF_INET, address))
    return any(cidr.contains(6 if ":" in address else 4, number) for cidr in SYNTHETIC_CIDRS)
