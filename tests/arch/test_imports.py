"""Import rules between packages."""

from __future__ import annotations

import ast
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = ROOT / "meshnet"
PURE_PACKAGES = ("spec", "compiler", "render", "rules", "simulate", "model")
HOST_MODULES = {"os", "socket", "subprocess"}


def imported_packages(path: Path) -> set[str]:
    """Return the top-level packages that a file imports, including inside functions."""
    packages = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            packages |= {alias.name.partition(".")[0] for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            packages.add((node.module or "").partition(".")[0])
    return packages


def test_import_contracts() -> None:
    tool = Path(sys.executable).with_name("lint-imports")
    result = subprocess.run((tool,), capture_output=True, text=True, cwd=ROOT, timeout=120, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize(
    "path", [path for package in PURE_PACKAGES for path in (PACKAGE / package).rglob("*.py")], ids=str
)
def test_pure_modules_do_not_import_host_modules(path: Path) -> None:
    assert not imported_packages(path) & HOST_MODULES


def test_scapy_is_imported_by_one_module() -> None:
    assert [path.name for path in PACKAGE.rglob("*.py") if "scapy" in imported_packages(path)] == ["craft.py"]
