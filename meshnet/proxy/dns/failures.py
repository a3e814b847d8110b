"""The ways in which a lookup fails."""

from __future__ import annotations

from meshnet.core.model.errors import NotAllowed


class LookupFailed(ConnectionError):
    """A lookup gave no address. Unless a subclass says more, the resolver failed or didn't answer."""


class NoSuchName(LookupFailed):
    """The resolver says that the name doesn't exist, or has no address."""


class NoAnswer(LookupFailed):
    """No resolver answered in time."""


class TooManyLookups(LookupFailed):
    """The client already waits for its share of lookups."""


class NotCarried(LookupFailed):
    """No resolver can be asked through an upstream, so nothing is known about the name."""


class NoResolver(LookupFailed):
    """There is no resolver that may be asked for this sender."""


class UpstreamDown(LookupFailed):
    """The upstream itself can't be used, for lookups or for anything else."""


def is_forbidden(failure: LookupFailed) -> bool:
    """Return whether the sender may not reach the server or its upstream now, as while its VPN is down."""
    return isinstance(failure.__cause__, NotAllowed)


def is_blocked_here(error: BaseException) -> bool:
    """Return whether a lookup has failed because this host's rules stopped the query."""
    cause = error.__cause__
    return cause is not None and (isinstance(cause, PermissionError) or is_blocked_here(cause))
