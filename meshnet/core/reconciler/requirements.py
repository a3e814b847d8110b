"""Work out what the specs of a namespace require together, such as IPv6 or facts about the host."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import TYPE_CHECKING, Literal

from meshnet.core.kernel.release import kernel_has_ipv6 as kernel_has_ipv6
from meshnet.core.model.facts import Facts
from meshnet.core.model.value import replace

if TYPE_CHECKING:
    from meshnet.core.model.host_spec import AnySpec
    from meshnet.core.model.rule_id import RuleId
    from meshnet.core.model.spec import Spec
    from meshnet.core.rules.program import Program


def as_tuple(specs: AnySpec | Sequence[AnySpec]) -> tuple[AnySpec, ...]:
    return tuple(specs) if isinstance(specs, Sequence) else (specs,)


def interceptions(specs: Sequence[AnySpec]) -> list[Spec]:
    from meshnet.core.model.spec import Spec  # a pod that repeats a plan has no spec

    return [spec for spec in specs if isinstance(spec, Spec)]


def only_sidecars(specs: Sequence[AnySpec]) -> bool:
    return not has_hosts(specs) and all(spec.is_only_a_sidecar for spec in interceptions(specs))


def has_hosts(specs: Sequence[AnySpec]) -> bool:
    return len(interceptions(specs)) < len(specs)


def ipv6_need(specs: Sequence[AnySpec], facts: Facts) -> Literal["none", "optional", "required"]:
    """Return whether the specs have IPv6 rules, and whether traffic or a spec depends on them now."""
    chosen = [spec.families for spec in interceptions(specs)]
    if any(families != "auto" and 6 in families for families in chosen):
        return "required"
    is_detected = "auto" in chosen and 6 in facts.families
    is_covered = has_hosts(specs) and 6 in facts.rule_families
    if not (is_detected or is_covered):
        return "none"
    return "required" if facts.global_ipv6 else "optional"


def changes_arriving_ports(specs: Sequence[AnySpec], program: Program) -> bool:
    """Return whether NAT resolves clashes by changing the source port of a connection on its way to a local socket.

    That happens to the direct clients of a front proxy's backend, and wherever REDIRECT merges destinations. The istio
    profile does only what istio-iptables does.
    """
    if any(spec.profile == "istio" for spec in interceptions(specs)):
        return False
    from meshnet.core.compiler.passes.port_clash import redirects_arrivals

    return any(spec.routing.return_path for spec in specs) or bool(redirects_arrivals(program))


def ipv4_only(facts: Facts) -> Facts:
    return replace(facts, families=(4,), rule_families=(4,))


def with_written_marks(facts: Facts, rule_ids: Iterable[RuleId]) -> Facts:
    """Return facts that avoid marks only if these rules do. The sysctls may have changed since they were written."""
    return replace(facts, avoids_marks=any(rule_id.is_unmarked_capture for rule_id in rule_ids))


def with_written_rules(facts: Facts, rule_ids: Collection[RuleId]) -> Facts:
    """Return the facts that rules without a record show: whether they avoid marks, and prevent the port clash."""
    has_clash_rules = any(rule_id.is_clash for rule_id in rule_ids)
    return replace(with_written_marks(facts, rule_ids), has_clash_modules=has_clash_rules)


def with_recorded(facts: Facts, recorded: Facts) -> Facts:
    """Return ``facts`` as they were when a pod's rules were written. A family that is gone since needs no rules."""
    families = tuple(family for family in recorded.families if family in facts.families)
    facts = replace(
        facts,
        families=families or recorded.families,
        has_clash_modules=recorded.has_clash_modules,
        avoids_marks=recorded.avoids_marks,
        node_from=recorded.node_from or facts.node_from,
    )
    return with_remembered(facts, recorded)


def with_remembered(facts: Facts, remembered: Facts) -> Facts:
    """Return ``facts`` with the users, groups, name servers and node addresses of an earlier lookup."""
    if remembered.uids or remembered.gids:
        uids = dict((*facts.uids, *remembered.uids))
        gids = dict((*facts.gids, *remembered.gids))
        facts = replace(facts, uids=tuple(uids.items()), gids=tuple(gids.items()))
    if remembered.containers:
        facts = _with_remembered_containers(facts, remembered)
    if remembered.resolvers:
        facts = replace(facts, resolvers=remembered.resolvers)
    if remembered.node:
        facts = replace(facts, node=remembered.node)
    return facts


def _with_remembered_containers(facts: Facts, remembered: Facts) -> Facts:
    """Return ``facts`` with the earlier addresses of the containers whose engine doesn't answer."""
    earlier = {container.name: container for container in remembered.containers}
    containers = []
    for container in facts.containers:
        if container.name in earlier:
            container = container.keeping(earlier[container.name])
        containers.append(container)
    return replace(facts, containers=tuple(containers))
