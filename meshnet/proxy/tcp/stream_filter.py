"""The interface for inspecting a connection's data while it is relayed."""

from abc import ABC, abstractmethod

from meshnet.proxy.original_destination import Endpoint


class StreamFilter(ABC):
    """Decides which of the client's bytes reach the server, and when. Raise NotAllowed to reset the connection.

    Attributes:
        finished: Nothing is held back, and the rest of the connection needs no inspection.
        watches_server: It needs ``from_server``. Only such a filter may pause, or start with data of its own.
        paused: The relay must not read from the client.
        can_resume: The pause is over. The proxy assigns the connection to ``next_client`` and calls ``resume``.
    """

    finished = paused = can_resume = False
    watches_server = True
    next_client: Endpoint | None = None

    @abstractmethod
    def from_client(self, data: bytes) -> bytes:
        """Return the bytes to forward now. Empty ``data`` means EOF, when nothing more can be forwarded."""

    def from_server(self, data: bytes) -> None:  # noqa: B027
        """Observe the server's data, or its EOF."""

    def payload_bytes(self) -> int:
        """Return how many of the client's next bytes need no parsing."""
        return 0

    def resume(self) -> bytes:
        """Return the bytes to forward when relaying starts, or starts again."""
        return b""
