"""Apply this host's search list for a sandbox, so that the rules see ``git`` as ``git.corp.example``.

The sandbox can't search by itself. A refused name has an address there, which would end the search, and a rule for
``git`` must match too. So a synthetic address stands for the short name, and its full name is kept here.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from meshnet.core.model.decision import decide_query
from meshnet.core.model.name_policy import Treatment
from meshnet.proxy.dns.cache import ENTRY_BYTES, Cache
from meshnet.proxy.dns.choice import upstream_servers
from meshnet.proxy.dns.failures import LookupFailed, NoAnswer
from meshnet.proxy.dns.host_files import host_files
from meshnet.proxy.dns.lookup import MAX_CACHE_ENTRIES, NameAddresses
from meshnet.proxy.dns.site import Site
from meshnet.proxy.dns.through_upstream import Upstream, is_outside_dns
from meshnet.proxy.policy.access import AccessRules
from meshnet.proxy.way_out import OWN_WAY
from meshnet.proxy.wire.dns_message import ptr_record

LOCAL_SECONDS = 2.0
"""How long to wait for this host's resolver if there is an upstream, because such a host may have none."""


class SearchList:
    """Finds and remembers the full names of one sandbox's short names."""

    def __init__(self, site: Site, get_rules: Callable[[], AccessRules], upstream: Upstream | None) -> None:
        self._site = site
        self._get_rules = get_rules
        self._upstream = upstream
        self._full_names: Cache[str, str] = Cache(MAX_CACHE_ENTRIES * ENTRY_BYTES)

    def full_name(self, name: str) -> str:
        return self._full_names.get(name, name)

    def name_for_rules(self, name: str, port: int) -> str:
        """Return the short or the full name. A deny rule for either one wins, and an allow rule for either suffices."""
        rules = self._get_rules()
        for candidate in (name, *self._meanings(name)):
            if rules.deny.match_name(candidate, port):
                return candidate
        full_name = self.full_name(name)
        needs_short_name = rules.allow.match_name(name, port) and not rules.allow.match_name(full_name, port)
        return name if needs_short_name else full_name

    def _meanings(self, name: str) -> list[str]:
        """Return the names that a connection may reach. An upstream could still complete an unknown single label."""
        if full_name := self._full_names.get(name):
            return [full_name]
        return [name] if "." in name else _candidates(name)

    def may_search_unseen(self, name: str) -> bool:
        """Return whether a lookup may search by itself, as libc's does. No deny rule may depend on the result."""
        rules = self._get_rules()
        if self._upstream is None:
            is_needed = "." not in name and host_files().needs_libc(name)
        else:  # CIDR rules need the address of a name that the upstream couldn't complete
            is_needed = "." not in name or self._full_names.get(name) == name
        listing = (rule for candidate in _candidates(name) for rule in rules.sender.listing(candidate))
        return is_needed and not any(rule.refuses for rule in listing)

    async def find(self, name: str, client: str) -> NameAddresses | None:
        """Return the answer for a name, or None to answer as without a search list. Raises LookupFailed."""
        deny = self._get_rules().deny
        candidates = _candidates(name)
        if candidates == [name] or deny.match_name(name, None):
            return None
        is_refused = self._is_refused(name)
        has_denied_candidate = False
        failure = None
        for candidate in candidates:
            if deny.match_name(candidate, None):
                has_denied_candidate = True
                continue
            if is_refused and self._is_refused(candidate):
                continue
            try:
                answer = await self._look_up(name, candidate, client)
            except LookupFailed as error:
                failure = error
                if isinstance(error, NoAnswer):  # libc goes on after an error, but not after silence
                    break
                continue
            if answer and answer.addresses:
                self._full_names.put(name, candidate)
                if candidate == name:
                    return None if self._upstream else answer
                return answer._replace(aliases=(ptr_record(candidate), *answer.aliases))
        if has_denied_candidate and "." not in name:  # the connection is then refused, with the reason
            return self._synthetic(name)
        is_left_to_upstream = self._upstream is not None and ("." not in name or not isinstance(failure, NoAnswer))
        if failure and not (is_refused or is_left_to_upstream):
            raise failure
        return None

    def _is_refused(self, name: str) -> bool:
        return decide_query(self._get_rules().sender, name).treatment is Treatment.REJECT

    async def _look_up(self, name: str, candidate: str, client: str) -> NameAddresses | None:
        if self._upstream is None:
            return await self._site.direct.find(candidate, OWN_WAY, client)
        exists = await self._exists_for(self._upstream, name, candidate, client)
        return self._synthetic(name) if exists else None

    async def _exists_for(self, upstream: Upstream, name: str, candidate: str, client: str) -> bool:
        """Ask through the upstream. If it can't tell, only the search for a single label reaches the local resolver."""
        if not upstream.hides(self._get_rules().sender, candidate):
            route = self._site.through_upstream.route(upstream, upstream_servers(None, upstream.resolver), OWN_WAY)
            exists = await route.has_address(client, candidate, may_be_fake=candidate == name)
            if exists is not None:
                return exists
        if "." in name:
            return candidate == name
        if candidate == name:
            return False
        try:
            answer = await asyncio.wait_for(self._site.direct.find(candidate, OWN_WAY, client), LOCAL_SECONDS)
        except TimeoutError:
            raise NoAnswer("this host's resolver doesn't answer") from None
        return bool(answer.addresses)

    def _synthetic(self, name: str) -> NameAddresses:
        return NameAddresses(self._site.names.assign_addresses(name), True, time.monotonic())


def _candidates(name: str) -> list[str]:
    files = host_files()
    is_complete = files.fixed_addresses(name) or ("." in name and is_outside_dns(name))
    return [name] if is_complete else files.candidates(name)
