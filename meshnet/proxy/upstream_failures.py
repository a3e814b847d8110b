"""The ways in which an upstream proxy fails. The kind decides what ``status`` advises."""

from __future__ import annotations

from typing import Literal

from meshnet.core.model.errors import TunnelRefused

FailureKind = Literal["unreachable", "silent", "closed", "login", "certificate", "protocol", "unusable", "uplink"]


class SiteUnreachable(TunnelRefused):
    """The upstream has tried to connect to a destination, and failed."""


class ClosedAfterGreeting(EOFError):
    """A SOCKS server has answered the greeting, and hung up. That is how ``ssh -D`` refuses a destination."""


class LoginFailed(ConnectionRefusedError):
    """The upstream needs other credentials."""


class UntrustedCertificate(ConnectionError):
    """The certificate of an https upstream can't be verified."""


class WrongProtocol(ConnectionError):
    """The server doesn't speak the protocol of its URL."""


class UnusableUpstream(ConnectionError):
    """The upstream wasn't tried, because its password can't be read."""


KINDS: tuple[tuple[type[BaseException], FailureKind | None], ...] = (
    (TunnelRefused, None),
    (ClosedAfterGreeting, None),
    (LoginFailed, "login"),
    (UntrustedCertificate, "certificate"),
    (WrongProtocol, "protocol"),
    (UnusableUpstream, "unusable"),
    (TimeoutError, "silent"),
    (EOFError, "closed"),
    (ConnectionResetError, "closed"),
)


def failure_kind(error: BaseException | None) -> FailureKind | None:
    """Return the kind of an error or of its causes, or None if the upstream works."""
    if error is None:
        return None
    cause: BaseException | None = error
    while cause is not None:
        for error_type, kind in KINDS:
            if isinstance(cause, error_type):
                return kind
        cause = cause.__cause__
    return "unreachable"


def is_missed_site(error: BaseException) -> bool:
    """Return whether an error is one that every site would get if the upstream had lost its own uplink."""
    return isinstance(error.__cause__ or error, SiteUnreachable | EOFError | ConnectionResetError | TimeoutError)
