"""Run every test-* and bench* target of the Makefile on the current commit, and print one table.

The long targets get fewer seeds, guests and systems, and run side by side. Results and logs are kept in
build/release-check. Another run continues with the targets that haven't passed. After a commit that changes only the
manual, only test and test-docs run again. The exit code is 1 unless every selected target has passed. A benchmark
passes if it measures, even if it misses its budget.

Some other targets read single pages. Run test-fresh yourself after changing the README's commands, test-slow for the
pages on gateways and profiles, test-run for the relay, test-containers for containers, and test-cluster for the CNI
plugin and inject. Take figures for the manual from the benchmarks' own targets, which run more rounds.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

RESULTS = Path("build/release-check")
TARGET = re.compile(r"(?m)^((?:test|bench)(?:-[\w-]+)?):")
NARROWING_VARIABLES = ("MAKEFLAGS", "MAKEOVERRIDES", "PYTEST_ADDOPTS", "ONE_IN")
MANUAL = re.compile(r"[^/]+\.md|docs/.+\.md|docs/images/.+|mkdocs\.yml")
"""The example files in docs don't count, because many tests run them."""
READING_THE_MANUAL = ("test", "test-docs")

REDUCED = {
    "test-slow": "SLOW=--ignore tests/netns/guides --ignore tests/unit/docs",  # test-docs runs these
    "test-long": "LONG=-m long --one-in 6",
    "test-load": "LOAD=--count 20000",
    "test-leaks": "COUNT=2000",
    "test-fresh": "FRESH=--system 13 --folder root",
    "test-package": "PACKAGE=--system 11 --system 13",
    "test-run": "RUN=--system 12",
    "test-hosts": "HOSTS=-k '[12'",
    "test-kernels": "KERNELS=5.10 arm64",  # CI boots 6.1
    "bench": "BENCH=--rounds 7",
    "bench-datapath": "BENCH=--rounds 2",
    "bench-lists": "BENCH=--rounds 1",
    "bench-proxy": "BENCH=--rounds 1",
    "bench-rules": "BENCH=--rounds 1",
    "bench-watch": "BENCH=--rounds 2",
}
"""An argument for make. test-cluster is never reduced, because the weekly workflow can't run it."""

LANES = (
    ("test-kernels", "test-containers"),  # a guest uses one core
    ("test-package", "test-hosts", "test-run", "test-fresh"),  # these share dist and the cache of systems
    ("test-slow", "test-docs", "test-long", "test-load", "test-leaks", "test-cluster", "test-networks", "test-istio"),
)
"""The lanes run side by side. Other tests run alone before them, and the benchmarks after them."""

PREFIXES = {"test-kernels": ("nice", "-n", "-10")}
"""A guest is one thread and the longest job, so it would end last if it shared its core with the other lanes."""


class Run(NamedTuple):
    has_passed: bool
    seconds: float
    commit: str
    over_budget: str


class CheckoutChanged(Exception):
    pass


def main() -> int:
    makefile = Path("Makefile").read_text()
    targets = sorted(dict.fromkeys(TARGET.findall(makefile)), key=is_benchmark)
    parser = argparse.ArgumentParser(description=__doc__)
    for flag, text in (("--only", "run only these targets"), ("--skip", "leave these targets out")):
        parser.add_argument(flag, nargs="+", choices=targets, default=[], metavar="TARGET", help=text)
    parser.add_argument("--table", action="store_true", help="print the results so far, and run nothing")
    options = parser.parse_args()
    selected = [one for one in targets if one in (options.only or targets) and one not in options.skip]
    check = Check(clean_commit(), plain_environment(makefile))
    try:
        if not options.table and (pending := [target for target in selected if not check.has_passed(target)]):
            check.run_all(pending)
    except CheckoutChanged as error:
        sys.exit(f"release-check: the checkout changed during {error}, so its result doesn't count")
    finally:
        print(f"Commit {check.commit}, with its logs in {check.folder}\n\n{check.table(targets)}")
    return int(not all(map(check.has_passed, selected)))


def is_benchmark(target: str) -> bool:
    return target.startswith("bench")


@dataclass
class Check:
    """The results that count for one commit."""

    commit: str
    environment: dict[str, str]
    stopping: threading.Event = field(default_factory=threading.Event)

    def __post_init__(self) -> None:
        self.folder = RESULTS / code_digest(self.commit)
        self.folder.mkdir(parents=True, exist_ok=True)

    def runs(self, target: str) -> list[Run]:
        try:
            return [Run(*entry) for entry in json.loads((self.folder / f"{target}.json").read_text())]
        except (FileNotFoundError, ValueError, TypeError):
            return []

    def result(self, target: str) -> Run | None:
        """Return the last run that counts."""
        runs = [run for run in self.runs(target) if run.commit == self.commit or target not in READING_THE_MANUAL]
        return runs[-1] if runs else None

    def has_passed(self, target: str) -> bool:
        return bool((result := self.result(target)) and result.has_passed)

    def run_all(self, targets: list[str]) -> None:
        # Install the Python packages first, because pip would replace meshnet while another lane uses it.
        if subprocess.call(["make", "setup"], stdout=sys.stderr, env=self.environment):
            sys.exit("release-check: make setup failed")
        lanes = [[target for target in lane if target in targets] for lane in LANES]
        alone = [target for target in targets if not any(target in lane for lane in lanes)]
        self.run_in_turn([target for target in alone if not is_benchmark(target)])
        with ThreadPoolExecutor(len(lanes)) as pool:
            try:
                list(pool.map(self.run_in_turn, lanes))
            except BaseException:  # Ctrl-C reaches only this thread
                self.stopping.set()
                raise
        self.run_in_turn([target for target in alone if is_benchmark(target)])

    def run_in_turn(self, targets: list[str]) -> None:
        for target in targets:
            if not self.stopping.is_set():
                self.run_target(target)

    def run_target(self, target: str) -> None:
        runs, start = self.runs(target), time.monotonic()
        path = self.folder / f"{target}.{len(runs) + 1}.log"
        argv = [*PREFIXES.get(target, ()), "make", target, *([REDUCED[target]] if target in REDUCED else [])]
        print(f"{shlex.join(argv)} >{path}", file=sys.stderr, flush=True)
        with path.open("w") as log:
            code = subprocess.call(argv, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=self.environment)
        if code == -signal.SIGINT:  # make may end before the main thread sees Ctrl-C
            self.stopping.set()
        if self.stopping.is_set():
            return
        if uncommitted_changes() or git("rev-parse", "HEAD") != self.commit:
            raise CheckoutChanged(target)
        over_budget = "".join(re.findall(r"(?m)^Over budget: (.*)", path.read_text(errors="replace")))
        draft = self.folder / f"{target}.new"
        draft.write_text(json.dumps([*runs, Run(code == 0, time.monotonic() - start, self.commit, over_budget)]))
        draft.replace(self.folder / f"{target}.json")

    def table(self, targets: list[str]) -> str:
        rows = [("Target", "Result", "Minutes", "Runs", "Commit", "Over budget"), ("---",) * 6]
        for target in targets:
            if run := self.result(target):
                success = "measured" if is_benchmark(target) else "passed"
                figures = f"{run.seconds / 60:.1f}", str(len(self.runs(target)))
                rows.append(
                    (target, success if run.has_passed else "FAILED", *figures, run.commit[:8], run.over_budget)
                )
            else:
                rows.append((target, "not run", "", "", "", ""))
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        return "\n".join(f"| {' | '.join(map(str.ljust, row, widths))} |" for row in rows)


def code_digest(commit: str) -> str:
    """Return a digest of the commit's files without the manual."""
    entries = git("ls-tree", "-r", "-z", commit).split("\0")
    code = [entry for entry in entries if not MANUAL.fullmatch(entry.partition("\t")[2])]
    return hashlib.sha256("\0".join(code).encode()).hexdigest()[:16]


def uncommitted_changes() -> str:
    return git("status", "--porcelain", "--untracked-files=normal")


def clean_commit() -> str:
    """Return the current commit. Exit if the files differ from it."""
    if changes := uncommitted_changes():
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


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
