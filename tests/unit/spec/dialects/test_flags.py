from __future__ import annotations

import pytest

from meshnet.spec.dialects.flags import parse_flags
from meshnet.spec.dialects.istio_options import Option

FLAGS = (Option("ports", "p", "list", ""), Option("quick", "q", "flag", ""), Option("dry", "n", "flag", ""))


def read(line: str) -> tuple[list[tuple[str, str]], list[str]]:
    problems: list[str] = []
    found = parse_flags(line.split(" "), FLAGS, lambda *words: problems.append(": ".join(words)))
    return [(flag.name, text) for flag, text in found], problems


@pytest.mark.parametrize("line", ["-p 8", "-p8", "-p=8", "--ports 8", "--ports=8"])
def test_ways_to_say_the_same(line: str) -> None:
    assert read(line) == ([("ports", "8")], [])


def test_flags_without_a_value_stand_together() -> None:
    assert read("-qnp 8") == ([("quick", "true"), ("dry", "true"), ("ports", "8")], [])
    assert read("-q=false -n") == ([("quick", "false"), ("dry", "true")], [])


def test_the_value_of_an_unknown_flag_is_no_problem_of_its_own() -> None:
    found, problems = read("--portz 8 -n -x loose -p")
    assert found == [("dry", "true")]
    assert problems == [
        "--portz: no such flag: --ports",
        "-x: no such flag: --help lists them",
        "loose: unexpected argument: --name word, or --name=word",
        "--ports (-p, PORTS): no value: --ports=…",
    ]
