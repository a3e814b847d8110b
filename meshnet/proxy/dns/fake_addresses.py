"""Recognise the fake IPs with which sing-box, Xray and Clash answer lookups. No rule for addresses can judge them."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable

from meshnet.core.model.cidr import parse_address, parse_cidr
from meshnet.proxy.dns.failures import LookupFailed, NoSuchName

FAKE_CIDRS = tuple(map(parse_cidr, ("198.18.0.0/15", "240.0.0.0/4", "2001:2::/48", "fc00::/18", "fdfe:dcba:9876::/48")))
CONTROL_NAME = "example.com"
"""Anyone can give a name of their own an address in those ranges, but not this name."""

FAKE_UPSTREAM = (
    "warning: {} answers lookups with fake IPs, so this host's resolver now sees the names that CIDR rules must check. "
    "To avoid that, let the upstream pass TCP port 53 on unchanged"
)


class FakeAnswers(LookupFailed):
    """A resolver gives fake IPs to every name."""


async def real_addresses(resolve: Callable[[str], Awaitable[tuple[str, ...]]], name: str) -> tuple[str, ...]:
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
