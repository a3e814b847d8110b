"""Recognise the fake IPs with which sing-box, Xray and Clash answer lookups. No rule for addresses can judge them."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Sequence

from meshnet.core.model.cidr import Cidr, enclosing_cidr, parse_address, parse_cidr
from meshnet.proxy.dns.failures import LookupFailed, NoSuchName

FAKE_CIDRS = tuple(map(parse_cidr, ("198.18.0.0/15", "240.0.0.0/4", "2001:2::/48", "fc00::/18", "fdfe:dcba:9876::/48")))
CONTROL_NAME = "example.com"
"""Anyone can give a name of their own an address in those ranges, but not this name."""

UNUSED_NAMES = (f"unused-1.{CONTROL_NAME}", f"unused-2.{CONTROL_NAME}")
POOL_PREFIXES = {4: 8, 6: 16}
POOL_SECONDS = 60.0
POOL_RETRY_SECONDS = 5.0
POOL_TIMEOUT_SECONDS = 2.0

Resolve = Callable[[str], Awaitable[tuple[str, ...]]]

FAKE_UPSTREAM = (
    "warning: {} answers lookups with fake IPs, so this host's resolver now sees the names that CIDR rules must check. "
    "To avoid that, let the upstream pass TCP port 53 on unchanged"
)


class FakeAnswers(LookupFailed):
    """A resolver gives fake IPs to every name."""


class FakePools:
    """The ranges from which one resolver gives each name an address of its own, even a name that doesn't exist.

    This finds the ranges that users choose themselves. A resolver with one address for all unknown names has none.
    """

    def __init__(self, resolve: Resolve) -> None:
        self._resolve = resolve
        self._cidrs: set[Cidr] = set()
        self._due = 0.0
        self._lock = asyncio.Lock()

    async def require_outside(self, name: str, addresses: tuple[str, ...]) -> None:
        """Raise FakeAnswers if one of a name's addresses is in such a range."""
        if await self.includes(addresses):
            raise FakeAnswers(f"{name} has a fake IP, which CIDR rules can't check")

    async def includes(self, addresses: Sequence[str]) -> bool:
        """Return whether one of the addresses is in such a range, or in a well-known one."""
        if any(map(_is_fake, addresses)):
            return True
        async with self._lock:
            if self._due <= time.monotonic():
                await self._refresh()
        return bool(self._cidrs) and not self._cidrs.isdisjoint(map(_pool_of, addresses))

    async def _refresh(self) -> None:
        """Find the ranges again. After a failure, the last result stays."""
        pause = POOL_SECONDS
        try:
            self._cidrs = await asyncio.wait_for(self._find(), POOL_TIMEOUT_SECONDS)
        except LookupFailed:
            pause = POOL_RETRY_SECONDS
        except TimeoutError:  # an early retry would make connections wait again
            pass
        self._due = time.monotonic() + pause

    async def _find(self) -> set[Cidr]:
        try:
            first, second = [set(await self._resolve(name)) for name in UNUSED_NAMES]
        except NoSuchName:
            return set()
        return set(map(_pool_of, first - second)) & set(map(_pool_of, second - first))


def _pool_of(address: str) -> Cidr:
    family, number = parse_address(address.partition("%")[0])
    return enclosing_cidr(family, number, POOL_PREFIXES[family])


async def upstream_addresses(resolve: Resolve, name: str) -> tuple[str, ...]:
    """Like ``real_addresses``, but fake IPs in one family count too, because the upstream may lack the other."""
    addresses = await resolve(name)
    if not any(map(_is_fake, addresses)):
        return addresses
    with contextlib.suppress(NoSuchName):
        if any(map(_is_fake, await resolve(CONTROL_NAME))):
            raise FakeAnswers(f"{name} has a fake IP, which CIDR rules can't check")
    return await real_addresses(resolve, name)


async def real_addresses(resolve: Resolve, name: str) -> tuple[str, ...]:
    """Return a name's addresses without the fake ones. Raises LookupFailed or FakeAnswers if none is left."""
    addresses = await resolve(name)
    if real := tuple(address for address in addresses if not _is_fake(address)):
        return real
    problem = f"{name} has the fake IP {addresses[0]}, which CIDR rules can't check"
    with contextlib.suppress(NoSuchName):
        if all(map(_is_fake, await resolve(CONTROL_NAME))):
            raise FakeAnswers(problem)
    raise LookupFailed(f"{problem}; let the upstream pass TCP port 53 on unchanged")


def _is_fake(address: str) -> bool:
    family, number = parse_address(address.partition("%")[0])
    return any(cidr.contains(family, number) for cidr in FAKE_CIDRS)
