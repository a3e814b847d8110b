"""Write a spec's captures as a chain in which the first rule that matches decides."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence

from meshnet.core.compiler.common import TO_THIS_HOST
from meshnet.core.compiler.draft import Draft
from meshnet.core.compiler.passes.selectors import TO_BROADCAST, Scope, alternatives
from meshnet.core.model import labels
from meshnet.core.model.captures import Capture, CaptureList, Direction
from meshnet.core.model.cidr import LINK_LOCAL, MULTICAST
from meshnet.core.model.hooks import TableName
from meshnet.core.model.names import CHAIN_PREFIX
from meshnet.core.model.rule_id import cgroup_part, host_step
from meshnet.core.rules.extensions.addresses import destination
from meshnet.core.rules.extensions.admitted import Admitted
from meshnet.core.rules.extensions.cgroup import InCgroup
from meshnet.core.rules.extensions.connlabel import SetLabel
from meshnet.core.rules.extensions.verdicts import Jump, Return
from meshnet.core.rules.match import Match, Target
from meshnet.core.rules.program import SpecRule


class CaptureChain:
    """Appends the rules of captures to one chain.

    ``target`` says what a capture's rules do. ``rule_id`` names them, given the capture and the name of its spec.
    ``exemption`` is the ``target`` for ``direct`` captures.
    """

    def __init__(
        self,
        draft: Draft,
        chain: tuple[TableName, str],
        target: Callable[[Capture], Target],
        rule_id: Callable[[Capture, str], str],
        exemption: Callable[[Capture], Target] = lambda _: Return(),
    ) -> None:
        self._draft = draft
        self._chain = chain
        self._target = target
        self._rule_id = rule_id
        self._exemption = exemption

    def exempt_proxies(self, specs: Iterable[CaptureList]) -> None:
        """Return from the chain for the traffic of these specs' proxies."""
        for spec in specs:
            self._add(self._chain, spec.proxy, spec.name, "everywhere")

    def decide(self, captures: Sequence[Capture], name: str, step: str) -> None:
        """End the chain with the captures of the spec ``name``. The ids of its other rules start with ``step``."""
        if any(capture.selector.destinations and capture.selector.destinations.remote for capture in captures):
            self._split_destinations(captures, name, step)
        else:
            self._add(self._chain, captures, name, "everywhere")
        self._draft.trim(self._chain)

    def _split_destinations(self, captures: Sequence[Capture], name: str, step: str) -> None:
        """Give the destinations that ``any`` leaves out a chain of their own, so that other rules needn't test them."""
        draft = self._draft
        table, chain = self._chain
        near = (table, f"{chain}_OWN")
        self._add(near, captures, name, "near")
        leave = Jump(near[1], goto=True) if draft.trim(near) else Return()
        origin = next((capture for capture in captures if capture.action != "direct"), captures[0]).origin
        draft.add(self._chain, f"{step}.own", [TO_THIS_HOST], leave, origin, spec=name)
        draft.add(self._chain, f"{step}.broadcast", [TO_BROADCAST], leave, origin, 4, name)
        for family in draft.families:
            on_link = destination((LINK_LOCAL[family], MULTICAST[family]))
            draft.add(self._chain, f"{step}.on-link", [on_link], leave, origin, family, name)
        self._add(self._chain, captures, name, "remote")

    def _add(self, chain: tuple[TableName, str], captures: Iterable[Capture], name: str, scope: Scope) -> None:
        draft = self._draft
        rules = draft.rules(chain)
        for capture in captures:
            for family, matches in alternatives(capture.selector, draft.facts, scope):
                if rules and _ends_chain(rules[-1]):
                    return
                rule_id = f"{self._rule_id(capture, name)}{generation(draft, matches)}"
                target = self._exemption(capture) if capture.action == "direct" else self._target(capture)
                if chain[0] == "mangle" and any(isinstance(match, Admitted) for match in matches):
                    label_id = f"{capture.selector.direction}.seal.admitted{generation(draft, matches)}"
                    draft.add(chain, label_id, matches, SetLabel(labels.ADMITTED), capture.origin, family, name)
                draft.add(chain, rule_id, matches, target, capture.origin, family, name)


def _ends_chain(rule: SpecRule) -> bool:
    return not rule.matches and rule.family is None


def chain_name(direction: Direction, number: int, spec: CaptureList) -> str:
    """Return the name of a spec's chain. ``number`` is the spec's position among those of the namespace."""
    slug = re.sub(r"[^A-Z0-9]", "", spec.name.upper())[:8]
    return f"{CHAIN_PREFIX}{direction.upper()}{number}_{slug}"


def decision_id(capture: Capture, name: str) -> str:
    """Return the id of a capture's rules, without their table and cgroup."""
    return f"{capture.selector.direction}.{capture_label(capture, name)}"


def capture_label(capture: Capture, name: str, kind: str = "rule") -> str:
    """Return the end of a rule id, such as ``rule:lan:2``. It has no dots, so a name can't pose as part of an id."""
    is_of_host = capture.origin.startswith(("rules[", "proxy."))
    label = host_step(kind, name, capture.origin.removeprefix("rules[")) if is_of_host else capture.origin
    return re.sub(r"[.\[]", "-", label.replace("]", ""))


def generation(draft: Draft, matches: Iterable[Match]) -> str:
    """A rule refers to a cgroup by its id, but is listed with its path. The id in its comment shows a new cgroup."""
    ids = dict(draft.facts.cgroup_ids)
    return "".join(cgroup_part(ids.get(match.path, 0)) for match in matches if isinstance(match, InCgroup))
