"""A connection that the user says should work."""

from __future__ import annotations

from dataclasses import dataclass

from meshnet.core.model.cidr import Family
from meshnet.core.model.ports import Transport


@dataclass(frozen=True, slots=True)
class Symptom:
    """A connection that the user says should work.

    The client is the address ``source``, or else a local program of ``uid`` and ``gid``.
    """

    family: Family
    transport: Transport
    destination: int
    port: int
    source: int | None = None
    uid: int | None = None
    gid: int | None = None
    source_mac: str | None = None
    interface: str = ""  # where the client's packets were seen to arrive
    source_port: int = 0  # of the recorded packet
    mark: int = 0  # of the socket that sent it
    is_published: bool = False  # the previous hop sends it here with DNAT
