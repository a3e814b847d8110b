"""scripts/release_check.py, on a small repository of its own."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.needs("git", "make"), pytest.mark.slow]
SCRIPT = Path(__file__).parents[2] / "scripts/release_check.py"
TARGETS = ["test", "test-b", "bench-a"]
COMMIT = "git -c user.name=a -c user.email=a@example.org -c commit.gpgsign=false commit -q --allow-empty -m next"


@pytest.fixture
def check(tmp_path, monkeypatch):
    """Return a function that returns the exit code, the targets that ran, and the table. build/TARGET is a script."""
    monkeypatch.chdir(tmp_path)
    recipe = "\techo $@$(PART) >>build/ran; touch build/$@; sh build/$@\n"
    Path("Makefile").write_text("".join(f"{name}:\n{recipe}" for name in ("bench-a", "test", "test-b", "clean")))
    Path(".gitignore").write_text("build\n")
    subprocess.run(["sh", "-ec", f"mkdir build; git init -q; git add .; {COMMIT}"], check=True)

    def run(*options):
        Path("build/ran").write_text("")
        environment = os.environ | {"PART": "-narrowed", "MAKEFLAGS": "i"}
        result = subprocess.run([sys.executable, SCRIPT, *options], capture_output=True, text=True, env=environment)
        rows = [line.split("|") for line in result.stdout.splitlines()[4:]]
        return result.returncode, Path("build/ran").read_text().split(), [row[2].strip() for row in rows]

    return run


def test_it_resumes_with_the_failed_tests_of_the_same_commit(check):
    for name in ("test", "bench-a"):
        Path("build", name).write_text("exit 1")
    assert check() == (1, TARGETS, ["FAILED", "passed", "FAILED"])
    for name in ("test", "bench-a"):
        Path("build", name).unlink()
    assert check() == (0, ["test"], ["passed", "passed", "FAILED"])
    subprocess.run(COMMIT.split(), check=True)
    assert check("--table") == (1, [], ["not run"] * 3)
    assert check("--skip", "test") == (0, TARGETS[1:], ["not run", "passed", "measured"])
    assert check("--only", "clean")[:2] == (2, [])


@pytest.mark.parametrize("change", ["touch new.py", COMMIT], ids=["file", "commit"])
def test_a_result_does_not_count_if_the_checkout_changes(check, change):
    Path("build/test-b").write_text(change)
    assert check() == (1, TARGETS[:2], ["passed", "not run", "not run"])


def test_uncommitted_changes_are_refused(check):
    Path("new.py").touch()
    assert check() == (1, [], [])
