"""Decide which traffic a recording can afford to read.

Any connection may turn out to be a proxy's onward leg, so the capture starts with all of them. A bulk transfer is then
only sampled, which is enough because TCP's numbers are cumulative. A flood narrows the capture to the connection in
question.
"""

from __future__ import annotations

from collections import Counter

from meshnet.core.model.observed.recording import MAX_SPANS, PortPair, Span

FLOW_PACKETS_PER_SECOND = 400
PACKETS_PER_SECOND = 10_000
MAX_MUTED = 24
BYTES_PER_COUNT = 6000  # a merged packet counts as several, so that a fast transfer is noticed early
FIRST_PAUSE = 500
LONGEST_PAUSE = 8000
NARROW_MILLISECONDS = 3000


class Budget:
    """Limits how many packets a recording reads.

    Times are milliseconds of the recording. ``blind`` has the spans in which other connections were missed.
    """

    def __init__(self) -> None:
        self.muted: dict[PortPair, int] = {}  # until when
        self.pauses: dict[PortPair, int] = {}  # the latest pause of each flow that was ever muted
        self.blind: list[Span] = []
        self.is_narrow = False
        self._counts: Counter[PortPair] = Counter()
        self._second = self._total = self._narrow_until = 0

    def count(self, ports: PortPair, now: int, size: int = 0) -> bool:
        """Count a packet, and return whether the capture's filter must change."""
        self._counts[ports] += 1 + size // BYTES_PER_COUNT
        self._total += 1
        has_room = len(self.muted) < MAX_MUTED and len(self.pauses) < MAX_SPANS
        if self._counts[ports] > FLOW_PACKETS_PER_SECOND and has_room:
            self.pauses[ports] = min(2 * self.pauses.get(ports, 0) or FIRST_PAUSE, LONGEST_PAUSE)
            self.muted[ports] = now + self.pauses[ports]
            del self._counts[ports]
            return True
        # A narrow capture still gets the handshakes, which are about a fifth of a flood.
        if self._total <= PACKETS_PER_SECOND // (5 if self.is_narrow else 1):
            return False
        was_narrow = self.is_narrow
        self.is_narrow = True
        self._narrow_until = now + NARROW_MILLISECONDS
        self.note_blind(now, self._narrow_until)
        return not was_narrow

    def advance(self, now: int) -> bool:
        """End the pauses that are over, and return whether the capture's filter must change."""
        if now // 1000 != self._second:
            self._second = now // 1000
            self._total = 0
            self._counts = Counter()
        before = len(self.muted), self.is_narrow
        if self.is_narrow:
            self.note_blind(self._narrow_until, now)
        self.muted = {ports: until for ports, until in self.muted.items() if until > now}
        self.is_narrow = now < self._narrow_until
        return before != (len(self.muted), self.is_narrow)

    def note_blind(self, start: int, end: int) -> None:
        if self.blind and (start <= self.blind[-1][1] or len(self.blind) >= MAX_SPANS):
            earlier = self.blind.pop()
            start = min(start, earlier[0])
            end = max(end, earlier[1])
        self.blind.append((start, end))
