"""Follow a reply whose request wasn't recorded, as on a router that only one direction of a connection crosses."""

from __future__ import annotations

from functools import cached_property

from meshnet.diagnosis.doctor.record.ending import Ending
from meshnet.diagnosis.doctor.record.leg import Leg

NO_REQUEST = "only the reply was seen here, so the request came earlier or took another way"


class LoneReply(Leg):
    """A leg whose exchange starts with the server's reply."""

    @cached_property
    def ending(self) -> Ending:
        self._step(f"the reply {self._flow(self._first)} came in on {(self.arrival or self._first).link}")
        if self._departure:
            self._step(f"it left by {self._departure.link}")
        if self._departure or self.is_for_this_host():
            return Ending("not-seen", NO_REQUEST)
        if dropped := self._drop(self._exchange.requests, "the reply", "reply-dropped"):
            return dropped
        if any(socket.transparent for socket in self._snapshot.sockets):  # a proxy may use its client's address
            return Ending("not-seen", NO_REQUEST)
        return self._missing("reply-vanished", "the reply never left this host for the client")
