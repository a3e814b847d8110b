"""scripts/release_check.py, on a small repository of its own."""

import os
import signal
import sys
from pathlib import Path

import pytest

from tests.running import run_command

pytestmark = [pytest.mark.needs("git", "make"), pytest.mark.slow]
SCRIPT = Path(__file__).parents[2] / "scripts/release_check.py"
TARGETS = ["test", "test-b", "test-kernels", "test-leaks", "bench-a"]
PASSED = ["passed"] * 4 + ["measured"]
COMMIT = "git -c user.name=a -c user.email=a@example.org -c commit.gpgsign=false commit -q --allow-empty -m next"


@pytest.fixture
def check(tmp_path, monkeypatch):
    """Return a function that returns the exit code, the targets that ran, and the table. build/TARGET is a script."""
    monkeypatch.chdir(tmp_path)
    recipe = "\techo $@$(PART) >>build/ran; touch build/$@; sh build/$@ $(KERNELS)\n"
    rules = (f"{name}:\n{recipe}" for name in ("bench-a", *TARGETS[:-1], "clean"))
    Path("Makefile").write_text("setup:\n" + "".join(rules))
    Path(".gitignore").write_text("build\n")
    run_command(["sh", "-ec", f"mkdir build; git init -q; git add .; {COMMIT}"], check=True)

    def run(*options):
        Path("build/ran").write_text("")
        environment = os.environ | {"PART": "-narrowed", "MAKEFLAGS": "i"}
        result = run_command([sys.executable, SCRIPT, *options], env=environment)
        rows = [line.split("|") for line in result.stdout.splitlines()[4:]]
        ran = sorted(Path("build/ran").read_text().split(), key=TARGETS.index)
        return result.returncode, ran, [f"{row[2].strip()} {row[6].strip()}".strip() for row in rows]

    return run


def commit_file(name):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).touch()
    run_command(["sh", "-ec", f"git add .; {COMMIT}"], check=True)


def test_it_resumes_with_the_failed_targets_of_the_same_code(check):
    for name in ("test", "bench-a"):
        Path("build", name).write_text("exit 1")
    assert check() == (1, TARGETS, ["FAILED", *PASSED[1:-1], "FAILED"])
    Path("build/test").unlink()
    assert check() == (1, ["test", "bench-a"], [*PASSED[:-1], "FAILED"])
    Path("build/bench-a").unlink()
    assert check() == (0, ["bench-a"], PASSED)
    commit_file("docs/examples/spec.yaml")
    assert check("--table") == (1, [], ["not run"] * 5)
    assert check("--skip", "test") == (0, TARGETS[1:], ["not run", *PASSED[1:]])
    assert check("--only", "clean")[:2] == (2, [])


def test_a_change_of_the_manual_repeats_only_the_tests_that_read_it(check):
    check()
    for name in ("README.md", "docs/guides/new.md"):
        commit_file(name)
        assert check() == (0, ["test"], PASSED)


def test_a_missed_budget_is_reported(check):
    Path("build/bench-a").write_text("echo Over budget: lists")
    assert check() == (0, TARGETS, [*PASSED[:-1], "measured lists"])


def test_lanes_run_side_by_side_with_reduced_selections(check):
    meet = "touch build/{}; timeout 120 sh -c 'until [ -e build/{} ]; do sleep 0.05; done'"
    Path("build/test-kernels").write_text('[ "$1" = 5.10 ] && ' + meet.format("one", "two"))
    Path("build/test-leaks").write_text(meet.format("two", "one"))
    Path("build/bench-a").write_text("ls build/release-check/*/test-kernels.json build/release-check/*/test-leaks.json")
    assert check() == (0, TARGETS, PASSED)


@pytest.mark.parametrize("change", ["touch new.py", COMMIT], ids=["file", "commit"])
def test_a_result_does_not_count_if_the_checkout_changes(check, change):
    Path("build/test-b").write_text(change)
    assert check() == (1, TARGETS[:2], ["passed", *["not run"] * 4])


def test_uncommitted_changes_are_refused(check):
    Path("new.py").touch()
    assert check() == (1, [], [])


def test_no_target_starts_after_an_interrupted_one(check):
    # If the recipe ends just as the signal arrives, make fails in wait() instead of dying of the signal.
    interrupted = "test-b:\n\tkill -INT $$PPID; sleep 1\n"
    Path("Makefile").write_text(Path("Makefile").read_text().replace("test-b:\n", interrupted))
    commit_file("Makefile")
    # A background job ignores SIGINT, and its children would inherit that.
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        assert check() == (1, ["test"], ["passed", *["not run"] * 4])
    finally:
        signal.signal(signal.SIGINT, previous)
