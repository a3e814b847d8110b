"""Whether the proxy, the rules and the policy rules agree on marks, and leave those of others alone."""

from __future__ import annotations

from meshnet.diagnosis.finding import Finding
from meshnet.diagnosis.mesh import mesh_of
from meshnet.model.marks import FULL_MASK
from meshnet.model.value import replace
from meshnet.rules.extensions.connmark import HasConnectionMark, restores_mark
from meshnet.rules.extensions.mark import HasMark, SetMark
from meshnet.rules.extensions.tproxy import Tproxy

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from meshnet.diagnosis.observed import ObservedPod
    from meshnet.model.cidr import Family

OTHERS = {
    "ts-": ("Tailscale", 0xFF0000),
    "KUBE-": ("kube-proxy", 0xC000),
    "cali-": ("Calico", 0xFFFF0000),
    "CILIUM_": ("Cilium", 0xF00),
}
"""The beginnings of chains, whose they are, and the bits of marks that these use by default."""


def marks(pod: ObservedPod) -> Iterator[Finding]:
    """Yield findings about marks that don't fit together, and about policy rules that are there several times."""
    for family in pod.families:
        yield from _no_policy_rule(pod, family)
        yield from _envoy(pod, family)
        yield from _collisions(pod, family)
    yield from _duplicates(pod)


def _no_policy_rule(pod: ObservedPod, family: Family) -> Iterator[Finding]:
    """Yield the mark that rules give to replies and that no policy rule looks for."""
    matches = [match for rule in pod.subject.ruleset(family).rules() if restores_mark(rule) for match in rule.matches]
    asked = [match for match in matches if isinstance(match, HasConnectionMark) and not match.negated]
    known = [item for item in pod.host.lookups if item.family == family and item.mark]
    mesh = mesh_of(pod)
    again = "meshnet apply with the pod's spec, or " if mesh is not None and mesh.name == "meshnet" else ""
    for mark, mask in dict.fromkeys((number, match.mask) for match in asked for number in match.numbers):
        if not any(item.mark and item.mark.matches(mark) for item in known):
            ip = f"ip -{family}"
            yield Finding(
                "no-policy-rule",
                family,
                f"replies get mark {mark:#x}, and no policy rule leads them back to the proxy",
                (f"{ip} rule shows no fwmark {mark:#x}", "inbound connections time out: the replies leave by eth0"),
                f"{again}{ip} rule add fwmark {mark:#x}/{mask:#x} lookup 133; "
                f"{ip} route replace local {'0.0.0.0/0' if family == 4 else '::/0'} dev lo table 133",
            )


def _envoy(pod: ObservedPod, family: Family) -> Iterator[Finding]:
    """Yield the mark that Envoy sets on its calls to the application, if the rules look for others."""
    matches = [match for rule in pod.subject.ruleset(family).rules() for match in rule.matches]
    asked = [match for match in matches if isinstance(match, HasMark | HasConnectionMark) and not match.negated]
    for mark in {item.mark for item in pod.envoy if item.original_source}:
        if asked and not any(mark & match.mask in match.numbers for match in asked):
            numbers = dict.fromkeys(f"{number:#x}" for match in asked for number in match.numbers)
            yield Finding(
                "envoy-mark",
                family,
                f"Envoy sets mark {mark:#x} on calls to the application, and the rules look for {' or '.join(numbers)}",
                ("replies to these calls don't come back to Envoy", "inbound connections time out"),
                f"set mark: {int(next(iter(numbers)), 16)} in Envoy's filter envoy.filters.listener.original_src",
            )


def _collisions(pod: ObservedPod, family: Family) -> Iterator[Finding]:
    """Yield other software in the same namespace whose marks the mesh's rules overwrite."""
    chains = [chain for table in pod.subject.ruleset(family).tables for chain in table.chains]
    present = {prefix for prefix in OTHERS if any(chain.name.startswith(prefix) for chain in chains)}
    own = [rule.target for chain in chains if not chain.name.startswith(tuple(OTHERS)) for rule in chain.rules]
    changed = [target.mask for target in own if isinstance(target, SetMark | Tproxy) and target.mask]
    for prefix in sorted(present):
        name, bits = OTHERS[prefix]
        if mask := next((mask for mask in changed if mask & bits), 0):
            yield Finding(
                "mark-collision",
                family,
                f"the rules overwrite marks of {name}",
                (
                    f"they change the bits {mask:#x} of a packet's mark, and {name} uses {bits:#x}",
                    f"packets that {name} has marked before are treated as if they had no mark",
                ),
                f"use a mask without these bits, such as {FULL_MASK & 0xFFF:#x} (meshnet: marks.mask)",
                severity="warning",
            )


def _duplicates(pod: ObservedPod) -> Iterator[Finding]:
    lookups = [replace(item, priority=0) for item in pod.host.lookups if item.mark]
    for item in dict.fromkeys(lookups):
        if (count := lookups.count(item)) > 1 and item.mark:
            ip = f"ip{' -6' if item.family == 6 else ''} rule del fwmark {item.mark} lookup {item.table}"
            yield Finding(
                "duplicate-rule",
                item.family,
                f"the policy rule for mark {item.mark} is there {count} times",
                ("one is enough; each run of an init container without meshnet may add another",),
                f"{ip}, {count - 1} time{'s' if count > 2 else ''}",
                severity="note",
            )
