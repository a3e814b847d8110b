"""The policy rules and routes that a script sets up with ``ip rule`` and ``ip route``."""

from __future__ import annotations

from collections.abc import Iterable

from meshnet.core.model.cidr import Cidr, Family
from meshnet.core.model.errors import InvalidValue, UnknownSyntax
from meshnet.core.model.routing import LOCAL_TABLE, MAIN_TABLE, TYPES, PolicyRule, Route
from meshnet.core.model.value import replace
from meshnet.diagnosis.saved_network import SavedNetwork
from meshnet.simulate.readers.shell.state import IpCall, is_known

MAIN_RULE_PRIORITY = 32766
FAMILY_OPTIONS: dict[str, Family] = {"-4": 4, "-6": 6, "inet": 4, "inet6": 6}
SYNONYMS = {"table": "lookup", "dev": "iif", "pref": "priority", "preference": "priority", "prio": "priority"}


class ScriptRoutes:
    """The policy rules and routes that a script sets up.

    ``unreadable_line`` is that of a change that meshnet can't follow, or 0. The main table's routes are left out.
    """

    def __init__(self, calls: Iterable[IpCall]) -> None:
        self.policy_rules: list[PolicyRule] = []
        self.routes: list[Route] = []
        self.unreadable_line = 0
        self._parser = SavedNetwork()
        for call in calls:
            try:
                self._follow(call)
            except (InvalidValue, UnknownSyntax, ValueError, LookupError):
                self.unreadable_line = self.unreadable_line or call.line

    def _follow(self, call: IpCall) -> None:
        words = list(call.arguments)
        family: Family | None = None
        while words and (words[0].startswith("-") or words[0] in FAMILY_OPTIONS):
            option = words.pop(0)
            if _abbreviates(option, "-batch", "-netns"):
                raise UnknownSyntax
            family = FAMILY_OPTIONS.get(option, family)
        if len(words) < 3:
            return
        kind, verb, *rest = words
        # A conditional "add" usually runs unless its entry exists, and a conditional "del" only if it does.
        adds = _abbreviates(verb, "add", "append", "replace", "prepend")
        deletes = call.is_certain and _abbreviates(verb, "delete")
        if _abbreviates(kind, "route"):
            if adds or deletes:
                self._change_route(rest, family, adds=adds)
            elif call.is_certain and _abbreviates(verb, "flush") and rest[0] == "table":
                table = self._parser.table(rest[1])
                self.routes = [route for route in self.routes if (route.family, route.table) != (family or 4, table)]
        elif _abbreviates(kind, "rule") and (adds or deletes):
            self._change_rule(rest, family, adds=adds)

    def _change_rule(self, words: list[str], family: Family | None, *, adds: bool) -> None:
        fields = dict(self._parser.rule_fields(SYNONYMS.get(word, word) for word in words if word != "type"))
        if not is_known(*words) or "unknown_attributes" in fields:
            raise UnknownSyntax
        cidrs = [fields[name] for name in ("source", "destination") if fields.get(name)]
        family = family or (cidrs[0].family if cidrs else 4)
        rules = [rule for rule in self.policy_rules if rule.family == family]
        if adds:  # without a priority, a rule goes before the others
            priority = min((rule.priority for rule in rules), default=MAIN_RULE_PRIORITY) - 1
            self.policy_rules.append(
                PolicyRule(family, **{"mark": None, "table": MAIN_TABLE, "priority": priority, **fields})
            )
            return
        for rule in sorted(rules, key=lambda rule: rule.priority):
            if replace(rule, **fields) == rule:
                self.policy_rules.remove(rule)
                return

    def _change_route(self, words: list[str], family: Family | None, *, adds: bool) -> None:
        options = {}
        for name in ("table", "dev", "via", "metric"):  # ip takes its options in any order
            if name in words[:-1]:
                position = words.index(name)
                options[name] = words[position + 1]
                del words[position : position + 2]
        words = [word for word in words if word != "to"]
        kind = words.pop(0) if words[0] in TYPES.values() else "unicast"
        table_name = options.get("table", "local" if kind == "local" else "main")
        if table_name in ("main", str(MAIN_TABLE)):
            return
        if not is_known(table_name, words[0]) or "nexthop" in words:
            raise UnknownSyntax
        known = {name: text for name, text in options.items() if is_known(text)} | {"table": table_name}
        known.setdefault("dev", "lo" if kind == "local" else "eth0")
        route = self._parser.route(kind, "default" if words[0] in ("0/0", "all", "any") else words[0], known)
        if family and route.destination.covers_all:
            route = replace(route, destination=Cidr(family, 0, 0))
        if adds:
            self.routes.append(route)
        else:
            self.routes = [
                other for other in self.routes if (other.destination, other.table) != (route.destination, route.table)
            ]

    @property
    def has_policy_routing(self) -> bool:
        return bool(self.policy_rules) or any(route.table != LOCAL_TABLE for route in self.routes)


def _abbreviates(word: str, *names: str) -> bool:
    return bool(word) and any(name.startswith(word) for name in names)
