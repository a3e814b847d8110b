"""What the answerer needs from the proxy that it works in, which is that of ``up`` or of ``run``."""

from __future__ import annotations

import abc
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

from meshnet.core.model.name_policy import NameDecision
from meshnet.core.model.own_proxy import DNS_PORT, VALIDATION, VALIDATION_FIX
from meshnet.proxy.dns.choice import Asker, is_on_this_host
from meshnet.proxy.dns.lookup import CachingResolver, NameAddresses
from meshnet.proxy.dns.synthetic_addresses import NameTable
from meshnet.proxy.dns.through_upstream import Upstream, UpstreamLookups
from meshnet.proxy.events.event import Attempt
from meshnet.proxy.events.stream import EventStream
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.way_out import OWN_WAY, WayOut

if TYPE_CHECKING:
    from meshnet.proxy.dns.real_answers import RealAnswers

ReportRefusal = Callable[[int], None]
"""Takes the client's port."""

Search = Callable[[str, str], Coroutine[Any, Any, NameAddresses | None]]
"""Applies this host's search list to a name, for a client that has none."""


class Site(abc.ABC):
    """The answerer's interface to the proxy that it works in.

    The defaults are for a proxy with one sender, which has the proxy's own route.
    """

    names: NameTable
    configured_resolver: Endpoint | None = None
    real_answers: RealAnswers | None = None
    search: Search | None = None
    upstream_names: frozenset[str] = frozenset()

    def __init__(self, *, search: bool) -> None:
        self.direct = CachingResolver(search=search)
        self.through_upstream = UpstreamLookups()
        self.events = EventStream()

    @abc.abstractmethod
    def upstream(self, decision: NameDecision, /) -> Upstream | None:
        """Return the upstream that a name goes through. Raises UpstreamDown if it can't be used."""

    @abc.abstractmethod
    def say_once(self, topic: str, text: str) -> None:
        """Print a line for the user, unless there has been one on this topic."""

    @abc.abstractmethod
    def report_unchecked(self, upstream: Upstream, reason: str, *, loses_records: bool) -> None:
        """Say that no resolver can be asked through an upstream. ``loses_records``: an answer is empty for that."""

    def has_replaced(self, _upstream: Upstream, _decision: NameDecision, /) -> bool:
        """Return whether an upstream has just failed, and the name now goes through another that works."""
        return False

    def report_answer(self, asker: Asker, name: str, /) -> None:
        """Tell ``--learn`` about a name that exists. A client may need its records without connecting to it."""
        if self.events.destinations is not None:
            ends = Endpoint(asker.client, 0), Endpoint("", DNS_PORT)
            self.events.announce(Attempt("lookup", asker.transport, *ends, host=name))

    def report_resolver(self, asker: Asker, /) -> None:
        """Tell ``--learn`` about the resolver of a local name, which the learned rules must let the client reach."""
        if self.events.destinations is not None and asker.resolver and not is_on_this_host(asker.resolver.host):
            self.events.announce(Attempt("lookup", asker.transport, Endpoint(asker.client, 0), asker.resolver))

    def report_failure(self, _asker: Asker, _name: str, _error: Exception, /) -> None:
        """Say why a client gets SERVFAIL."""
        return

    def report_validation(self, asker: Asker, /) -> None:
        """Say that a client with synthetic addresses asks as if it validates DNSSEC."""
        fix = "turn its validation off" if asker.group.is_sandbox else VALIDATION_FIX
        self.say_once("validation", f"warning: {VALIDATION.format(asker.client)}; {fix}")

    def refusal(self, _asker: Asker, _name: str, _decision: NameDecision, _count: int, /) -> ReportRefusal | None:
        """Return what reports each query for a rejected name, or None if its connections are refused instead."""
        return None

    def way(self, _asker: Asker, _name: str, /) -> WayOut:
        return OWN_WAY

    def assign(self, _asker: Asker, name: str, /) -> tuple[str, str]:
        """Return the synthetic addresses of a name. Raises OSError."""
        return self.names.assign_addresses(name)

    def remember_resolver(self, _asker: Asker, _name: str, /) -> None:
        """Note the resolver that was asked, so that the connection to the name can use it too."""
        return
