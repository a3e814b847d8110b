"""Find the addresses of a host name as this host would: in /etc/hosts, and then from the servers in resolv.conf."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import NamedTuple

from meshnet.core.model.cidr import parse_address
from meshnet.core.model.errors import InvalidValue, NotAllowed
from meshnet.core.model.hostname import normalise_host_name
from meshnet.proxy.dns.cache import ENTRY_BYTES, Cache
from meshnet.proxy.dns.failures import LookupFailed, NoAnswer, NoSuchName, NotCarried, UpstreamDown
from meshnet.proxy.dns.host_files import HostFiles, host_files
from meshnet.proxy.dns.libc_names import ask_libc
from meshnet.proxy.dns.resolver import Done, Result, ServerGroup, running_resolver
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.way_out import OWN_WAY, WayOut
from meshnet.proxy.wire import dns_message as wire

MAX_ADDRESSES = 16
MAX_CACHE_ENTRIES = 10_000

CACHE_TTL_SECONDS = 30.0
"""How long an answer is used that didn't come from DNS, and so has no TTL."""

IPV6_WAIT_SECONDS = 0.25
"""How long a name with IPv4 addresses waits for its IPv6 ones. Some resolvers never answer for those."""

RCODE_NAMES = {wire.FORMAT_ERROR: "FORMERR", wire.SERVER_FAILURE: "SERVFAIL", wire.REFUSED: "REFUSED"}

Ask = Callable[[bytes, Done], None]
"""Sends a query, and calls back with the result."""


class NameAddresses(NamedTuple):
    """What is known about a name until ``expires``. A name may exist without an address.

    ``aliases`` are the names that led to the addresses, in wire format. The last one is the canonical name.
    """

    addresses: Sequence[str]
    exists: bool
    expires: float
    aliases: Sequence[bytes] = ()


def read_addresses(result: Result) -> NameAddresses:
    """Return what the result of an A or AAAA query says. Raises LookupFailed if it says nothing."""
    if isinstance(result, LookupFailed):
        raise result
    if result.rcode not in (wire.NO_ERROR, wire.NO_SUCH_NAME) or result.is_truncated:
        raise LookupFailed(f"the resolver answered {RCODE_NAMES.get(result.rcode, 'with an error')}")
    aliases, records = result.follow_aliases()
    addresses = wire.record_addresses(result.message, records)[:MAX_ADDRESSES]
    return NameAddresses(addresses, result.rcode == wire.NO_ERROR, result.expires, aliases)


def start_query(ask: Ask, message: bytes) -> asyncio.Future[Result]:
    future: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
    ask(message, lambda result: None if future.done() else future.set_result(result))
    return future


async def ask_both_families(ask: Ask, name: str, *, needs_ipv6: bool = False) -> NameAddresses:
    """Return a name's addresses, IPv4 first. Raises LookupFailed if there is none and a query failed."""
    ipv4 = start_query(ask, wire.build_query(name, wire.A, 0))
    ipv6 = start_query(ask, wire.build_query(name, wire.AAAA, 0))
    first = await ipv4
    has_ipv4 = not isinstance(first, LookupFailed) and first.addresses()
    if not ipv6.done():
        await asyncio.wait((ipv6,), timeout=IPV6_WAIT_SECONDS if has_ipv4 and not needs_ipv6 else None)
    answers = []
    failure = None
    results = (first, ipv6.result()) if ipv6.done() else (first,)
    for result in results:
        try:
            answers.append(read_addresses(result))
        except LookupFailed as error:
            failure = error
    addresses = [address for answer in answers for address in answer.addresses]
    if failure and not addresses:
        raise failure
    expires = min(answer.expires for answer in answers if answer.addresses or not addresses)
    if len(answers) == 1:  # the other family deserves another try
        expires = min(expires, time.monotonic() + 1)
    aliases = next((answer.aliases for answer in answers if answer.addresses), ())
    return NameAddresses(addresses, any(answer.exists for answer in answers), expires, aliases)


async def required_addresses(name: str, lookup: Awaitable[NameAddresses]) -> tuple[str, ...]:
    """Return the addresses that a lookup finds. Raises LookupFailed with the name, also if there is none."""
    try:
        answer = await lookup
    except (NotCarried, UpstreamDown):  # not about the name
        raise
    except LookupFailed as error:
        raise type(error)(f"cannot resolve {name}: {error}") from error
    if not answer.addresses:
        reason = "No address associated with hostname" if answer.exists else "Name or service not known"
        raise NoSuchName(f"cannot resolve {name}: {reason}")
    return tuple(answer.addresses)


class CachingResolver:
    """Resolves the names that the proxy connects to.

    With ``search``, the host's search list applies to the names that ``may_search`` accepts.
    """

    def __init__(self, *, search: bool = True) -> None:
        self.search = search
        self.may_search: Callable[[str], bool] = lambda _: True
        self._cache: Cache[object, NameAddresses] = Cache(MAX_CACHE_ENTRIES * ENTRY_BYTES)

    def forget(self) -> None:
        self._cache.clear()

    async def resolve(
        self,
        host: str,
        way: WayOut = OWN_WAY,
        client: str = "",
        source: ServerGroup | None = None,
        *,
        needs_ipv6: bool = False,
    ) -> tuple[str, ...]:
        """Return the real addresses of ``host`` in order of preference. Raises LookupFailed.

        ``source`` is asked instead of this host's servers. With ``needs_ipv6``, a slow answer for IPv6 is awaited.
        """
        return await required_addresses(host, self.find(host, way, client, source, needs_ipv6=needs_ipv6))

    async def find(
        self, host: str, way: WayOut, client: str, source: ServerGroup | None = None, *, needs_ipv6: bool = False
    ) -> NameAddresses:
        """Return what is known about a name or an address. Raises LookupFailed if the resolver fails."""
        files = host_files()
        key = host, way, source, files.version, needs_ipv6
        answer = self._cache.get(key)
        if answer is None or answer.expires <= time.monotonic():
            answer = await self._find_anew(files, host, way, client, source, needs_ipv6=needs_ipv6)
            answer = answer._replace(addresses=_by_preference(answer.addresses, way))
            self._cache.put(key, answer)
        return answer

    async def _find_anew(
        self, files: HostFiles, host: str, way: WayOut, client: str, source: ServerGroup | None, *, needs_ipv6: bool
    ) -> NameAddresses:
        name = normalise_host_name(host)
        now = time.monotonic()
        addresses = files.fixed_addresses(name) if name else _literal(host)
        if addresses or name is None:
            return NameAddresses(addresses, bool(addresses), now + CACHE_TTL_SECONDS)
        search = self.search and self.may_search(name)
        if files.needs_libc(name) and way == OWN_WAY:  # libc's sockets can't take a sender's way out
            addresses = await ask_libc(name if search else f"{name}.", client)
            return NameAddresses(addresses, bool(addresses), now + (CACHE_TTL_SECONDS if addresses else 0))
        resolver = running_resolver()
        source = source or resolver.source(files.servers, way, files.transport)
        ask = partial(resolver.ask_in_full, source, client)
        return await _search(ask, name, files.candidates(name) if search else [name], needs_ipv6=needs_ipv6)


async def look_up(host: str) -> tuple[str, ...]:
    """Return the addresses of ``host`` in order of preference. Raises ConnectionError if the lookup fails."""
    return await CachingResolver().resolve(host)


async def _search(ask: Ask, short_name: str, names: Sequence[str], *, needs_ipv6: bool) -> NameAddresses:
    """Return the addresses of the first name that has some. Like libc, go on after an error, but not after silence."""
    answers = []
    failure = None
    for name in names:
        try:
            answers.append(await ask_both_families(ask, name, needs_ipv6=needs_ipv6))
        except NoAnswer:
            raise
        except LookupFailed as error:
            failure = error
            continue
        if (answer := answers[-1]).addresses:
            return answer if name == short_name else answer._replace(aliases=(wire.ptr_record(name), *answer.aliases))
    if failure:
        raise failure
    return NameAddresses((), any(answer.exists for answer in answers), min(answer.expires for answer in answers))


def _literal(host: str) -> tuple[str, ...]:
    try:
        parse_address(host.partition("%")[0])
    except InvalidValue:
        return ()
    return (host,)


def _by_preference(addresses: Sequence[str], way: WayOut) -> tuple[str, ...]:
    ipv4 = [address for address in addresses if ":" not in address]
    ipv6 = [address for address in addresses if ":" in address]
    return (*ipv6, *ipv4) if ipv4 and ipv6 and _prefers_ipv6(ipv6[0], way) else (*ipv4, *ipv6)


def _prefers_ipv6(address: str, way: WayOut) -> bool:
    """Return whether an address has a route, and a source address of its own kind (RFC 6724 section 6)."""
    destination = Endpoint(address.partition("%")[0], 9)
    try:
        with way.socket(socket.SOCK_DGRAM, destination) as sock:
            sock.connect(destination.sockaddr)  # sends nothing
            source: str = sock.getsockname()[0]
    except (OSError, NotAllowed):
        return False
    return all(source.startswith(kind) == address.startswith(kind) for kind in (("fc", "fd"), "fe80:"))
