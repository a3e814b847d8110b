"""Parse a single iptables rule into matches and a target."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache
from itertools import pairwise

from meshnet.core.model.cidr import Family
from meshnet.core.model.text import split_tokens
from meshnet.core.rules import registry as registry  # importing it registers the extension parsers
from meshnet.core.rules.extensions import connlabel
from meshnet.core.rules.extensions.addresses import Address
from meshnet.core.rules.extensions.log import PASSIVE_TARGETS, passive_target
from meshnet.core.rules.extensions.nat import plain_dnat
from meshnet.core.rules.extensions.ports import PROTOCOLS_WITH_PORTS
from meshnet.core.rules.extensions.unknown import UnknownMatch, UnknownTarget
from meshnet.core.rules.extensions.verdicts import Accept, Continue, Drop, Jump, Return
from meshnet.core.rules.iptables.clauses import Clause as Clause
from meshnet.core.rules.iptables.clauses import group_options as group_options
from meshnet.core.rules.iptables.vocabulary import PROTOCOL_MATCHES, TARGETS
from meshnet.core.rules.match import Match, Target
from meshnet.core.rules.parsing import (
    IPTABLES_MATCHES,
    IPTABLES_TARGETS,
    Option,
    RuleSyntaxError,
    UnknownSyntax,
    parse_network,
)
from meshnet.core.rules.ruleset import Rule
from meshnet.core.rules.ruleset import quote as quote
from meshnet.core.rules.unread import Unread, UnreadTarget

MAX_WORDS = 1000
MAX_EXPANDED_RULES = 10_000

UNUSUAL_MATCHES = ("comment", "connlabel")
"""One is no condition, and the other can stand for a target."""

CLAUSE_START = re.compile(r" (?=-[sdiopmjg] |! -[sdiop] )(?<!! )")

VERDICTS: dict[str, Target] = {"ACCEPT": Accept(), "DROP": Drop(), "RETURN": Return()}


def parse_rules(text: str, family: Family, line: int = 0) -> list[Rule]:
    """Parse the text after ``-A CHAIN``. ``line`` is its line number in the input.

    Like iptables, this expands comma-separated addresses into one rule each. Unrecognised extensions become
    UnknownMatch or UnknownTarget. Raises RuleSyntaxError if the text is not a valid rule.
    """
    if rule := _parse_saved_rule(text, family, line):
        return [rule]
    try:
        return _parse_any_rule(text, family, line)
    except RuleSyntaxError:
        if rule := _parse_before_unknown_match(text, family, line):
            return [rule]
        raise


def _parse_before_unknown_match(text: str, family: Family, line: int) -> Rule | None:
    """Return the matches before an unknown one, whose values hide where the rest of the rule begins."""
    tokens = split_tokens(text)[:MAX_WORDS]
    for index, (flag, name) in enumerate(pairwise(tokens)):
        if flag == "-m" and Clause(flag, name, []).is_unknown_match and name[:1].isalnum():
            first, *others = _parse_any_rule(" ".join(map(quote, tokens[:index])), family, line)
            unread = Unread(f"cannot tell where the options of -m {name} end", "check the rule by hand")
            return Rule(() if others else first.matches, UnreadTarget(unread), first.comment, line, text)
    return None


def _parse_saved_rule(text: str, family: Family, line: int) -> Rule | None:
    """Parse a rule clause by clause, because large rule sets repeat most clauses. Return None if it is unusual."""
    head, has_comment, rest = text.partition('-m comment --comment "')
    comment, _, tail = rest.partition('" ')
    if has_comment and not (head[-1:] in " " and head[-2:] != "! " and tail[:3] in ("-m ", "-j ", "-g ")):
        return None
    if len(text) > MAX_WORDS or "\\" in text or text.count('"') != (2 if has_comment else 0):
        return None
    matches: tuple[Match, ...] = ()
    target = None
    has_extension = False
    for clause in CLAUSE_START.split(head + tail):
        parsed = _parse_saved_clause(clause, family)
        if parsed is None or target is not None or (has_extension and clause[1] not in "mjg"):
            return None
        has_extension = clause[1] == "m"
        if isinstance(parsed, tuple):
            matches += parsed
        else:
            target = parsed
    return Rule(matches, target or Continue(), comment, line, text, 0)


@lru_cache(maxsize=1024)
def _parse_saved_clause(text: str, family: Family) -> tuple[Match, ...] | Target | None:
    try:
        match text.split():
            case ["-s" | "-d" as flag, address] if "," not in address and address != "!":
                return (Address("source" if flag == "-s" else "destination", (parse_network(address, family),)),)
            case ["-j", name] if name[0] not in "!-":
                return _parse_target(Clause("-j", name, []), family)
            case ["-j", "DNAT", "--to-destination" as option, endpoint]:
                return plain_dnat(endpoint, family) or IPTABLES_TARGETS["DNAT"]({option: endpoint}, family)
            case words:
                base_options, clauses = group_options(words)
        if len(base_options) == 1 and all(clause.flag == "-p" and not clause.options for clause in clauses):
            return None if "," in text else tuple(_parse_base_option(base_options[0], family))
        if base_options or len(clauses) != 1 or clauses[0].name in UNUSUAL_MATCHES or text[:2] != clauses[0].flag:
            return None
        (clause,) = clauses
        if any(word.startswith("--") and word not in clause.known_options for word in words):
            return None  # the option's owner depends on the other clauses
        return tuple(_parse_matches(clause, family)) if clause.flag == "-m" else _parse_target(clause, family)
    except (RuleSyntaxError, UnknownSyntax):
        return None


def _parse_any_rule(text: str, family: Family, line: int) -> list[Rule]:
    tokens = split_tokens(text)
    if len(tokens) > MAX_WORDS:
        raise RuleSyntaxError(f"the rule has more than {MAX_WORDS} words")
    base_options, clauses = group_options(tokens)
    rule_count = 1
    for option in base_options:
        rule_count *= "".join(option.values).count(",") + 1
    if rule_count > MAX_EXPANDED_RULES:
        raise RuleSyntaxError(f"the address lists expand to more than {MAX_EXPANDED_RULES} rules")
    target: Target | None = None
    matches: list[Match] = []
    comment = ""
    only_sets_label = (
        clauses and clauses[-1].name == "connlabel" and all(clause.flag in ("-m", "-p") for clause in clauses)
    )
    if only_sets_label and (target := connlabel.target_from_iptables(clauses[-1].options)):
        clauses = clauses[:-1]
    for clause in clauses:
        if clause.flag in ("-j", "-g"):
            if target is not None:
                raise RuleSyntaxError("a rule can have only one target (-j or -g)")
            target = _parse_target(clause, family)
        elif clause.name == "comment" and clause.tokens()[1:-1] == ("--comment",):
            comment = comment or clause.options[0].value
        else:
            matches += _parse_matches(clause, family)
    return [
        Rule((*base_matches, *matches), target or Continue(), comment, line, text)
        for base_matches in _expand_base_options(base_options, family)
    ]


def parse_rule(text: str, family: Family) -> Rule:
    """Parse exactly one rule, as iptables-save prints it after ``-A CHAIN``."""
    (rule,) = parse_rules(text, family)
    return rule


def _parse_matches(clause: Clause, family: Family) -> list[Match]:
    """Parse a ``-m`` clause. Unrecognised syntax becomes an UnknownMatch.

    ``-p tcp --dport 80`` is also accepted, because iptables loads ``-m tcp`` implicitly.
    """
    if clause.flag == "-p" and not clause.options:
        return []
    if clause.flag == "-p" and clause.name.lower() not in PROTOCOL_MATCHES:
        raise RuleSyntaxError(f"expected a match (-m) before {clause.options[0].name}")
    name = PROTOCOL_MATCHES.get(clause.name.lower(), clause.name)
    parser = IPTABLES_MATCHES.get(name)
    if parser is not None:
        try:
            return list(parser(clause.options, family))
        except UnknownSyntax:
            pass
    if name in PROTOCOLS_WITH_PORTS and len(clause.options) > 1:  # the ports still apply beside, say, --tcp-option
        return [match for option in clause.options for match in _parse_matches(Clause("-m", name, [option]), family)]
    return [UnknownMatch(("-m", *clause.tokens()))]


def _parse_target(clause: Clause, family: Family) -> Target:
    """Parse a ``-j`` or ``-g`` clause. Unrecognised syntax becomes an UnknownTarget."""
    name = clause.name
    if clause.flag == "-g" and not clause.options:
        return Jump(name, goto=True)
    if name in VERDICTS and not clause.options:
        return VERDICTS[name]
    if name in IPTABLES_TARGETS:
        try:
            return IPTABLES_TARGETS[name](_options_by_name(clause.options), family)
        except UnknownSyntax:
            pass
    if name in PASSIVE_TARGETS:
        return passive_target(clause.tokens())
    if name in TARGETS or clause.options:
        return UnknownTarget(clause.tokens())
    return Jump(name)  # any other name is a user-defined chain


def _options_by_name(options: list[Option]) -> dict[str, str]:
    """Map each option name to its value, or to "" if it has none.

    Raises UnknownSyntax if an option is repeated, is negated or has several values.
    """
    values = {option.name: option.values[0] if option.values else "" for option in options}
    if len(values) < len(options) or any(option.negated or len(option.values) > 1 for option in options):
        raise UnknownSyntax
    return values


def _expand_base_options(base_options: list[Option], family: Family) -> Iterator[tuple[Match, ...]]:
    """Yield the base options as matches, one tuple for each rule that iptables would create.

    For example, ``-s A,B -d C,D`` creates four rules.
    """
    combinations: list[tuple[Match, ...]] = [()]
    for option in base_options:
        variants = [option]
        if option.name in ("-s", "-d") and "," in option.value:
            if option.negated:
                raise RuleSyntaxError(f"'! {option.name}' takes a single address, not a list")
            variants = [Option(option.name, (address,)) for address in option.value.split(",")]
        combinations = [
            (*matches, *_parse_base_option(variant, family)) for matches in combinations for variant in variants
        ]
    yield from combinations


def _parse_base_option(option: Option, family: Family) -> list[Match]:
    """Parse one base option. Raises RuleSyntaxError for an address of the wrong IP family."""
    parser = IPTABLES_MATCHES.get(option.name)
    if parser is None:  # -4, -6 and -c do not affect which packets match
        return []
    if option.name in ("-s", "-d") and option.value == "0/0":  # any address, in both families
        option = Option(option.name, ("0.0.0.0/0" if family == 4 else "::/0",), option.negated)
    try:
        return list(parser([option], family))
    except UnknownSyntax:
        text = option.value
        looks_like_ipv6 = ":" in text
        looks_like_ipv4 = text[:1].isdigit() and not looks_like_ipv6
        is_wrong_family = looks_like_ipv6 if family == 4 else looks_like_ipv4
        if option.name in ("-s", "-d") and is_wrong_family:
            raise RuleSyntaxError(f"expected an IPv{family} address after {option.name}") from None
        return [UnknownMatch(option.tokens())]
