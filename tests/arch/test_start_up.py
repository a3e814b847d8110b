"""Pin the external modules that ``meshnet-init`` imports, because each one slows down every pod's start-up."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from meshnet.kernel import links, netns
from tests.sweep import fresh_name

if TYPE_CHECKING:
    from collections.abc import Iterator

ROOT = Path(__file__).resolve().parents[2]

EXPECTED_MODULES = {
    *("__future__", "gc"),
    *("errno", "fcntl", "pwd", "select"),
    *("_struct", "_socket", "_operator"),
}
"""The complete list. Measure the cost before adding a module."""

SLOW_MODULES = {
    *("os", "struct"),
    *("click", "yaml", "pyroute2", "scapy", "pydantic"),
    *("json", "re", "enum", "typing", "dataclasses", "subprocess", "socket", "ctypes", "argparse", "logging"),
}

SCRIPT = f"""\
import posix, sys
before, real_exit = set(sys.modules), posix._exit
def report(code):
    print("loaded:", *(set(sys.modules) - before), file=sys.stderr, flush=True)
    real_exit(code)
posix._exit = report
import gc; gc.disable()
sys.path += [{str(ROOT)!r}]
from meshnet.cli.init import run; run()
"""
"""The launcher's code, preceded by a hook that prints the imported modules on exit."""


@pytest.fixture
def name() -> Iterator[str]:
    name = fresh_name()
    netns.create(name)
    with netns.open_namespace(netns.namespace_ref(name)) as namespace:
        links.bring_up(namespace, "lo")
    yield name
    netns.delete(name)


def imported_modules(name: str, *args: str) -> set[str]:
    argv = ("ip", "netns", "exec", name, sys.executable, "-I", "-S", "-c", SCRIPT, *args)
    result = subprocess.run(argv, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 0, result.stderr
    (line,) = [line for line in result.stderr.splitlines() if line.startswith("loaded: ")]
    return {module for module in line.split()[1:] if module.partition(".")[0] != "meshnet"}


@pytest.mark.parametrize("profile", ["istio", "meshnet"])
@pytest.mark.parametrize("mode", ["REDIRECT", "TPROXY"])
def test_init_imports_exactly_the_expected_modules(name: str, profile: str, mode: str) -> None:
    args = ("-m", mode, "-i", "*", "-b", "*", "-d", "15090,15021,15020", "--dual-stack", "--profile", profile)
    fresh, again = imported_modules(name, *args), imported_modules(name, *args)
    assert not (fresh | again) & SLOW_MODULES
    assert fresh == EXPECTED_MODULES
    assert again == EXPECTED_MODULES


def test_script_matches_the_real_launcher() -> None:
    text = (ROOT / "scripts" / "bin" / "meshnet-init").read_text()
    assert "-I -S -c" in text
    assert "import gc, sys; gc.disable()" in text
    assert "from meshnet.cli.init import run; run()" in text
