"""Parse large dumps quickly. A node's rules mostly repeat the same clauses, so each clause is parsed once."""

from __future__ import annotations

import re

from meshnet.model.cidr import Family
from meshnet.model.errors import RuleSyntaxError
from meshnet.rules.iptables.iptables_rule import parse_rules
from meshnet.rules.match import Match, Target
from meshnet.rules.ruleset import Rule

# The shape of kube-proxy's rules, in which no clause affects the meaning of another.
COMMON_RULE = re.compile(
    r"((?:! )?-s [\w.:/]++ )?((?:! )?-d [\w.:/]++ )?(-p \w++ )?"
    r'(?:-m comment --comment "(\w[^"\\]*+)" )?'
    r"(-m (?:tcp|udp|sctp) (?:--dport \d++ )?|-m statistic --mode random --probability [\d.]++ )?"
    r"(-j \w[\w-]*+(?: --to-destination [\w.:\[\]]++)?)"
)


class ClauseCache:
    def __init__(self, family: Family) -> None:
        self._family = family
        self._clauses: dict[str, tuple[tuple[Match, ...], Target]] = {}

    def parse_rules(self, text: str, line: int) -> list[Rule]:
        """Return the same as ``iptables_rule.parse_rules``."""
        if common := COMMON_RULE.fullmatch(text):
            source, destination, protocol, comment, extension, target = common.groups("")
            matches: tuple[Match, ...] = ()
            try:
                for clause in (source, destination, protocol + extension):
                    if clause:
                        matches += self._parse(clause)[0]
                return [Rule(matches, self._parse(target)[1], comment, line, text)]
            except RuleSyntaxError:
                pass  # report the error of the whole rule
        return parse_rules(text, self._family, line)

    def _parse(self, clause: str) -> tuple[tuple[Match, ...], Target]:
        if clause not in self._clauses:
            (rule,) = parse_rules(clause, self._family)
            self._clauses[clause] = rule.matches, rule.target
        return self._clauses[clause]
