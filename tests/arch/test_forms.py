import runpy
from pathlib import Path

import pytest

find_forms = runpy.run_path(Path(__file__).parents[2] / "scripts/check_forms.py")["find_forms"]

COMPRESSED = [
    "a, b = f(), g()",
    "a, b, c = p.x, p.y, p.z",
    "self.a, self.b = p.a, p.b",
    "x = a if c else b if d else e",
    "for x in xs if c else (): pass",
    "for x in enumerate(xs if c else ()): pass",
    "a, b = (f(x) for x in (c, d))",
    "[x for x in (xs if c else ())]",
    "f\"rule{'s' * (count > 1)}\"",
    "[flag] * self.is_on",
    "[one for one in rules]",
    "lambda one: 0",
]
ORDINARY = ["a, b = b, a", "first, last = ports[0], ports[-1]", "a, b = f()", "x = a if c else b", "' ' * width"]


@pytest.mark.parametrize("source", COMPRESSED)
def test_a_compressed_form_is_found(source):
    assert [line for line, _ in find_forms(source)] == [1]


@pytest.mark.parametrize("source", ORDINARY)
def test_ordinary_code_passes(source):
    assert not list(find_forms(source))
