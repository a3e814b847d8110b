"""Fail if the source has one of the compressed forms that ruff can't find. The arguments are files or folders."""

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path

CONDITION_NAME = re.compile(r"_?(is|has|was|can|may|uses|needs|takes|keeps|wants)_")
CONDITION_FUNCTIONS = ("bool", "any", "all", "isinstance")


def is_swap(targets: list[ast.expr], values: list[ast.expr]) -> bool:
    """Return whether each of two values must be read before the other's target changes, as in `a, b = b, a`."""
    return reads(values[0], targets[1]) and reads(values[1], targets[0])


def reads(value: ast.expr, target: ast.expr) -> bool:
    """Return whether an expression mentions a variable, an attribute or an item."""
    return any(ast.unparse(node) == ast.unparse(target) for node in ast.walk(value))


def is_pair(targets: list[ast.expr], values: list[ast.expr]) -> bool:
    """Return whether two variables get two parts of one object, as in `first, last = ports[0], ports[-1]`."""
    owners = set()
    for target, value in zip(targets, values, strict=True):
        if not isinstance(target, ast.Name) or not isinstance(value, ast.Attribute | ast.Subscript):
            return False
        owners.add(ast.unparse(value.value))
    return len(owners) == 1 and owners != {"self"}


def joins_assignments(node: ast.AST) -> bool:
    """Return whether a statement is several independent assignments on one line."""
    match node:
        case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
            if any(isinstance(part, ast.Starred) for part in targets + values):
                return False
            return len(targets) > 2 or not (is_swap(targets, values) or is_pair(targets, values))
    return False


def unpacks_loop(node: ast.Assign) -> bool:
    """Return whether a loop stands for several assignments, as in `a, b = (f(x) for x in (c, d))`."""
    match node:
        case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.GeneratorExp(generators=[loop])):
            has_rest = any(isinstance(target, ast.Starred) for target in targets)
            return isinstance(loop.iter, ast.Tuple) and not has_rest
    return False


def count_conditions(node: ast.AST) -> int:
    """Return the number of conditional expressions in an expression."""
    return sum(isinstance(part, ast.IfExp) for part in ast.walk(node))


def is_condition(node: ast.expr) -> bool:
    """Return whether an expression's form or name shows that it is a boolean."""
    match node:
        case ast.Compare() | ast.UnaryOp(op=ast.Not()):
            return True
        case ast.BoolOp(values=values):
            return any(is_condition(value) for value in values)
        case ast.Call(func=ast.Name(id=name)) if name in CONDITION_FUNCTIONS:
            return True
        case ast.Call(func=function):
            return is_condition(function)
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return CONDITION_NAME.match(name) is not None
    return False


def find_forms(source: str) -> Iterator[tuple[int, str]]:
    """Yield the line of each compressed form, and what to write instead."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Assign() if joins_assignments(node):
                yield node.lineno, "write each assignment on its own line"
            case ast.IfExp() if count_conditions(node) > 1:
                yield node.lineno, "use an if statement instead of nested conditional expressions"
            case ast.For() | ast.AsyncFor() | ast.comprehension() if count_conditions(node.iter):
                yield node.iter.lineno, "test the condition before the loop"
            case ast.Assign() if unpacks_loop(node):
                yield node.lineno, "write each assignment on its own line, without the loop"
            case ast.BinOp(op=ast.Mult()) if is_condition(node.left) or is_condition(node.right):
                yield node.lineno, "use if instead of multiplying by a condition"
            case ast.Name(id="one", ctx=ast.Store()) | ast.arg(arg="one"):
                yield node.lineno, "name the variable `one` after what it holds"


def check_file(path: Path) -> list[str]:
    """Return the problems of a file. The comment "# public name" exempts a parameter that callers may use."""
    source = path.read_text()
    lines = source.split("\n")
    problems = []
    for number, advice in sorted(find_forms(source)):
        if not lines[number - 1].endswith("# public name"):
            problems.append(f"{path}:{number}: {advice}")
    return problems


def main(arguments: list[str]) -> None:
    problems = []
    for root in map(Path, arguments):
        paths = sorted(root.rglob("*.py")) if root.is_dir() else [root]
        for path in paths:
            problems += check_file(path)
    if problems:
        sys.exit("\n".join(problems))
    print("No compressed forms.")


if __name__ == "__main__":
    main(sys.argv[1:] or ["meshnet"])
