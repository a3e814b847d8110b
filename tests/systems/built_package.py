"""The Debian package that `make deb` built, a newer version of it, and that of an earlier release."""

from __future__ import annotations

import re
import subprocess
import tempfile
from pathlib import Path

DIST = Path(__file__).resolve().parents[2] / "dist"


def built_package() -> Path:
    """Return the package that `make deb` built last."""
    return max(DIST.glob("meshnet_*.deb"), key=lambda path: path.stat().st_mtime)


def released_package(commit: str, cache: Path) -> Path:
    """Return the package of a release, which is built once from the repository's history."""
    source = cache / f"release-{commit}"
    if not (source / "built").exists():
        source.mkdir(parents=True, exist_ok=True)
        archive = subprocess.check_output(["git", "-C", DIST.parent, "archive", commit])
        subprocess.run(["tar", "-C", source, "-x"], input=archive, check=True)
        subprocess.run(["make", "-C", source, "deb"], check=True, timeout=1800)
        (source / "dist").rename(source / "built")
    return next(source.glob("built/*.deb"))


def build_next_version(target: Path) -> None:
    """Build a copy of the package with a higher version, to upgrade to."""
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory, "root")
        subprocess.run(["dpkg-deb", "--raw-extract", built_package(), root], check=True)
        control = root / "DEBIAN/control"
        control.write_text(re.sub(r"(?m)^Version: .*", r"\g<0>+next", control.read_text()))
        subprocess.run(["dpkg-deb", "-Znone", "--build", root, target], check=True, stdout=subprocess.DEVNULL)
