"""Run maps and sequences of statements, and find the rules that can't affect a packet."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from meshnet.core.rules.compound import Lookup, Steps, build_search
from meshnet.core.rules.extensions.log import PassiveTarget
from meshnet.core.rules.extensions.sockets import HasSocket
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.extensions.verdicts import Jump, Return
from meshnet.core.rules.match import UNDECIDED, Match, Simulator, Target, Unsure
from meshnet.core.rules.packet import Packet
from meshnet.core.rules.ruleset import Rule, Table


class Applied(NamedTuple):
    """The result of applying a target to a packet.

    ``target`` is the simple target that took effect. If it is a jump, the caller follows it.
    """

    verdict: str | None
    description: str
    target: Target | None = None


Effect = Callable[[Packet], Applied | None]


def compile_effect(step: Match | Target, simulator: Simulator) -> Effect:
    """Return a function that runs a part of a rule. It returns None if the rule ends without matching."""
    if isinstance(step, Match):
        test = step.build_test(simulator)
        return lambda packet: _match_result(test is None or test(packet))
    if isinstance(step, Steps):
        return _sequence([compile_effect(part, simulator) for part in step.steps])
    if isinstance(step, Lookup):
        find = build_search(step.keys, simulator)

        def look_up(packet: Packet) -> Applied | None:
            position = find(packet)
            if isinstance(position, int):
                return compile_effect(step.targets[position], simulator)(packet)
            return _match_result(position)

        return look_up
    if isinstance(step, Jump):
        return lambda _: Applied(None, f"{'goto' if step.goto else 'to'} {step.chain}", step)
    action = step.build_action(simulator)
    return lambda packet: Applied(*result, step) if (result := action(packet)) else None


def _match_result(matched: object) -> Applied | None:
    if isinstance(matched, Unsure):
        return Applied(UNDECIDED, f"undecided: {matched.reason}")
    return Applied(None, "") if matched else None


def _sequence(effects: list[Effect]) -> Effect:
    def run(packet: Packet) -> Applied | None:
        total = Applied(None, "")
        for effect in effects:
            applied = effect(packet)
            if applied is None:
                if total.description:
                    packet.note(f"{total.description}, but the rest of the rule doesn't match")
                return None
            if applied.verdict == UNDECIDED:
                return applied
            jumps = isinstance(applied.target, Jump)
            target = total.target if isinstance(total.target, Tproxy) and not jumps else applied.target or total.target
            total = Applied(applied.verdict, ", ".join(filter(None, (total.description, applied.description))), target)
            if applied.verdict or jumps:
                break
        return total

    return run


class PassiveRules:
    """Finds the rules that only decide what is logged or counted, like the rate limits in ufw's logging chains."""

    def __init__(self, table: Table, *, counts_edits: bool = False) -> None:
        """With ``counts_edits``, a change that isn't simulated, such as a new DSCP value, is an effect too."""
        self._counts_edits = counts_edits
        self._rules = {chain.name: chain.rules for chain in table.chains}
        self._last_effects: dict[str, int] = {}

    def includes(self, chain: str, number: int) -> bool:
        rule = self._rules[chain][number - 1]
        return self._is_passive(rule) and not (isinstance(rule.target, Return) and number <= self._last_effect(chain))

    def _last_effect(self, chain: str) -> int:
        if chain not in self._last_effects:
            rules = self._rules[chain]
            number = len(rules)
            while number and self._is_passive(rules[number - 1]):
                number -= 1
            self._last_effects[chain] = number
        return self._last_effects[chain]

    def _is_passive(self, rule: Rule) -> bool:
        if any(match.has_effect or (isinstance(match, HasSocket) and match.restore_mark) for match in rule.matches):
            return False
        if self._counts_edits and isinstance(rule.target, PassiveTarget) and rule.target.edit:
            return False
        if isinstance(rule.target, Jump):
            return not rule.target.goto and not self._last_effect(rule.target.chain)
        return rule.target.is_passive or isinstance(rule.target, Return)
