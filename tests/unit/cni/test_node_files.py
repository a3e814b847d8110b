"""Previews and crash safety of file changes."""

from __future__ import annotations

import fcntl
import os
from typing import TYPE_CHECKING

import pytest

from meshnet.cni.install import node_files
from meshnet.cni.install.node_files import (
    CopyPlugin,
    Remove,
    Rename,
    Write,
    directory_digest,
    execute_step,
    format_diff,
    lock_directory,
    version_in_use,
)
from meshnet.core.model.errors import BusyError, NotReady

if TYPE_CHECKING:
    from pathlib import Path


@pytest.fixture
def log(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Record each fsync and rename, in order."""
    events: list[str] = []
    fsync, replace = os.fsync, os.replace

    def recording_fsync(fd: int) -> None:
        events.append(f"sync {os.path.basename(os.readlink(f'/proc/self/fd/{fd}'))}")
        fsync(fd)

    def recording_replace(source: str, target: str) -> None:
        events.append(f"rename to {os.path.basename(target)}")
        replace(source, target)

    monkeypatch.setattr(os, "fsync", recording_fsync)
    monkeypatch.setattr(os, "replace", recording_replace)
    return events


def test_file_is_synced_before_the_rename(tmp_path: Path, log: list[str]) -> None:
    execute_step(Write(f"{tmp_path}/a", "new\n", ""))
    assert log[0].startswith("sync .meshnet-half.")
    assert log[1:] == ["rename to a", f"sync {tmp_path.name}"]
    assert (tmp_path / "a").read_text() == "new\n"
    assert (tmp_path / "a").stat().st_mode & 0o777 == 0o600
    assert os.listdir(tmp_path) == ["a"]


def test_concurrently_modified_file_is_not_overwritten(tmp_path: Path) -> None:
    (tmp_path / "a").write_text("newer")
    for before in ("old", ""):
        with pytest.raises(NotReady, match="modified by another program"):
            execute_step(Write(f"{tmp_path}/a", "ours", "", before))
    assert (tmp_path / "a").read_text() == "newer"


def test_diff_is_shown_except_for_secret_files() -> None:
    lines = format_diff(Write("/n", "a\nc\n", "", "a\nb\n")).splitlines()
    assert lines[:2] == ["--- /n", "+++ /n"] and lines[-2:] == ["-b", "+c"]
    assert format_diff(Write("/n", "a\n", "")).startswith("--- /dev/null\n")
    assert format_diff(Write("/n", "token", "", secret=True)) == ""
    assert format_diff(Remove("/n", "")) == ""


def test_files_links_and_directories_are_removed_and_renamed(tmp_path: Path) -> None:
    (tmp_path / "directory").mkdir()
    (tmp_path / "directory" / "file").touch()
    (tmp_path / "link").symlink_to("directory")
    execute_step(Rename(f"{tmp_path}/link", f"{tmp_path}/other", ""))
    execute_step(Remove(f"{tmp_path}/other", ""))
    assert (tmp_path / "directory" / "file").exists()
    execute_step(Remove(f"{tmp_path}/directory", ""))
    assert os.listdir(tmp_path) == []


def test_symlink_is_switched_after_all_files_are_synced(tmp_path: Path, log: list[str]) -> None:
    build_dir, binaries = tmp_path / "packed", tmp_path / "bin"
    (build_dir / "lib").mkdir(parents=True)
    for name in ("meshnet-cni", "lib/a", "lib/b"):
        (build_dir / name).write_text(name)
    (build_dir / "missing").symlink_to("nowhere")
    execute_step(CopyPlugin(str(build_dir), str(binaries), ""))
    version = version_in_use(str(binaries))
    switch_index = log.index("rename to meshnet-cni")
    assert set(log[:switch_index]) == {f"sync {name}" for name in ("meshnet-cni", "lib", "a", "b", version)}
    assert log[switch_index + 1 :] == ["sync bin"]
    assert directory_digest(f"{binaries}/{version}") == directory_digest(str(build_dir))
    assert (binaries / "meshnet-cni").read_text() == "meshnet-cni"


def test_foreign_symlink_has_no_version(tmp_path: Path) -> None:
    assert version_in_use(str(tmp_path)) == ""
    (tmp_path / "meshnet-cni").symlink_to("/usr/bin/meshnet-cni")
    assert version_in_use(str(tmp_path)) == ""


def test_digest_covers_names_contents_symlinks_and_executable_bits(tmp_path: Path) -> None:
    path, link = tmp_path / "a", tmp_path / "link"
    path.write_text("one")
    link.symlink_to("a")
    digests = {directory_digest(str(tmp_path))}
    path.write_text("two")
    digests.add(directory_digest(str(tmp_path)))
    path.chmod(0o755)
    digests.add(directory_digest(str(tmp_path)))
    path.rename(tmp_path / "b")
    digests.add(directory_digest(str(tmp_path)))
    link.unlink()
    link.symlink_to("b")
    digests.add(directory_digest(str(tmp_path)))
    assert len(digests) == 5


def test_one_installer_at_a_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_files, "LOCK_TIMEOUT_SECONDS", 0.01)
    fd = os.open(tmp_path, os.O_RDONLY)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX)
        with pytest.raises(BusyError, match="another program"), lock_directory(str(tmp_path)):
            pass
    finally:
        os.close(fd)
    with lock_directory(str(tmp_path)), lock_directory(f"{tmp_path}/none"):
        pass


def test_a_secret_never_follows_a_link(tmp_path):
    (tmp_path / "public").touch()
    (tmp_path / "kubeconfig").symlink_to("public")
    execute_step(Write(f"{tmp_path}/kubeconfig", "token", "", secret=True))
    assert (tmp_path / "public").read_text() == ""


def test_the_text_is_written_before_it_is_synced(tmp_path, monkeypatch):
    sizes = []
    monkeypatch.setattr(os, "fsync", lambda fd: sizes.append(os.fstat(fd).st_size))
    execute_step(Write(f"{tmp_path}/a", "new", ""))
    assert sizes[0] == len("new")


def test_a_rename_is_synced(tmp_path, log):
    (tmp_path / "a").touch()
    execute_step(Rename(f"{tmp_path}/a", f"{tmp_path}/b", ""))
    assert log == ["rename to b", f"sync {tmp_path.name}"]
