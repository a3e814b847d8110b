"""Spec to Program: what the facts decide, then the passes of the spec's profile, in their order.

Each profile's list of passes is loaded when it is asked for: a pod's start needs one of them.
"""

from __future__ import annotations

from meshnet.compiler.draft import Draft
from meshnet.model.errors import SpecError
from meshnet.model.facts import NODE_VARIABLE
from meshnet.model.value import replace

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.model.cidr import Family
    from meshnet.model.facts import Facts
    from meshnet.model.spec import Spec
    from meshnet.rules.program import Program


def resolve_families(spec: Spec, facts: Facts) -> tuple[Family, ...]:
    """The families to write rules for."""
    return facts.families if spec.families == "auto" else spec.families


def resolve(spec: Spec, facts: Facts) -> tuple[Spec, tuple[Family, ...]]:
    """The spec with what the facts say in place of an empty list of resolvers and of ``node``, and the families."""
    families = resolve_families(spec, facts)
    if spec.inbound.excludes_node:
        if not facts.node:
            raise SpecError(
                [
                    "inbound.excludeSources: node: it is not known here from which address the node calls the pod: "
                    f"set {NODE_VARIABLE} to the node's addresses, in a container from status.hostIPs"
                ]
            )
        sources = dict.fromkeys((*spec.inbound.excluded_cidrs, *facts.node))
        spec = replace(spec, inbound=replace(spec.inbound, exclude_sources=tuple(sources)))
    if spec.dns.capture == "resolvers" and not spec.dns.resolvers:
        if not facts.resolvers and spec.profile == "istio":
            return spec, families  # and captures none, as the original does
        if not facts.resolvers:
            raise SpecError(
                [
                    f"dns.resolvers: empty, and {facts.resolvers_from} names no server to capture: "
                    "list the resolvers' addresses, or use dns.capture: all"
                ]
            )
        spec = replace(spec, dns=replace(spec.dns, resolvers=facts.resolvers))
    return spec, families


def compile_spec(spec: Spec, facts: Facts) -> Program:
    """The program of a spec in a namespace with these facts; raises SpecError where the facts leave it undecided."""
    resolved, families = resolve(spec, facts)
    draft = Draft(resolved, families)
    if spec.profile == "istio":
        from meshnet.compiler.istio.order import passes

        for step in passes(resolved):
            step(draft)
        return draft.finish_as_written()
    from meshnet.compiler.passes.order import PASSES

    for step in PASSES:
        step(draft)
    return draft.finish()
