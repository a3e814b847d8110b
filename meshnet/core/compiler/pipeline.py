"""The compiler's entry point: turn a spec into backend-neutral rules and routes.

``Facts`` describes the target namespace, and supplies the values for settings such as ``families: auto``. The spec's
profile selects which compiler passes run. The passes are imported on demand to keep pod start-up fast.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, TypeAlias

from meshnet.core.compiler.draft import Draft
from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import SpecError
from meshnet.core.model.facts import NODE_VARIABLE, Facts
from meshnet.core.model.intent import Intent
from meshnet.core.model.spec import IdRange, Spec
from meshnet.core.model.value import replace
from meshnet.core.rules.program import Program

if TYPE_CHECKING:
    from meshnet.core.compiler.intent.policy import Policy
    from meshnet.core.model.host_spec import AnySpec, HostSpec

Compiler: TypeAlias = "Callable[[Sequence[AnySpec], Facts], Program]"


def resolve_families(spec: Spec, facts: Facts) -> tuple[Family, ...]:
    """Return the address families to generate rules for."""
    return facts.families if spec.families == "auto" else spec.families


def resolve(spec: Spec, facts: Facts) -> tuple[Spec, tuple[Family, ...]]:
    """Fill in the parts of a spec that depend on the namespace, and return (spec, address families).

    The keyword ``node`` in ``inbound.excludeSources`` becomes the node's addresses. An empty ``dns.resolvers`` becomes
    the name servers from resolv.conf, and user names become ids. Raises SpecError if any of these are unknown.
    """
    if spec.outbound.user_names:
        spec = _resolve_users(spec, dict(facts.uids))
    if spec.inbound.excludes_node:
        spec = _resolve_node(spec, facts)
    if spec.dns.capture == "resolvers" and not spec.dns.resolvers:
        spec = _resolve_name_servers(spec, facts)
    return spec, resolve_families(spec, facts)


def _resolve_node(spec: Spec, facts: Facts) -> Spec:
    if not facts.node:
        raise SpecError(
            "inbound.excludeSources: the entry 'node' needs the node's IP addresses; "
            f"set the environment variable {NODE_VARIABLE} (in Kubernetes, set it from status.hostIPs)"
        )
    sources = dict.fromkeys((*spec.inbound.excluded_cidrs, *facts.node))
    return replace(spec, inbound=replace(spec.inbound, exclude_sources=tuple(sources)))


def _resolve_name_servers(spec: Spec, facts: Facts) -> Spec:
    if facts.resolvers:
        return replace(spec, dns=replace(spec.dns, resolvers=facts.resolvers))
    if spec.profile == "istio":
        return spec  # like istio-iptables, capture no DNS
    if spec.inbound.has_istio_proxy:
        return replace(spec, dns=replace(spec.dns, capture="off"))
    raise SpecError(
        f"dns.resolvers: the list is empty and {facts.resolvers_from} has no name servers; "
        "add your DNS servers to dns.resolvers, or set dns.capture to 'all'"
    )


def _resolve_users(spec: Spec, uids: dict[str, int]) -> Spec:
    if unknown := [name for name in spec.outbound.user_names if name not in uids]:
        raise SpecError([f"outbound.users: unknown user {name}; create the user, or use its uid" for name in unknown])
    users = (IdRange(uids[user], uids[user]) if isinstance(user, str) else user for user in spec.outbound.users)
    return replace(spec, outbound=replace(spec.outbound, users=tuple(dict.fromkeys(users))))


def translate(specs: Sequence[AnySpec], facts: Facts) -> Intent:
    """Return the intent of at most one ``Interception`` and any number of ``Host`` specs with different names.

    Raises SpecError if they can't be combined, or if ``facts`` lacks something that they refer to.
    """
    spec, families, hosts = _by_kind(specs, facts)
    avoids_marks = spec is not None and spec.profile == "meshnet" and bool(facts.avoids_marks)
    if spec and spec.is_only_a_sidecar and not hosts:
        return Intent(spec.name, families, spec, families, avoids_marks=avoids_marks)
    from meshnet.core.compiler.intent.combine import combine

    return replace(combine(spec, families, hosts, facts), avoids_marks=avoids_marks)


def compile_policy(specs: Sequence[AnySpec], facts: Facts) -> Policy:
    """Return what meshnet's own proxies decide by, given all specs of a namespace. Raises like ``translate``."""
    from meshnet.core.compiler.intent.combine import policy_of

    return policy_of(*_by_kind(specs, facts), facts)


def _by_kind(specs: Sequence[AnySpec], facts: Facts) -> tuple[Spec | None, tuple[Family, ...], list[HostSpec]]:
    """Return the resolved ``Interception`` with its families, and the ``Host`` specs."""
    pods = [resolve(spec, facts) for spec in specs if isinstance(spec, Spec)]
    if len(pods) > 1:
        raise SpecError(["a namespace can have only one Interception; use kind: Host for specs that coexist"])
    hosts = [spec for spec in specs if not isinstance(spec, Spec)]
    if not pods:
        return None, facts.families, hosts
    spec, families = pods[0]
    return spec, families, hosts


def compile_spec(spec: AnySpec, facts: Facts) -> Program:
    """Compile a spec for a namespace. Raises SpecError if required node or resolver addresses are unknown."""
    return compile_specs((spec,), facts)


def compile_specs(specs: Sequence[AnySpec], facts: Facts) -> Program:
    """Compile all specs of a namespace into one program. See ``translate``."""
    draft = Draft(translate(specs, facts), facts)
    if draft.spec.profile == "istio":
        from meshnet.core.compiler.istio.order import passes

        for run_pass in passes(draft.spec):
            run_pass(draft)
        return draft.finish_without_pruning()
    from meshnet.core.compiler.passes.order import PASSES

    for run_pass in PASSES:
        run_pass(draft)
    return draft.finish()
