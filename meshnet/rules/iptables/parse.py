"""Parse iptables rules into a rule set.

The input is the output of iptables-save, ``iptables -S`` or ``iptables -L -n -v`` from any version, or a file for
iptables-restore (which may use ``-N``, ``-I`` and ``-P``). Counters are optional, and ``!`` may come before or after an
option. Undeclared built-in chains get the ACCEPT policy, as in a new table.
"""

from __future__ import annotations

from collections.abc import Iterable

from meshnet.model.cidr import Family
from meshnet.model.errors import RulesError
from meshnet.model.hooks import BUILT_IN_CHAINS
from meshnet.rules.iptables.iptables_rule import parse_rules
from meshnet.rules.iptables.listing import is_listing, to_save_format
from meshnet.rules.parsing import RuleSyntaxError
from meshnet.rules.ruleset import Chain, Rule, RuleSet, Table

UNKNOWN_LINE_MESSAGE = "expected a table (*nat), a chain (:NAME POLICY), a rule (-A CHAIN …) or COMMIT"
SHORT_COMMANDS = {"--append": "-A", "--insert": "-I", "--new-chain": "-N", "--policy": "-P", "--flush": "-F"}
MAX_EXTRA_RULES = 100_000
MAX_PROBLEMS = 20


def parse_iptables(text: str, family: Family, name: str = "rules") -> RuleSet:
    """Parse the rules of one IP family. ``name`` identifies the input in error messages.

    Raises RulesError, listing the invalid lines with their numbers.
    """
    return _Parser(family, name).parse(text)


def hidden_tables(text: str) -> tuple[str, ...]:
    """Return the tables that iptables-nft-save omitted from its output as incompatible."""
    tables = []
    for line in text.split("\n"):
        # Example: # Table `nat' is incompatible, use 'nft' tool.
        if line.startswith("#") and "incompatible, use 'nft'" in line:
            tables.append(line.partition("`")[2].partition("'")[0])
    return tuple(tables)


class _TableBuilder:
    """A table whose chains and rules are still being collected."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.policies: dict[str, str] = {}
        self.rules: dict[str, list[Rule]] = {}

    def declare(self, chain: str, policy: str) -> None:
        self.policies[chain] = policy
        self.rules[chain] = []

    def declare_if_built_in(self, chain: str) -> None:
        """Declare a built-in chain with the ACCEPT policy, unless the input has already declared it."""
        if chain not in self.rules and chain in BUILT_IN_CHAINS.get(self.name, ()):
            self.declare(chain, "ACCEPT")

    def build(self) -> Table:
        return Table(
            self.name,
            tuple(Chain(chain, self.policies[chain], tuple(rules)) for chain, rules in self.rules.items()),
        )


class _Parser:
    """A line-by-line parser for the iptables-save format."""

    def __init__(self, family: Family, name: str) -> None:
        self._family = family
        self._input_name = name
        self._tables: dict[str, _TableBuilder] = {}
        self._open_table: _TableBuilder | None = None
        self._line_number = 0
        self._extra_rule_count = 0
        self._problems: list[str] = []

    def parse(self, text: str) -> RuleSet:
        """Parse the whole input. Raises RulesError with up to ``MAX_PROBLEMS`` invalid lines."""
        # Not splitlines(), which would also split at a form feed or U+2028 in a rule's comment.
        lines: Iterable[tuple[int, str]] = enumerate(text.removesuffix("\n").split("\n"), 1)
        if is_listing(text):
            lines = to_save_format(text, self._input_name)
        for number, line in lines:
            self._line_number = number
            stripped = line.strip()
            if not stripped or stripped.startswith("#"):
                continue
            try:
                self._parse_line(stripped)
            except RuleSyntaxError as error:
                self._problems.append(f"{self._input_name}:{number}: {error}: {_truncate(stripped)}")
            if len(self._problems) == MAX_PROBLEMS:
                raise RulesError([*self._problems, f"too many errors: stopped after the first {MAX_PROBLEMS}"])
        if self._open_table is not None:
            self._problems.append(
                f"{self._input_name}:{self._line_number}: missing COMMIT for table {self._open_table.name}; "
                "is the file truncated?"
            )
        if self._problems:
            raise RulesError(self._problems, hint="use the unmodified output of iptables-save or ip6tables-save")
        return RuleSet(self._family, tuple(table.build() for table in self._tables.values()))

    def _parse_line(self, line: str) -> None:
        if line.startswith("*"):
            self._begin_table(line[1:].strip())
        elif self._open_table is None:
            if line[0] in "-:[" or line == "COMMIT":
                raise RuleSyntaxError("expected a table header such as *nat before this line")
            raise RuleSyntaxError(UNKNOWN_LINE_MESSAGE)
        elif line == "COMMIT":
            self._open_table = None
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
        self._open_table = self._tables.setdefault(name, _TableBuilder(name))

    def _parse_chain(self, table: _TableBuilder, line: str) -> None:
        """Parse a ``:NAME POLICY [packets:bytes]`` line and declare the chain. The counters are optional."""
        fields = line[1:].split()
        if len(fields) not in (2, 3) or fields[1] not in ("-", "ACCEPT", "DROP", "QUEUE"):
            raise RuleSyntaxError("invalid chain declaration (expected ':NAME ACCEPT [0:0]' or ':NAME - [0:0]')")
        name, policy = fields[:2]
        table.declare(name, "" if policy == "-" else policy)

    def _apply_command(self, table: _TableBuilder, line: str) -> None:
        """Apply one ``-A``, ``-I``, ``-N``, ``-P`` or ``-F`` command to the table."""
        command, chain, rest = [*line.split(maxsplit=2), "", ""][:3]  # missing parts become ""
        command = SHORT_COMMANDS.get(command, command)
        if command not in ("-A", "-I", "-N", "-P", "-F"):
            raise RuleSyntaxError(UNKNOWN_LINE_MESSAGE)
        if not chain:
            raise RuleSyntaxError(f"expected a chain name after {command}")
        if command == "-N":
            table.declare(chain, policy="")
            return
        table.declare_if_built_in(chain)
        if chain not in table.rules:
            raise RuleSyntaxError(f"unknown chain {chain} in table {table.name} (declare it with ':{chain} - [0:0]')")
        rules = table.rules[chain]
        if command == "-P":
            if rest not in ("ACCEPT", "DROP"):
                raise RuleSyntaxError("invalid chain policy (expected ACCEPT or DROP)")
            table.policies[chain] = rest
        elif command == "-F":
            rules.clear()
        elif command == "-A":
            rules += self._parse_rules(rest)
        else:  # -I CHAIN [POSITION] RULE
            number, _, after_number = rest.partition(" ")
            position, rule_text = (int(number), after_number) if number.isdigit() else (1, rest)
            if not 1 <= position <= len(rules) + 1:
                raise RuleSyntaxError(f"invalid insert position {position} (expected 1 to {len(rules) + 1})")
            rules[position - 1 : position - 1] = self._parse_rules(rule_text)

    def _parse_rules(self, text: str) -> list[Rule]:
        rules = parse_rules(text, self._family, self._line_number)
        self._extra_rule_count += len(rules) - 1
        if self._extra_rule_count > MAX_EXTRA_RULES:
            raise RulesError(f"{self._input_name}: the address lists add more than {MAX_EXTRA_RULES} rules")
        return rules


def _truncate(line: str) -> str:
    return line if len(line) <= 80 else f"{line[:77]}…"
