"""Measure processes, and install the checkout and the last release so that they start in the same way."""

import compileall
import os
import resource
import shutil
import subprocess
import sys
import sysconfig
import time
import venv
from pathlib import Path
from typing import NamedTuple

from tests.package_copy import copy_package

ROOT = Path(__file__).resolve().parents[2]
RELEASE, RELEASE_COMMIT = "0.9.0", "cc806221"
PARTS = ("meshnet", "scripts/bin")


class Timing(NamedTuple):
    wall_ms: float
    cpu_ms: float


def time_command(*argv: str | Path, stdin: str = "", expect: str = "", **variables: str) -> Timing:
    """Time a command and its children. Exit if it fails, or if its output lacks ``expect``."""
    env = os.environ | variables
    cpu_start, start = _children_cpu_seconds(), time.perf_counter()
    # No timeout: subprocess would then poll for the exit, which adds milliseconds.
    result = subprocess.run(argv, input=stdin, capture_output=True, text=True, env=env, check=False)
    timing = Timing((time.perf_counter() - start) * 1e3, (_children_cpu_seconds() - cpu_start) * 1e3)
    output = result.stdout + result.stderr
    if result.returncode or expect not in output:
        sys.exit(f"bench: unexpected result of {' '.join(map(str, argv))} (exit code {result.returncode}):\n{output}")
    return timing


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of all threads of a running process."""
    return sum(int(path.read_text().split()[0]) for path in Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1e9


def status_kib(pid: int, field: str = "VmRSS") -> int:
    """Return a size from the status of a process, by default its resident memory."""
    return int(Path(f"/proc/{pid}/status").read_text().partition(f"{field}:")[2].split()[0])


def install_release(directory: Path, release: str = RELEASE, commit: str = RELEASE_COMMIT) -> Path:
    """Install a release from git's history into a new directory, and return its bin directory."""
    if not shutil.which("git"):
        sys.exit(f"bench: git is needed to compare with {release}")
    archive = subprocess.run(("git", "archive", commit, *PARTS), cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        sys.exit(
            f"bench: cannot get {release} (commit {commit}) from git: {archive.stderr.decode().strip()}\n"
            "Use a clone with the whole history. In a shallow clone, run: git fetch --unshallow"
        )
    directory.mkdir()
    subprocess.run(("tar", "-x", "-C", directory), input=archive.stdout, check=True)
    return _install(directory)


def install_checkout(directory: Path) -> Path:
    for part in PARTS:
        copy_package(ROOT / part, directory / part)
    return _install(directory)


def _install(directory: Path) -> Path:
    """Lay the sources out like an installed wheel. The dependencies come from the running environment."""
    venv.create(directory, symlinks=True)
    (site_dir,) = directory.glob("lib/python3*/site-packages")
    (site_dir / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    compileall.compile_dir((directory / "meshnet").rename(site_dir / "meshnet"), quiet=1)
    return shutil.copytree(directory / "scripts/bin", directory / "bin", dirs_exist_ok=True)


def _children_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
