"""Parse iptables rules into a rule set.

The input is the output of iptables-save, ``iptables -S`` or ``iptables -L -n -v`` from any version, or a file for
iptables-restore (which may use ``-N``, ``-I`` and ``-P``). Counters are optional, and ``!`` may come before or after an
option. Undeclared built-in chains get the ACCEPT policy, as in a new table.
"""

from __future__ import annotations

from collections.abc import Iterable

from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import RulesError
from meshnet.core.model.hooks import BUILT_IN_CHAINS
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.unknown import UnknownTarget
from meshnet.core.rules.extensions.verdicts import Jump
from meshnet.core.rules.iptables.iptables_rule import parse_rules
from meshnet.core.rules.iptables.listing import GAP, HIDDEN_INTERFACES, is_listing, to_save_format
from meshnet.core.rules.iptables.saved import split_lines
from meshnet.core.rules.iptables.vocabulary import ADD_ON_TARGETS
from meshnet.core.rules.parsing import RuleSyntaxError
from meshnet.core.rules.ruleset import Chain, Rule, RuleSet, Table
from meshnet.core.rules.unread import Unread, UnreadTarget, unread_rule

UNKNOWN_LINE_MESSAGE = "expected a table (*nat), a chain (:NAME POLICY), a rule (-A CHAIN …) or COMMIT"
SHORT_COMMANDS = {
    "--append": "-A",
    "--insert": "-I",
    "--new-chain": "-N",
    "--policy": "-P",
    "--flush": "-F",
    "--new": "-N",
    "--delete": "-D",
    "--replace": "-R",
    "--delete-chain": "-X",
    "--rename-chain": "-E",
}
CHANGES = frozenset(SHORT_COMMANDS.values())
MAX_EXTRA_RULES = 100_000
MAX_PROBLEMS = 20
MAX_GAPS = 50


def parse_iptables(text: str, family: Family, name: str = "rules", *, is_live: bool = False) -> RuleSet:
    """Parse the rules of one IP family. ``name`` identifies the input in error messages.

    Raises RulesError, listing the invalid lines with their numbers. With ``is_live``, the kernel has accepted every
    rule, so one that can't be parsed only makes the packets that reach it undecided.
    """
    parser = IptablesParser(family, name, is_live=is_live)
    if is_listing(text):
        parser.feed(to_save_format(text, name), is_listing=True)
    elif is_live:
        parser.feed(enumerate(split_lines(text), 1))  # a quoted comment may span several lines
    else:
        # Not splitlines(), which would also split at a form feed or U+2028 in a rule's comment.
        parser.feed(enumerate(text.removesuffix("\n").split("\n"), 1))
    return parser.finish()


def save_remedy(family: Family) -> str:
    return f"use the complete output of {'ip6tables' if family == 6 else 'iptables'}-save"


def hidden_tables(text: str) -> tuple[str, ...]:
    """Return the tables that iptables-nft-save omitted from its output as incompatible."""
    tables = []
    for line in text.split("\n"):
        # Example: # Table `nat' is incompatible, use 'nft' tool.
        if line.startswith("#") and "incompatible" in line and "use 'nft'" in line:
            tables.append(line.partition("`")[2].partition("'")[0])
    return tuple(tables)


class _TableBuilder:
    """A table whose chains and rules are still being collected."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.policies: dict[str, str] = {}
        self.rules: dict[str, list[Rule]] = {}
        self.may_lack_chains = False
        self.last_chain = ""  # of the latest rule
        self.gap: Unread | None = None  # set if lines were omitted after that rule

    def declare(self, chain: str, policy: str) -> None:
        self.policies[chain] = policy
        self.rules[chain] = []

    def declare_if_built_in(self, chain: str) -> None:
        """Declare a built-in chain with the ACCEPT policy, unless the input has already declared it."""
        if chain not in self.rules and chain in BUILT_IN_CHAINS.get(self.name, ()):
            self.declare(chain, "ACCEPT")

    def close_gap(self, next_chain: str = "") -> None:
        """Mark the chains that the omitted rules may belong to. Dumps list rules in the order of the chains."""
        if self.gap is None:
            return
        names = list(self.rules)
        first = names.index(self.last_chain) if self.last_chain in names else 0
        last = names.index(next_chain) if next_chain in names else len(names)
        for chain in names[first : last + 1] or names:
            self.rules[chain].append(unread_rule(self.gap))
        self.gap = None

    def missing_chains(self) -> list[str]:
        jumps = (rule.target.chain for rules in self.rules.values() for rule in rules if isinstance(rule.target, Jump))
        names = dict.fromkeys((*BUILT_IN_CHAINS.get(self.name, ()), *jumps))
        return [name for name in names if name not in self.rules]

    def mark_unknown_targets(self, names: set[str]) -> None:
        """Turn the jumps to these undeclared chains into targets without options."""
        if not names:
            return
        for rules in self.rules.values():
            for index, rule in enumerate(rules):
                if isinstance(rule.target, Jump) and rule.target.chain in names:
                    rules[index] = replace(rule, target=UnknownTarget((rule.target.chain,)))

    def build(self) -> Table:
        return Table(
            self.name,
            tuple(Chain(chain, self.policies[chain], tuple(rules)) for chain, rules in self.rules.items()),
        )


class IptablesParser:
    """A line-by-line parser for the iptables-save format."""

    def __init__(self, family: Family, name: str, *, is_live: bool = False) -> None:
        self._is_live = is_live
        self._family = family
        self._input_name = name
        self._tables: dict[str, _TableBuilder] = {}
        self._open_table: _TableBuilder | None = None
        self._line_number = 0
        self._extra_rule_count = 0
        self._problems: list[str] = []
        self._flush = self._is_listing = False
        self._gap_count = 0
        self.unread: dict[Unread, None] = {}
        self.notes: list[str] = []

    def feed(self, lines: Iterable[tuple[int, str]], *, flush: bool = False, is_listing: bool = False) -> None:
        """Parse numbered lines. With ``flush``, a table replaces an earlier one of the same name."""
        self._flush = flush
        self._is_listing = is_listing
        for number, line in lines:
            self._line_number = number
            stripped = line.strip()
            if not stripped or stripped.startswith("#"):
                continue
            try:
                self._parse_line(stripped)
            except RuleSyntaxError as error:
                self._problems.append(
                    f"{self._input_name}:{number}: {error}: {_truncate(stripped.rstrip(HIDDEN_INTERFACES))}"
                )
            if len(self._problems) == MAX_PROBLEMS:
                raise RulesError([*self._problems, f"too many errors: stopped after the first {MAX_PROBLEMS}"])

    def finish(self) -> RuleSet:
        """Return the rules. Raises RulesError with up to ``MAX_PROBLEMS`` invalid lines."""
        if self._open_table is not None:
            self._problems.append(
                f"{self._input_name}:{self._line_number}: missing COMMIT for table {self._open_table.name}; "
                "is the file truncated?"
            )
        if self._problems:
            raise RulesError(self._problems, hint="use the unmodified output of iptables-save or ip6tables-save")
        for table in self._tables.values():
            undeclared = set(table.missing_chains())
            table.mark_unknown_targets(undeclared if self._is_live else undeclared & ADD_ON_TARGETS)
            if table.may_lack_chains and (missing := table.missing_chains()):
                unread = self._add_unread(
                    f"chains of the {table.name} table are missing ({_truncate(', '.join(missing))})"
                )
                for chain in missing:
                    table.declare(chain, "ACCEPT" if chain in BUILT_IN_CHAINS.get(table.name, ()) else "")
                    table.rules[chain].append(unread_rule(unread))
        return RuleSet(self._family, tuple(table.build() for table in self._tables.values()))

    def _add_unread(self, what: str, alternative: str = "") -> Unread:
        unread = Unread(what, alternative + save_remedy(self._family))
        self.unread[unread] = None
        return unread

    def _parse_line(self, line: str) -> None:
        if line.startswith("*"):
            self._begin_table(line[1:].strip())
        elif self._open_table is None:
            if line[0] in "-:[" or line == "COMMIT":
                raise RuleSyntaxError("expected a table header such as *nat before this line")
            raise RuleSyntaxError(UNKNOWN_LINE_MESSAGE)
        elif line == "COMMIT":
            self._open_table.close_gap()
            self._open_table = None
        elif line == GAP and self._gap_count < MAX_GAPS:
            self._gap_count += 1
            self._open_table.gap = self._add_unread(f"rules were left out at line {self._line_number}")
            self._open_table.may_lack_chains = True
        elif line.startswith(":"):
            self._parse_chain(self._open_table, line)
        elif line.startswith("["):
            counters, bracket, rest = line.partition("] ")
            if not bracket or not counters[1:].replace(":", "").isdigit():
                raise RuleSyntaxError("invalid counters (expected [PACKETS:BYTES] before the rule)")
            self._apply_command(self._open_table, rest)
        else:
            self._apply_command(self._open_table, line)

    def _begin_table(self, name: str) -> None:
        if not name or " " in name:
            raise RuleSyntaxError("expected a table name after *")
        if self._open_table is not None:
            raise RuleSyntaxError(f"expected COMMIT for table {self._open_table.name} before the next table")
        # A listing may show a single chain, so it replaces only the chains that it declares.
        if self._flush and name in self._tables:
            if any(self._tables[name].rules.values()):
                self.notes.append(f"{self._input_name} shows the {name} table more than once; the last copy counts")
            if not self._is_listing:
                del self._tables[name]
        self._open_table = self._tables.setdefault(name, _TableBuilder(name))
        self._open_table.may_lack_chains |= self._is_listing

    def _parse_chain(self, table: _TableBuilder, line: str) -> None:
        """Parse a ``:NAME POLICY [packets:bytes]`` line and declare the chain. The counters are optional."""
        fields = line[1:].split()
        if len(fields) not in (2, 3) or fields[1] not in ("-", "ACCEPT", "DROP", "QUEUE"):
            raise RuleSyntaxError("invalid chain declaration (expected ':NAME ACCEPT [0:0]' or ':NAME - [0:0]')")
        name, policy = fields[:2]
        table.declare(name, "" if policy == "-" else policy)

    def _apply_command(self, table: _TableBuilder, line: str) -> None:
        """Apply one command, such as ``-A`` or ``-N``, to the table."""
        command, chain, rest = [*line.split(None, 2), "", ""][:3]  # missing parts become ""
        command = SHORT_COMMANDS.get(command, command)
        if command not in CHANGES or command == "-E":
            raise RuleSyntaxError(UNKNOWN_LINE_MESSAGE)
        if command in ("-F", "-X", "-D"):
            self._remove(table, command, chain, rest)
            return
        if not chain:
            raise RuleSyntaxError(f"expected a chain name after {command}")
        if command == "-N":
            if chain not in table.rules:
                table.declare(chain, policy="")
            return
        table.declare_if_built_in(chain)
        if chain not in table.rules:
            raise RuleSyntaxError(f"unknown chain {chain} in table {table.name} (declare it with ':{chain} - [0:0]')")
        table.close_gap(chain)
        table.last_chain = chain
        rules = table.rules[chain]
        if command == "-P":
            if rest not in ("ACCEPT", "DROP"):
                raise RuleSyntaxError("invalid chain policy (expected ACCEPT or DROP)")
            table.policies[chain] = rest
        elif command == "-A":
            rules += self._parse_rules(rest)
        else:  # -I CHAIN [POSITION] RULE, or -R CHAIN POSITION RULE
            number, _, after_number = rest.partition(" ")
            position, rule_text = (int(number), after_number) if _is_position(number) else (1, rest)
            if not 1 <= position <= len(rules) + 1:
                raise RuleSyntaxError(f"invalid insert position {position} (expected 1 to {len(rules) + 1})")
            rules[position - 1 : position - (command == "-I")] = self._parse_rules(rule_text)

    def _remove(self, table: _TableBuilder, command: str, chain: str, rest: str) -> None:
        """Apply ``-F``, ``-X`` or ``-D``. Scripts often begin by removing what doesn't exist yet."""
        if command == "-D" and not rest:
            raise RuleSyntaxError("expected a chain and a rule after -D")
        chain_names = table.rules.keys() & {chain} if chain else list(table.rules)
        for name in chain_names:
            rules = table.rules[name]
            if command == "-F":
                rules.clear()
            elif command == "-X":
                if not rules and not table.policies[name]:
                    del table.rules[name]
            elif _is_position(rest):
                del rules[int(rest) - 1 : int(rest)]
            else:
                for deleted in self._parse_rules(rest):
                    if rule := next((rule for rule in rules if _is_same_rule(rule, deleted)), None):
                        rules.remove(rule)

    def _with_hidden_interfaces(self, rule: Rule) -> Rule:
        unread = self._add_unread("iptables -L without -v hides the interfaces of rules", "add -v, or ")
        # A jump matters only if a rule behind it matches, and that rule is undecided itself.
        if rule.target.is_passive or (isinstance(rule.target, Jump) and not rule.target.goto):
            return rule
        return replace(rule, target=UnreadTarget(unread))

    def _parse_rules(self, text: str) -> list[Rule]:
        if self._is_listing and text.endswith(HIDDEN_INTERFACES):
            return list(map(self._with_hidden_interfaces, self._parse_rules(text.rstrip(HIDDEN_INTERFACES))))
        try:
            rules = parse_rules(text, self._family, self._line_number)
        except RuleSyntaxError as error:
            if not self._is_live:
                raise
            unread = Unread(f"cannot read this rule: {_truncate(str(error))}", "check it by hand")
            return [replace(unread_rule(unread), line=self._line_number, text=text)]
        self._extra_rule_count += len(rules) - 1
        if self._extra_rule_count > MAX_EXTRA_RULES:
            raise RulesError(f"{self._input_name}: the address lists add more than {MAX_EXTRA_RULES} rules")
        return rules


def _is_position(text: str) -> bool:
    return text.isdecimal() and len(text) < 10


def _is_same_rule(first: Rule, second: Rule) -> bool:
    return (first.target, first.comment) == (second.target, second.comment) and {*first.matches} == {*second.matches}


def _truncate(line: str) -> str:
    return line if len(line) <= 80 else f"{line[:77]}…"
