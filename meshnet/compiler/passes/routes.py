"""Policy routing that delivers packets with the inbound mark locally, whatever their destination."""

from __future__ import annotations

from meshnet.compiler.common import preserves_source
from meshnet.compiler.draft import Draft
from meshnet.model.cidr import Cidr
from meshnet.model.routing import PolicyRule, Route


def add_policy_routing(draft: Draft) -> None:
    """Add the policy rule and local route for each family, if TPROXY or ``inbound.originalSource`` needs them."""
    spec = draft.spec
    uses_tproxy = spec.inbound.mode == "tproxy" and spec.inbound.active
    if not (uses_tproxy or preserves_source(spec)):
        return
    for family in draft.families:
        draft.local_routes.append(Route(Cidr(family, network=0, prefix=0), spec.routing.table))
        draft.policy_rules.append(PolicyRule(family, spec.marks.inbound_mark, spec.routing.table))
