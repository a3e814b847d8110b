"""Notice that the routes have changed. An open socket keeps its old route, so it must not be used for new traffic."""

from __future__ import annotations

import select

from meshnet.core.kernel.netlink.events import subscribe_to_routing


class RouteChanges:
    """Counts the changes of links, addresses, routes and policy rules in this namespace. Raises MeshnetError."""

    def __init__(self) -> None:
        self._subscription = subscribe_to_routing()
        self._poll = select.poll()
        self._poll.register(self._subscription.fd, select.POLLIN)
        self._version = 0

    def version(self) -> int:
        """Return a number that grows with each change. The event loop could report one after the next client."""
        if self._poll.poll(0):
            self._subscription.discard()
            self._version += 1
        return self._version

    def close(self) -> None:
        self._subscription.close()
