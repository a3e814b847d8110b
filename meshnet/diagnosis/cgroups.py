"""Find rules for a cgroup that was deleted. Such a rule never matches again, even if the path exists once more."""

from __future__ import annotations

from dataclasses import dataclass

from meshnet.core.model.value import replace, value
from meshnet.core.rules.extensions.cgroup import InCgroup
from meshnet.core.rules.extensions.unknown import UnknownMatch
from meshnet.core.rules.match import Match, PacketTest, Simulator, Unsure
from meshnet.core.rules.ruleset import Rule, RuleSet
from meshnet.diagnosis.subject import revise_rules


@dataclass(frozen=True, slots=True)
class Cgroup:
    """A cgroup that exists. ``may_be_recreated``: a deleted sibling is still referred to, perhaps by a rule."""

    path: str
    id: int
    may_be_recreated: bool = False


@dataclass(frozen=True, slots=True)
class Cgroups:
    """The cgroups that matter to a namespace's rules.

    ``existing`` are those that the rules name. ``members`` has (pid, path) for the namespace's processes.
    """

    is_visible: bool = False
    existing: tuple[Cgroup, ...] = ()
    members: tuple[tuple[int, str], ...] = ()


@value
class StaleCgroup(Match):
    """A match on a cgroup that was, or may have been, deleted.

    ``path`` is empty if nft shows only an id. ``state`` is deleted, recreated, or maybe for one of several.
    """

    path: str
    negated: bool
    state: str

    may_be_undecided = True

    def build_test(self, simulator: Simulator) -> PacketTest:
        unsure = Unsure("one of the rule's cgroups was recreated; load the rules again")
        result = unsure if self.state == "maybe" else self.negated
        return simulator.custom_test(("cgroup", self.path), self.negated, lambda packet: packet.sender and result)


def cgroup_number(match: Match) -> str:
    """Return the id that nft prints if it can't find a cgroup's path, or ""."""
    tokens = match.tokens if isinstance(match, UnknownMatch) else ()
    return tokens[-1] if tokens[:2] == ("socket", "cgroupv2") and tokens[-1].isdigit() else ""


def has_generation(rule: Rule) -> bool:
    return rule.id.cgroup_generation != 0


def with_stale_cgroups(rules: RuleSet, cgroups: Cgroups) -> RuleSet:
    if not cgroups.is_visible:
        return rules
    ids = {cgroup.path: cgroup.id for cgroup in cgroups.existing}
    return revise_rules(rules, lambda rule: _revise(rule, ids))


def _revise(rule: Rule, ids: dict[str, int]) -> Rule:
    if "cgroup" not in rule.text:
        return rule
    is_iptables = "cgroupv2" not in rule.text  # nft finds the path from the id, so a path that it prints is current
    paths = [match.path for match in rule.matches if isinstance(match, InCgroup) and is_iptables]
    generation = rule.id.cgroup_generation
    is_outdated = generation and set(paths) <= ids.keys() and generation != sum(ids[path] for path in paths)

    def revise(match: Match) -> Match:
        if isinstance(match, UnknownMatch) and cgroup_number(match):
            return StaleCgroup("", "!=" in match.tokens, "recreated")
        if isinstance(match, InCgroup) and is_iptables and match.path not in ids:
            return StaleCgroup(match.path, match.negated, "deleted")
        if isinstance(match, InCgroup) and is_iptables and is_outdated:
            return StaleCgroup(match.path, match.negated, "recreated" if len(paths) == 1 else "maybe")
        return match

    return replace(rule, matches=tuple(map(revise, rule.matches)))
