"""Admit the addresses in a resolver's reply before the client gets it, for ``names: {addresses: real}``.

While an answer lasts, the client can also look up the targets of its CNAME records, as caching resolvers do.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Sequence

from meshnet.core.model.decision import Verdict, decide_answer, decide_query
from meshnet.core.model.errors import MeshnetError
from meshnet.core.model.name_policy import SenderGroup, Treatment
from meshnet.proxy.dns.admissions import (
    LOCK_PAUSE_SECONDS,
    MARGIN_SECONDS,
    Admissions,
    Element,
    allowed_keys,
    elements_for,
)
from meshnet.proxy.dns.cache import Cache
from meshnet.proxy.dns.choice import Asker
from meshnet.proxy.limited_log import LimitedLog
from meshnet.proxy.local_addresses import locate
from meshnet.proxy.wire.dns_records import Reply

ALIAS_BYTES = 4 << 20
MAX_RECENT = 4096
MAX_REAL_ADDRESSES = 256
"""A name with more is relayed. A reply can hold 4,000, and all clients wait while the kernel is asked about each."""

FindGroup = Callable[[int, str], SenderGroup | None]
"""Returns the group for a port of the proxy and a client's address."""


class RealAnswers:
    def __init__(self, admissions: Admissions, log: LimitedLog) -> None:
        self.admissions = admissions
        self._log = log
        self._groups: Sequence[SenderGroup] = ()
        self._find_group: FindGroup = lambda _port, _client: None
        self._aliases: Cache[tuple[str, str], tuple[str, float]] = Cache(ALIAS_BYTES)
        self._recent: deque[tuple[Element, str]] = deque(maxlen=MAX_RECENT)

    def follow(self, groups: Sequence[SenderGroup], find_group: FindGroup) -> None:
        """Use new rules. ``apply`` has revised the sets, but this worker may have added to them since."""
        self._groups = groups
        self._find_group = find_group
        self._revise_recent()

    def original_name(self, group: SenderGroup, name: str) -> str:
        """Return the allowed name that has a CNAME to an unlisted one, or else ``name``. Caches ask for those."""
        original, expiry = self._aliases.get((group.key, name)) or (name, 0)
        if time.monotonic() >= expiry or group.listing(name):
            return name
        return original if decide_query(group, original).treatment is Treatment.FORWARD_IF_DIRECT else name

    def needed_elements(self, asker: Asker, name: str, reply: Reply) -> list[Element] | None:
        """Return what the kernel needs for a reply, or None if only a relay can keep the rules. Raises OSError."""
        current = self._find_group(asker.group.port, asker.client)  # the rules can change during a lookup
        if current is None:
            return None
        hosts = dict.fromkeys(reply.addresses())
        if len(hosts) > MAX_REAL_ADDRESSES:
            self._log.warn("admission", f"{name} is relayed, because it has more than {MAX_REAL_ADDRESSES} addresses")
            return None
        elements: list[Element] = []
        for address in map(locate, hosts):
            decision = decide_answer(current, name, address)
            if decision.verdict is Verdict.RELAY:
                return None
            if decision.verdict is Verdict.REJECT:
                self._log.warn("not admitted", f"an address of {name} is not admitted: {decision.refusal}")
            elements += elements_for(decision, address)
        return elements

    def admit(self, name: str, elements: list[Element], reply: Reply) -> bool:
        """Return whether the kernel has the elements now. Raises BlockingIOError if it is too early to say."""
        try:
            self._recent += ((element, name) for element in self.admissions.admit(name, elements, _ttl(reply)))
        except BlockingIOError:
            raise
        except (OSError, MeshnetError) as error:
            self._log.warn("admission", f"{name} is relayed, because its addresses can't be admitted: {_reason(error)}")
            return False
        return True

    def note_aliases(self, group: SenderGroup, name: str, reply: Reply) -> None:
        for alias in reply.aliases():
            self._aliases.put((group.key, alias), (name, time.monotonic() + _ttl(reply) + MARGIN_SECONDS))

    def _revise_recent(self) -> None:
        groups = self._groups
        stale = {
            admission: keys
            for admission in self._recent
            if admission[0].key not in (keys := allowed_keys(groups, *admission))
        }
        try:
            if stale:
                self.admissions.revise(lambda element, name: stale.get((element, name), (element.key,)))
            self._recent.clear()
        except BlockingIOError:
            asyncio.get_running_loop().call_later(100 * LOCK_PAUSE_SECONDS, self._revise_recent)
        except (OSError, MeshnetError) as error:
            self._log.warn("admission", f"cannot update the admitted addresses: {_reason(error)}")


def _ttl(reply: Reply) -> int:
    return max(ttl for _, _, ttl, _, _ in reply.answers)


def _reason(error: OSError | MeshnetError) -> str:
    return error.message if isinstance(error, MeshnetError) else error.strerror or str(error)
