"""Every module has a unit test at tests/unit/<package>/test_<module>.py."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PACKAGE, TESTS = ROOT / "meshnet", ROOT / "tests"

TESTED_ELSEWHERE = {
    "rules/extensions/unknown.py": "unit/rules/test_match.py",
    "kernel/links.py": "netns/test_namespaces.py",
    "kernel/mounts.py": "e2e/test_alone.py",
    "lab/launch.py": "netns/test_launch.py",
    "lab/runner.py": "e2e/test_lab.py",
    "lab/steps.py": "e2e/test_lab.py",
    "lab/topology.py": "e2e/test_lab.py",
    "lab/testbed.py": "e2e/test_lab.py",
    "probe/host.py": "netns/test_trace.py",
    "sandbox/__main__.py": "netns/test_run.py",
    "sandbox/enter.py": "netns/test_run.py",
    "sandbox/interface.py": "netns/test_run.py",
    "sandbox/isolation.py": "netns/test_run.py",
    "sandbox/seccomp.py": "netns/test_run.py",
    "sandbox/service.py": "netns/test_run.py",
    "sandbox/supervisor.py": "netns/test_run.py",
    "sandbox/transparent.py": "netns/test_run.py",
    "sidecar/__main__.py": "netns/test_sidecar.py",
    "sidecar/privilege.py": "netns/test_sidecar.py",
    "testing/fixtures.py": "e2e/test_wheel.py",
    "sandbox/allowed_hosts.py": "netns/test_allowed_hosts.py",
}
"""Modules that only call the kernel or start processes, mapped to the test that covers them without mocks."""

MODULES = [str(path.relative_to(PACKAGE)) for path in sorted(PACKAGE.rglob("*.py")) if path.name != "__init__.py"]


def has_functions(path: Path) -> bool:
    """Return whether a module defines any function, other than the methods of a Protocol."""
    tree = ast.parse(path.read_text())
    protocol_nodes = {
        part
        for node in ast.walk(tree)
        if isinstance(node, ast.ClassDef)
        and any(ast.unparse(base).partition("[")[0] == "Protocol" for base in node.bases)
        for part in ast.walk(node)
    }
    functions = (ast.FunctionDef, ast.AsyncFunctionDef)
    return any(isinstance(node, functions) and node not in protocol_nodes for node in ast.walk(tree))


def unit_test_path(module: str) -> Path:
    """Return the path of a module's unit test. ``__main__.py`` maps to ``test_main.py``."""
    path = Path(module)
    return TESTS / "unit" / path.parent / f"test_{path.stem.strip('_')}.py"


@pytest.mark.parametrize("module", MODULES)
def test_a_module_has_its_unit_test(module: str) -> None:
    if module.startswith("rules/extensions/") and module not in TESTED_ELSEWHERE:
        name = module.removeprefix("rules/extensions/").removesuffix(".py")
        assert f"meshnet.rules.extensions.{name} " in (TESTS / "extensions.py").read_text(), "add it to extensions.py"
    elif module in TESTED_ELSEWHERE:
        assert not unit_test_path(module).exists(), "it now has a unit test: remove it from TESTED_ELSEWHERE"
        assert (TESTS / TESTED_ELSEWHERE[module]).exists()
    elif has_functions(PACKAGE / module):
        assert unit_test_path(module).exists(), f"{module} lacks {unit_test_path(module).relative_to(ROOT)}"


def test_listed_modules_exist() -> None:
    assert set(TESTED_ELSEWHERE) <= set(MODULES)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("A = 1", False),
        ("class A:\n    b: int", False),
        ("class A(Protocol):\n    def b(self) -> int: ...", False),
        ("class A(Protocol[T]):\n    def b(self) -> T: ...", False),
        ("def a(): pass", True),
        ("class A(Protocol):\n    def b(self): ...\nclass C:\n    def d(self): ...", True),
        ("if x:\n    async def a(): pass", True),
    ],
)
def test_has_functions(tmp_path: Path, text: str, expected: bool) -> None:
    (tmp_path / "a.py").write_text(text)
    assert has_functions(tmp_path / "a.py") is expected
