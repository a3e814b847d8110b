"""The per-pod programs run as root. They can load only the packages that SECURITY.md names, and never the proxy."""

import ast
import re
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
ENTRY_POINTS = {"meshnet-init": "meshnet.init.main", "meshnet-cni": "meshnet.cni.plugin.entry"}
SOCKS_MESSAGES = {"meshnet.proxy", "meshnet.proxy.wire", "meshnet.proxy.wire.socks", "meshnet.proxy.upstream_failures"}
"""For a kubeconfig's ``proxy-url``. These modules open no socket."""


def source_file(module):
    path = ROOT / module.replace(".", "/")
    return path / "__init__.py" if path.is_dir() else path.with_suffix(".py")


@cache
def direct_imports(module):
    """Return the module's package, and the modules of meshnet that it imports anywhere, also inside functions."""
    names = {module.rpartition(".")[0]}
    for node in ast.walk(ast.parse(source_file(module).read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            names.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert not node.level, f"{module} has a relative import"
            names.update([node.module, *(f"{node.module}.{alias.name}" for alias in node.names)])
    # The top-level package loads the public functions only when they are used.
    return {name for name in names if name.startswith("meshnet.") and source_file(name).exists()}


def reachable_modules(entry_point):
    modules = {entry_point}
    pending = [entry_point]
    while pending:
        new_modules = direct_imports(pending.pop()) - modules
        modules |= new_modules
        pending += new_modules
    return modules


def documented_packages(program):
    (cell,) = re.findall(rf"(?m)^\| `{program}` \|.*\|(.*)\|$", (ROOT / "SECURITY.md").read_text(encoding="utf-8"))
    return set(re.findall(r"`(\w+)`", cell))


@pytest.mark.parametrize("program", ENTRY_POINTS)
def test_a_per_pod_program_has_the_documented_packages_and_no_proxy(program):
    modules = reachable_modules(ENTRY_POINTS[program]) - {"meshnet.compat"}
    if program == "meshnet-cni":
        modules -= SOCKS_MESSAGES
    assert sorted(module for module in modules if module.startswith("meshnet.proxy")) == []
    assert {module.split(".")[1] for module in modules} == documented_packages(program)
