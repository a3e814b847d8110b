"""Everything that a worker needs to know about the policy. The supervisor sends a new plan when something changes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from meshnet.model.cidr import Cidr
from meshnet.model.name_policy import SenderGroup
from meshnet.model.proxy_address import ProxyAddress
from meshnet.proxy.original_destination import Endpoint


@dataclass(frozen=True, slots=True)
class Plan:
    """``groups`` is by port. ``upstreams`` has the reason instead of an upstream that can't be used.

    ``revision`` changes with the rules, but not with the content of their lists.
    ``selects_by_source``: some rule has ``from.cidrs``, so a client may have other rules in its other family.
    ``resolvers`` has ``names.resolver`` for each upstream, and this spec's own for the empty name.
    """

    groups: Mapping[int, SenderGroup]
    upstreams: Mapping[str, ProxyAddress | str]
    synthetic: tuple[Cidr, Cidr]
    revision: str = ""
    selects_by_source: bool = False
    resolvers: Mapping[str, Endpoint] = field(default_factory=dict)
