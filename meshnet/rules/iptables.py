"""The text of iptables-save, ``iptables -S`` or ``iptables -L -n -v``, or one for iptables-restore, as a rule set.

Reads what any version and variant prints (counters or none, ``!`` before the option or after it, quoted comments) and
what people give to iptables-restore (``-N``, ``-I``, ``-P``). Built-in chains that the text doesn't declare have the
policy ACCEPT, as in a new table. Every line that is none of these is named with its number.
"""

from __future__ import annotations

from meshnet.model.errors import RulesError
from meshnet.model.hooks import BUILT_IN_CHAINS
from meshnet.rules.iptables_rule import parse_rules
from meshnet.rules.listing import is_listing, to_save_format
from meshnet.rules.parsing import RuleSyntaxError
from meshnet.rules.ruleset import Chain, Rule, RuleSet, Table

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.model.cidr import Family

EXPECTED = "a table (*nat), a chain (:NAME POLICY), a rule (-A CHAIN …) or COMMIT"
SHORT = {"--append": "-A", "--insert": "-I", "--new-chain": "-N", "--policy": "-P", "--flush": "-F"}
MAX_PROBLEMS = 20


def parse_iptables(text: str, family: Family, name: str = "rules") -> RuleSet:
    """The rule set; ``name`` stands in messages. RulesError with every line that isn't understood."""
    return _Reader(family, name).read(text)


def hidden_tables(text: str) -> tuple[str, ...]:
    """Tables of which iptables-nft-save says that it can't express them: what is in them isn't in the text."""
    found = []
    for line in text.split("\n"):
        if line.startswith("#") and "incompatible, use 'nft'" in line:
            found.append(line.partition("`")[2].partition("'")[0])
    return tuple(found)


class _Table:
    def __init__(self, name: str) -> None:
        self.name = name
        self.policies: dict[str, str] = {}
        self.rules: dict[str, list[Rule]] = {}

    def declare(self, chain: str, policy: str) -> None:
        self.policies[chain] = policy
        self.rules[chain] = []

    def has(self, chain: str) -> bool:
        """Whether a rule may go there; a built-in chain is there as soon as somebody speaks of it."""
        if chain not in self.rules and chain in BUILT_IN_CHAINS.get(self.name, ()):
            self.declare(chain, "ACCEPT")
        return chain in self.rules

    def done(self) -> Table:
        return Table(
            self.name,
            tuple(Chain(chain, self.policies[chain], tuple(rules)) for chain, rules in self.rules.items()),
        )


class _Reader:
    def __init__(self, family: Family, name: str) -> None:
        self._family = family
        self._name = name
        self._tables: dict[str, _Table] = {}
        self._current: _Table | None = None
        self._line = 0
        self._problems: list[str] = []

    def read(self, text: str) -> RuleSet:
        # A comment may hold any other end of lines.
        lines = to_save_format(text) if is_listing(text) else enumerate(text.removesuffix("\n").split("\n"), 1)
        for number, line in lines:
            self._line = number
            stripped = line.strip()
            if not stripped or stripped.startswith("#"):
                continue
            try:
                self._take(stripped)
            except RuleSyntaxError as problem:
                self._problems.append(f"{self._name}:{number}: expected {problem}: {_short(stripped)}")
            if len(self._problems) == MAX_PROBLEMS:
                raise RulesError([*self._problems, "… and perhaps more"])
        if self._current is not None:
            where = f"{self._name}:{self._line}: ends inside table {self._current.name}"
            self._problems.append(f"{where}: expected COMMIT; is the file cut off?")
        if self._problems:
            raise RulesError(self._problems, hint="rules are read as iptables-save or ip6tables-save print them")
        return RuleSet(self._family, tuple(table.done() for table in self._tables.values()))

    def _take(self, line: str) -> None:
        if line.startswith("*"):
            self._begin(line[1:].strip())
        elif self._current is None:
            raise RuleSyntaxError("a table (*nat) first" if line[0] in "-:[" or line == "COMMIT" else EXPECTED)
        elif line == "COMMIT":
            self._current = None
        elif line.startswith(":"):
            self._chain(self._current, line)
        elif line.startswith("["):
            counters, bracket, rest = line.partition("] ")
            if not bracket or not counters[1:].replace(":", "").isdigit():
                raise RuleSyntaxError("counters as in [12:720] -A CHAIN …")
            self._command(self._current, rest)
        else:
            self._command(self._current, line)

    def _begin(self, name: str) -> None:
        if not name or " " in name:
            raise RuleSyntaxError("a table's name after *")
        if self._current is not None:
            raise RuleSyntaxError(f"COMMIT at the end of table {self._current.name}")
        self._current = self._tables.setdefault(name, _Table(name))

    def _chain(self, table: _Table, line: str) -> None:
        name, policy, *counters = [*line[1:].split(), "", ""]
        if not name or policy not in ("-", "ACCEPT", "DROP", "QUEUE") or len(counters) > 3:
            raise RuleSyntaxError("a chain as in :NAME ACCEPT [0:0] or :NAME - [0:0]")
        table.declare(name, "" if policy == "-" else policy)

    def _command(self, table: _Table, line: str) -> None:
        verb, name, rest = [*line.split(None, 2), "", ""][:3]
        verb = SHORT.get(verb, verb)
        if verb not in ("-A", "-I", "-N", "-P", "-F"):
            raise RuleSyntaxError(EXPECTED)
        if not name:
            raise RuleSyntaxError(f"a chain's name after {verb}")
        if verb == "-N":
            table.declare(name, "")
            return
        if not table.has(name):
            raise RuleSyntaxError(f"chain {name} of table {table.name} declared before it is used (:{name} - [0:0])")
        rules = table.rules[name]
        if verb == "-P":
            if rest not in ("ACCEPT", "DROP"):
                raise RuleSyntaxError("the policy ACCEPT or DROP")
            table.policies[name] = rest
        elif verb == "-F":
            rules.clear()
        elif verb == "-A":
            rules += parse_rules(rest, self._family, self._line)
        else:
            number, _, more = rest.partition(" ")
            place, words = (int(number), more) if number.isdigit() else (1, rest)
            if not 1 <= place <= len(rules) + 1:
                raise RuleSyntaxError(f"a place from 1 to {len(rules) + 1}")
            rules[place - 1 : place - 1] = parse_rules(words, self._family, self._line)


def _short(line: str) -> str:
    return line if len(line) <= 80 else f"{line[:77]}…"
