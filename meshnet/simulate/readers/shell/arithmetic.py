"""Evaluate the integer arithmetic of ``$((…))``."""

from __future__ import annotations

import operator
import re
from collections.abc import Callable

from meshnet.core.model.errors import RuleSyntaxError
from meshnet.simulate.readers.shell.state import State, is_known, unknown

MAX_TOKENS = 100
NUMBER = re.compile(r"-?(?:0[xX][0-9a-fA-F]{1,15}|0[0-7]{0,20}|[1-9][0-9]{0,17})")
TOKEN = re.compile(r"\w++|\+\+|--|<<|>>|[<>=!]=|&&|\|\||\S")
UPDATE = re.compile(r"\s*+([A-Za-z_]\w*+)\s*+([-+*/%|&]?)=(?!=)(.*)", re.DOTALL)
INCREMENT = re.compile(r"\s*+(?:([A-Za-z_]\w*+)\s*+(\+\+|--)|(\+\+|--)\s*+([A-Za-z_]\w*+))\s*+")


def _divide(left: int, right: int) -> int:
    return abs(left) // abs(right) * (1 if (left < 0) == (right < 0) else -1)


LEVELS: tuple[dict[str, Callable[[int, int], int]], ...] = (
    {"||": lambda left, right: bool(left or right)},
    {"&&": lambda left, right: bool(left and right)},
    {"|": operator.or_},
    {"^": operator.xor},
    {"&": operator.and_},
    {"==": operator.eq, "!=": operator.ne},
    {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge},
    {"<<": lambda left, right: left << right % 64, ">>": lambda left, right: left >> right % 64},
    {"+": operator.add, "-": operator.sub},
    {"*": operator.mul, "/": _divide, "%": lambda left, right: left - _divide(left, right) * right},
)
BINARY = {sign: (level, function) for level, signs in enumerate(LEVELS) for sign, function in signs.items()}
UNARY: dict[str, Callable[[int], int]] = {"-": operator.neg, "+": operator.pos, "~": operator.inv, "!": operator.not_}


def calculate(expression: str, state: State) -> str:
    """Return the value, which is unknown if an operand is. Only the whole expression can be an assignment."""
    if (increment := INCREMENT.fullmatch(expression)) and state.is_bash:
        name = increment[1] or increment[4]
        sign = increment[2] or increment[3]
        before = _evaluate(name, state)
        state.assign(name, after := _evaluate(f"{name} {sign[0]} 1", state))
        return before if increment[1] else after
    if update := UPDATE.fullmatch(expression):
        name, sign, operand = update.groups()
        state.assign(name, result := _evaluate(f"{name} {sign} ({operand})" if sign else operand, state))
        return result
    return _evaluate(expression, state)


def _evaluate(expression: str, state: State) -> str:
    if not is_known(expression):
        return unknown("$((…))")
    tokens = [_operand(token, state) for token in TOKEN.findall(expression)][::-1]
    if not is_known(*tokens):
        return unknown(f"$(({expression}))")
    try:
        if len(tokens) <= MAX_TOKENS:
            result = _binary(tokens, 0)
            if not tokens and abs(result) < 1 << 63:
                return str(result)
    except (IndexError, ValueError, ZeroDivisionError):
        pass
    raise RuleSyntaxError(f"unsupported or invalid arithmetic: {expression.strip()[:80]}")


def _operand(token: str, state: State) -> str:
    if not token.isidentifier():
        return token
    return (state.variables.get(token, (unknown(token),)) or ("",))[0] or "0"


def _binary(tokens: list[str], lowest_level: int) -> int:
    left = _primary(tokens)
    while tokens and tokens[-1] in BINARY and BINARY[tokens[-1]][0] >= lowest_level:
        level, function = BINARY[tokens.pop()]
        left = int(function(left, _binary(tokens, level + 1)))
    return left


def _primary(tokens: list[str]) -> int:
    token = tokens.pop()
    if token in UNARY:
        return int(UNARY[token](_primary(tokens)))
    if token == "(":
        result = _binary(tokens, 0)
        if tokens.pop() == ")":
            return result
    if not NUMBER.fullmatch(token):
        raise ValueError(token)
    return int(token, 8 if re.fullmatch(r"-?0[0-7]+", token) else 0)
