"""Find rules that another rule keeps from doing what they say, where that only shows in the policy of all specs."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import combinations, product

from meshnet.core.compiler.packet_space import PacketSpace, TooComplex
from meshnet.core.model.captures import Capture
from meshnet.core.model.name_policy import FAMILIES, SenderGroup
from meshnet.host.combined_specs import CombinedSpecs


def overruled_warnings(combined: CombinedSpecs) -> Iterator[str]:
    with suppress(TooComplex):
        yield from _taken_from_interface(combined)
    for name, proxy in combined.policy.proxies.items():
        for group in proxy.groups():
            yield from _rival_upstreams(name, group) if group.uses_names else ()


def _taken_from_interface(combined: CombinedSpecs) -> Iterator[str]:
    """Another program's proxy keeps to no interface, and takes arriving traffic before that has a route."""
    captures = [(index, spec, capture) for index, (spec, capture) in enumerate(combined.captures())]
    bound = [entry for entry in captures if entry[2].is_bound]
    diverting = [entry for entry in captures if entry[2].diverts and not entry[2].is_own_proxy]
    for (position, spec, exemption), (later, other, taker) in product(bound, diverting):
        if not _meet(combined, exemption, taker):
            continue
        rule = f"{exemption.origin} of {spec.name}"
        action = f"{taker.action} in {taker.origin} of {other.name}"
        confines = any(later.action == "reject" for _, owner, later in captures[position:] if owner is spec)
        has_foreign_proxy = confines and other is not spec and taker.is_proxied
        if exemption.selector.direction == "out":
            if has_foreign_proxy:
                yield f"the interfaces of {rule} don't confine the proxy for {action}. Confine its user too"
        elif has_foreign_proxy:
            yield (
                f"{spec.name} may reject the traffic for {action}, because that proxy wouldn't keep to the interfaces "
                f"of {exemption.origin}. To allow it anyway, add a rule with action: direct for it to {spec.name}"
            )
        elif other is spec and later > position:
            yield f"{rule} doesn't exempt arriving traffic from {action}, which precedes routing. Use to.cidrs instead"


def _meet(combined: CombinedSpecs, first: Capture, second: Capture) -> bool:
    space = PacketSpace([first.selector, second.selector], [FAMILIES] * 2, combined.own, may_move=False)
    touching, _ = space.neighbours(1)
    return touching == 0b11


def _rival_upstreams(server: str, group: SenderGroup) -> Iterator[str]:
    listing = (next((rule for rule in spec.rules if rule.via and rule.domains), None) for spec in group.specs)
    for first, second in combinations(filter(None, listing), 2):
        winner = first.spec or server
        loser = second.spec
        yield (
            f"{winner} and {loser} both send domains of the same clients to an upstream, and {winner} takes a name "
            "that both list. To choose the order, put the rules in one spec"
        )
