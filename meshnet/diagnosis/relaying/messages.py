"""Word the warning about a chain whose rules relaying passes."""

from __future__ import annotations

from collections.abc import Sequence

from meshnet.core.model.cidr import format_address
from meshnet.core.model.observed.passed_rules import MAX_TEXT, Effect, PassedRule
from meshnet.core.model.text import printable
from meshnet.diagnosis.relaying.remedies import routing_commands, spec_rules
from meshnet.diagnosis.relaying.surveys import Culprit, Passage, Survey

MAX_NAMED_RULES = 5
NOUNS = {"users": "user", "groups": "group", "cgroups": "cgroup", "macs": "MAC address"}
VERBS: dict[Effect, str] = {"stops": "is stopped", "reroutes": "is rerouted", "unknown": "may be stopped"}
REJECT_THE_SAME = "apply another Host spec that rejects the same traffic, with to.files for a long list"
ROUTE_THE_SAME = "route the client with an ip rule by uidrange, iif or from, and not by a mark"


def describe(passages: Sequence[Passage], surveys: Sequence[Survey]) -> PassedRule:
    """Return the warning for one culprit. ``surveys`` are those of all senders, or empty if they are incomplete."""
    first = min(passages, key=lambda passage: (bool(passage.survey.lost_link), len(passage.survey.sender.keys)))
    culprit = first.culprit
    lost_link = first.survey.lost_link
    flow = first.flow
    condition = f" while {lost_link} is down" if lost_link else ""
    doubt = ", which can't be simulated" if culprit.effect == "unknown" else ""
    summary = (
        f"relaying for {first.spec} bypasses another program's firewall: {_name_rules([first, *passages])} in "
        f"{printable(culprit.chain, 120)}{doubt}. For example, {_name_sender(first)} {VERBS[culprit.effect]} "
        f"on its way to {flow.transport.upper()} port {flow.port} of {format_address(flow.family, flow.destination)}"
        f"{condition}, but meshnet's proxy isn't"
    )
    relayed = {passage.survey.sender.keys for passage in passages}
    remedy = _remedy(culprit, [survey for survey in surveys if any(keys <= survey.sender.keys for keys in relayed)])
    return PassedRule(culprit.effect, printable(summary, MAX_TEXT), printable(remedy, MAX_TEXT))


def _remedy(culprit: Culprit, surveys: Sequence[Survey]) -> str:
    if culprit.effect == "reroutes":
        commands = routing_commands(culprit, surveys)
        text = f"route the client without a mark: `{'; '.join(commands)}`"
        return text if commands and len(text) <= MAX_TEXT else ROUTE_THE_SAME
    rules = spec_rules(culprit, surveys) if culprit.effect == "stops" else []
    text = f"apply another Host spec with `rules: [{', '.join(rules)}]`"
    return text if rules and len(text) <= MAX_TEXT else REJECT_THE_SAME


def _name_rules(passages: Sequence[Passage]) -> str:
    texts = list(dict.fromkeys(passage.rule for passage in passages))
    unnamed = "the order of chains" if passages[0].culprit.effect == "unknown" else "the drop policy"
    names = [f"the rule `{printable(text, 200)}`" if text else unnamed for text in texts[:MAX_NAMED_RULES]]
    *earlier, last = [*names, f"{len(texts) - len(names):,} more"] if len(texts) > len(names) else names
    return f"{', '.join(earlier)} and {last}" if earlier else last


def _name_sender(passage: Passage) -> str:
    keys = dict(passage.survey.sender.keys)
    flow = passage.flow
    words = [f"{format_address(flow.family, flow.source)} on {flow.interface}"] if flow.interface else []
    words += (f"{noun} {', '.join(keys[key])}" for key, noun in NOUNS.items() if key in keys)
    return " with ".join(words) or "a local process"
