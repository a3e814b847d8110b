"""Evaluate ``test``, ``[ … ]`` and the tests of ``[[ … ]]``. None stands for a result that depends on the host."""

from __future__ import annotations

import operator
import re
from collections.abc import Callable, Iterable
from fnmatch import fnmatchcase

from meshnet.simulate.readers.shell.expansion import MAY_SPLIT, Expander
from meshnet.simulate.readers.shell.programs import is_tool_path
from meshnet.simulate.readers.shell.state import FAILURE_CODE, UNKNOWN_VALUE, is_known
from meshnet.simulate.readers.shell.tree import Word, literal

INTEGER = re.compile(r"0|-?[1-9][0-9]{0,17}")
COMPARISONS: dict[str, Callable[[int, int], bool]] = {
    "-eq": operator.eq, "-ne": operator.ne, "-lt": operator.lt, "-le": operator.le, "-gt": operator.gt,
    "-ge": operator.ge,
}  # fmt: skip
EQUALITY = ("=", "==", "!=")
MAX_WORDS = 40


def any_true(results: Iterable[bool | None]) -> bool | None:
    values = set(results)
    if True in values:
        return True
    return None if None in values else False


def _negate(result: bool | None) -> bool | None:
    return None if result is None else not result


def matches(text: str, pattern: str) -> bool | None:
    if pattern == "*":
        return True
    return fnmatchcase(text, pattern) if is_known(text, pattern) else None


def evaluate_test(words: list[str], *, is_bash: bool) -> bool | None:
    if len(words) > MAX_WORDS or any(MAY_SPLIT in word for word in words) or ("==" in words and not is_bash):
        return None
    match words:
        case []:
            return False
        case [text]:
            return _unary("-n", text)
        case [left, sign, right] if sign in EQUALITY or sign in COMPARISONS:
            return _binary(left, sign, right)
        case ["!", *rest] if len(rest) <= 3:
            return _negate(evaluate_test(rest, is_bash=is_bash))
        case [sign, text]:
            return _unary(sign, text)
    for joiner in ("-o", "-a"):
        if joiner in words[1:-1] and "(" not in words:
            index = words.index(joiner, 1)
            sides = [evaluate_test(side, is_bash=is_bash) for side in (words[:index], words[index + 1 :])]
            if None in sides:  # perhaps a syntax error, which fails whatever the other side is
                return None
            return any(sides) if joiner == "-o" else all(sides)
    return None


def evaluate_comparison(words: tuple[Word, ...], expander: Expander) -> bool | None:
    if len(words) == 3 and (sign := literal(words[1])) in EQUALITY:
        left = expander.text(words[0])
        pattern = expander.pattern(words[2])
        result = _binary(left, "=", pattern) if left == FAILURE_CODE else matches(left, pattern)
        return _negate(result) if sign == "!=" else result
    texts = [expander.text(word) for word in words]
    return evaluate_test(texts, is_bash=True) if len(texts) < 3 or texts[1] in COMPARISONS else None


def _unary(sign: str, text: str) -> bool | None:
    if sign in ("-n", "-z"):
        if UNKNOWN_VALUE.sub("", text):
            has_text = True
        elif is_known(text):
            has_text = False
        else:
            has_text = None
        return has_text if sign == "-n" else _negate(has_text)
    return True if sign in ("-x", "-e", "-f") and is_tool_path(text) else None


def _binary(left: str, sign: str, right: str) -> bool | None:
    if (left, right) == (FAILURE_CODE, "0"):
        left = "1"
    if not is_known(left, right):
        return None
    if sign in EQUALITY:
        return (left == right) == (sign != "!=")
    return COMPARISONS[sign](int(left), int(right)) if INTEGER.fullmatch(left) and INTEGER.fullmatch(right) else None
