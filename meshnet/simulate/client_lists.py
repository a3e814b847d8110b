"""The lists of ``-m recent`` and nft's dynamic sets on a quiet host, where only the simulated packets fill them."""

from __future__ import annotations

from typing import NamedTuple

from meshnet.core.rules.extensions.recent import ListAccess
from meshnet.core.rules.match import Unsure
from meshnet.core.rules.packet import ESTABLISHED, RELATED, Packet

QUIET_HOST = "assuming a quiet host: no earlier packet has put this client in a recent list, a meter or a dynamic set"
LATER_PACKET = Unsure("the rule depends on the earlier packets of this connection")
UNKNOWN_KEY = Unsure("the rule depends on what an earlier rule did to the same list")


class _Change(NamedTuple):
    name: str
    mask: int | None
    key: tuple[object, ...]
    is_removal: bool


class ClientLists:
    """The simulated lists of ``-m recent`` and nft's dynamic sets.

    Each packet holds its own changes, so that they are undone when chains of equal priority are tried in turn.
    """

    def __init__(self) -> None:
        self._packets: dict[Packet, None] = {}

    def clear(self) -> None:
        self._packets.clear()

    def evaluate(self, access: ListAccess, packet: Packet) -> bool | Unsure:
        key = tuple(getattr(packet, field) for field in access.fields)
        if access.mask is not None:
            key = tuple(address & access.mask for address in key)
        matched = self._look_up(access, key, packet) if access.reads else True
        if isinstance(matched, Unsure):
            return matched
        if matched and access.has_effect:
            self._packets[packet] = None
            packet.list_changes += (_Change(access.name, access.mask, key, access.command in ("remove", "delete")),)
        return matched != access.negated

    def _look_up(self, access: ListAccess, key: tuple[object, ...], packet: Packet) -> bool | Unsure:
        if packet.forced_state in (ESTABLISHED, RELATED):
            return LATER_PACKET
        packet.assume(QUIET_HOST)
        hits = 0
        changes = (change for earlier in self._packets for change in earlier.list_changes if change.name == access.name)
        for change in changes:
            if not key or len(change.key) != len(key) or change.mask != access.mask:
                return UNKNOWN_KEY
            if change.key == key:
                hits = 0 if change.is_removal else hits + 1
        if access.command == "meter":  # within its burst, a limit lets every packet pass
            return hits < access.hit_count or UNKNOWN_KEY
        return hits >= access.hit_count
