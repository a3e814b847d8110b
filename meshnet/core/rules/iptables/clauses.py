"""Group the words of an iptables rule, giving each option to the extension that iptables would give it to.

A rule consists of base options, which need no extension (``-s``, ``-d``, ``-i``, ``-o``, ``-p``, ``-f``), and clauses.
A clause is one ``-m NAME`` or ``-j NAME`` together with its long options.

For a match that iptables 1.8 lacks, all words up to the next ``-m``, ``-j``, ``-g``, ``-p``, ``-s``, ``-d``, ``-i`` or
``-o`` count as that match's options.
"""

from __future__ import annotations

from collections.abc import Sequence

from meshnet.core.model.value import value
from meshnet.core.rules.iptables.vocabulary import Arity, options_of
from meshnet.core.rules.parsing import Option, RuleSyntaxError

CLAUSE_OPTIONS = {"--match": "-m", "--jump": "-j", "--goto": "-g"}
SHORT_OPTIONS = {
    "--protocol": "-p", "--source": "-s", "--src": "-s", "--destination": "-d", "--dst": "-d", "--in-interface": "-i",
    "--out-interface": "-o", "--fragments": "-f", "--set-counters": "-c", "--ipv4": "-4", "--ipv6": "-6",
    **CLAUSE_OPTIONS,
}  # fmt: skip
NEGATABLE = ("-p", "-s", "-d", "-i", "-o")
VALUE_COUNTS = {**dict.fromkeys((*NEGATABLE, *CLAUSE_OPTIONS.values()), 1), "-c": 2, "-f": 0, "-4": 0, "-6": 0}


@value
class Clause:
    """A match or target with its options, such as ``-m tcp --dport 80``.

    ``flag`` is ``-m``, ``-j``, ``-g``, or ``-p`` for the match that a protocol loads implicitly.
    """

    flag: str
    name: str
    options: list[Option]

    @property
    def known_options(self) -> dict[str, Arity]:
        return options_of(self.flag, self.name) or {}

    @property
    def is_unknown_match(self) -> bool:
        return self.flag == "-m" and options_of(self.flag, self.name) is None

    def tokens(self) -> tuple[str, ...]:
        """Return the name and options as tokens, without the leading flag."""
        return (self.name, *(token for option in self.options for token in option.tokens()))


def group_options(tokens: Sequence[str]) -> tuple[list[Option], list[Clause]]:
    """Group a rule's tokens into ``(base options, clauses)``, both in their original order.

    Abbreviated options get their full names. Raises RuleSyntaxError.
    """
    grouper = _Grouper(tokens)
    grouper.read()
    return grouper.base_options, grouper.clauses


def _is_option(token: str) -> bool:
    return len(token) > 1 and token[0] == "-" and not token[1].isdigit()


class _Grouper:
    def __init__(self, tokens: Sequence[str]) -> None:
        self.base_options: list[Option] = []
        self.clauses: list[Clause] = []
        self._rest = list(reversed(tokens))

    def _peek(self, offset: int = 0) -> str | None:
        return self._rest[-1 - offset] if offset < len(self._rest) else None

    def _is_value(self, offset: int = 0) -> bool:
        token = self._peek(offset)
        return token is not None and token != "!" and not _is_option(token)

    def read(self) -> None:
        while self._rest:
            token = self._rest.pop()
            negated = token == "!"
            if negated and not self._rest:
                raise RuleSyntaxError("expected an option after '!'")
            token = self._rest.pop() if negated else token
            if token == "!":
                raise RuleSyntaxError("'!' cannot appear twice in a row")
            if token.startswith("--"):
                self._read_long_option(token, negated)
            elif token in VALUE_COUNTS:
                self._read_short_option(token, negated)
            elif token.startswith("-") and len(token) > 1:
                raise RuleSyntaxError(f"unknown iptables option {token}")
            else:
                raise RuleSyntaxError(f"unexpected argument {token} (expected an option such as -p or --dport)")

    def _read_old_negation(self) -> bool:
        """Read the "!" in the old syntax ``--option ! value``."""
        return self._peek() == "!" and self._is_value(1) and bool(self._rest.pop())

    def _read_words(self, option: str, count: int) -> list[str]:
        if len(self._rest) < count:
            raise RuleSyntaxError(f"missing value for {option}")
        return [self._rest.pop() for _ in range(count)]

    def _read_short_option(self, name: str, negated: bool) -> None:
        negated = self._read_old_negation() or negated
        values = self._read_words(name, VALUE_COUNTS[name])
        if name not in CLAUSE_OPTIONS.values():
            self.base_options.append(Option(name, tuple(values), negated))
        elif negated:
            raise RuleSyntaxError(f"{name} cannot be negated with '!'")
        elif _is_option(values[0]):
            raise RuleSyntaxError(f"missing value for {name}")
        if name == "-p" or name in CLAUSE_OPTIONS.values():
            clause = Clause(name, values[0], [])
            self.clauses.append(clause)
            while clause.is_unknown_match and not self._ends_unknown_options():
                negated = self._peek() == "!" and self._peek(1) is not None and not self._starts_short_option(1)
                words = self._read_words(name, 1 + negated)
                self._read_unknown_option(clause, words[-1], negated)

    def _read_long_option(self, token: str, negated: bool) -> None:
        name, has_value, attached_value = token.partition("=")
        clause, name = self._find_owner(name)
        if has_value:
            self._rest.append(attached_value)
        if clause is None:
            self._read_short_option(SHORT_OPTIONS[name], negated)
            return
        arity = clause.known_options.get(name)
        if arity is None:
            self._read_unknown_option(clause, name, negated)
            return
        values = []
        if arity != "flag":
            negated = self._read_old_negation() or negated
            values = self._read_words(name, arity == "text")
            while self._is_value() and self._peek() not in ("-4", "-6"):
                values.append(self._rest.pop())
        clause.options.append(Option(name, tuple(values), negated))

    def _find_owner(self, name: str) -> tuple[Clause | None, str]:
        """Return the clause of a long option, or None for a base option, and the option's full name.

        As in getopt_long, an exact name wins over an abbreviation, and a later extension over an earlier one.
        """
        if name in SHORT_OPTIONS:
            return None, name
        loaded = [clause for clause in reversed(self.clauses) if clause.flag != "-p"]
        implicit = [clause for clause in self.clauses if clause.flag == "-p"]
        if owner := next((clause for clause in loaded if name in clause.known_options), None):
            return owner, name
        unknown_match = next((clause for clause in loaded if clause.is_unknown_match), None)
        candidates: list[tuple[Clause | None, str]] = [
            (clause, option) for clause in loaded for option in clause.known_options if option.startswith(name)
        ]
        is_chain_or_unknown_target = bool(loaded) and options_of(loaded[0].flag, loaded[0].name) is None
        if unknown_match is None and not is_chain_or_unknown_target:
            candidates += [(None, option) for option in SHORT_OPTIONS if option.startswith(name)]
        if not candidates:
            candidates = [
                (clause, option) for clause in implicit for option in clause.known_options if option.startswith(name)
            ]
        if len({option for _, option in candidates}) == 1:
            return candidates[0]
        if not self.clauses:
            raise RuleSyntaxError(f"expected a match (-m) or a protocol (-p) before {name}")
        return unknown_match or self.clauses[-1], name

    def _read_unknown_option(self, clause: Clause, name: str, negated: bool) -> None:
        values = []
        while not self._ends_unknown_options() and not self._starts_long_option():
            values.append(self._rest.pop())
        clause.options.append(Option(name, tuple(values), negated))

    def _starts_long_option(self) -> bool:
        return (self._peek(self._peek() == "!") or "").startswith("--")

    def _starts_short_option(self, offset: int = 0) -> bool:
        token = self._peek(offset) or ""
        return VALUE_COUNTS.get(CLAUSE_OPTIONS.get(token, token)) == 1 and self._is_value(offset + 1)

    def _ends_unknown_options(self) -> bool:
        """An unknown option may have any values, so only a complete short option such as ``-j DROP`` ends them."""
        is_negation = self._peek() == "!" and self._peek(1) in NEGATABLE
        return not self._rest or self._starts_short_option(is_negation)
