"""Run every test-* and bench* target of the Makefile on the current commit, and print one table.

Results and logs are kept in build/release-check/COMMIT. Another run continues with the tests that haven't passed and
the benchmarks that haven't run. The exit code is 1 unless every selected test has passed.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

TARGET = re.compile(r"(?m)^((?:test|bench)(?:-[\w-]+)?):")
NARROWING_VARIABLES = ("MAKEFLAGS", "MAKEOVERRIDES", "PYTEST_ADDOPTS")


class Run(NamedTuple):
    has_passed: bool
    seconds: float


def main() -> int:
    makefile = Path("Makefile").read_text()
    targets = sorted(dict.fromkeys(TARGET.findall(makefile)), key=is_benchmark)
    parser = argparse.ArgumentParser(description=__doc__)
    for flag, text in (("--only", "run only these targets"), ("--skip", "leave these targets out")):
        parser.add_argument(flag, nargs="+", choices=targets, default=[], metavar="TARGET", help=text)
    parser.add_argument("--table", action="store_true", help="print the results so far, and run nothing")
    options = parser.parse_args()
    selected = [one for one in options.only or targets if one not in options.skip]
    commit = clean_commit()
    folder = Path("build/release-check", commit)
    folder.mkdir(parents=True, exist_ok=True)
    try:
        for target in () if options.table else selected:
            if not is_done(folder, target):
                run_target(folder, target, plain_environment(makefile))
    finally:
        print(f"Commit {commit}, with its logs in {folder}\n\n{table(folder, targets)}")
    return int(not all(is_done(folder, target) for target in selected))


def is_benchmark(target: str) -> bool:
    return target.startswith("bench")


def is_done(folder: Path, target: str) -> bool:
    """Return whether a target needs no further run. A benchmark is not repeated until its figures look better."""
    runs = read_runs(folder, target)
    return bool(runs) and (is_benchmark(target) or runs[-1].has_passed)


def clean_commit() -> str:
    """Return the current commit. Exit if the files differ from it."""
    if changes := git("status", "--porcelain", "--untracked-files=normal"):
        sys.exit(f"release-check: a result counts only for a commit, so commit or remove these first:\n{changes}")
    return git("rev-parse", "HEAD")


def git(*arguments: str) -> str:
    result = subprocess.run(["git", *arguments], capture_output=True, text=True, check=False)
    if result.returncode:
        sys.exit(f"release-check: needs a git checkout: {result.stderr.strip()}")
    return result.stdout.rstrip()


def plain_environment(makefile: str) -> dict[str, str]:
    """Return the environment without the variables that would select only a part of a target, such as KERNELS."""
    selecting = {*NARROWING_VARIABLES, *re.findall(r"\$\(([A-Z_]+)", makefile)} - {"WORKERS", "PATH", "HOME"}
    return {name: value for name, value in os.environ.items() if name not in selecting}


def run_target(folder: Path, target: str, environment: dict[str, str]) -> None:
    runs, start = read_runs(folder, target), time.monotonic()
    path = folder / f"{target}.{len(runs) + 1}.log"
    print(f"make {target} >{path}", file=sys.stderr, flush=True)
    with path.open("w") as log:
        code = subprocess.call(["make", target], stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment)
    if clean_commit() != folder.name:
        sys.exit(f"release-check: the commit changed during {target}, so its result doesn't count")
    draft = folder / f"{target}.new"
    draft.write_text(json.dumps([*runs, Run(code == 0, time.monotonic() - start)]))
    draft.replace(folder / f"{target}.json")


def read_runs(folder: Path, target: str) -> list[Run]:
    try:
        return [Run(*entry) for entry in json.loads((folder / f"{target}.json").read_text())]
    except (FileNotFoundError, ValueError, TypeError):
        return []


def table(folder: Path, targets: list[str]) -> str:
    rows = [("Target", "Result", "Minutes", "Runs"), ("---",) * 4]
    for target in targets:
        if runs := read_runs(folder, target):
            success = "measured" if is_benchmark(target) else "passed"
            result = success if runs[-1].has_passed else "FAILED"
            rows.append((target, result, f"{runs[-1].seconds / 60:.1f}", str(len(runs))))
        else:
            rows.append((target, "not run", "", ""))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join(f"| {' | '.join(map(str.ljust, row, widths))} |" for row in rows)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
