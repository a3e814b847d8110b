"""Who excludes whom, what is left in the folder, and when there is no lock."""

from __future__ import annotations

import fcntl
import os
import threading

import pytest

from meshnet.kernel import locks
from meshnet.kernel.locks import NamespaceLock
from meshnet.kernel.netns import namespace_ref, open_namespace
from meshnet.model.errors import BusyError, ToolError


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    path = tmp_path / "meshnet" / "locks"
    monkeypatch.setattr(locks, "LOCK_DIRECTORIES", (str(path.parent), str(path)))
    return path


@pytest.fixture
def namespace():
    with open_namespace() as own:
        yield own


def test_the_same_namespace_under_another_name_is_locked_too(namespace, folder):
    with open_namespace(namespace_ref("/proc/self/ns/net")) as same:
        with (
            NamespaceLock(namespace),
            pytest.raises(BusyError, match="another meshnet process"),
            NamespaceLock(same, 0.05),
        ):
            pass
        with NamespaceLock(same, 0.05) as lock:
            assert lock.warning == ""
    assert os.listdir(folder) == []


def test_threads_exclude_each_other(namespace):
    outcomes = []

    def other():
        try:
            with NamespaceLock(namespace, 0.05):
                outcomes.append("locked")
        except BusyError:
            outcomes.append("busy")

    with NamespaceLock(namespace):
        thread = threading.Thread(target=other)
        thread.start()
        thread.join()
    assert outcomes == ["busy"]


def test_a_lock_on_the_namespace_itself_is_ignored(namespace):
    """Every process in a pod can take one."""
    with open("/proc/self/ns/net") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        with NamespaceLock(namespace, 0.05):
            pass


def test_many_threads_are_never_inside_at_once(namespace):
    """Each of them removes the file that others are waiting for."""
    inside, most = [], []

    def work():
        for _ in range(30):
            with NamespaceLock(namespace, 30):
                inside.append(1)
                most.append(len(inside))
                inside.pop()

    threads = [threading.Thread(target=work) for _ in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert (len(most), max(most)) == (180, 1)


def test_files_of_killed_processes_are_removed_unless_a_tool_still_holds_them(namespace, folder):
    folder.mkdir(parents=True, mode=0o700)
    folder.parent.chmod(0o700)
    (folder / "4.100").touch()
    (folder / "4.200").touch()
    with open(folder / "4.200") as tool:
        fcntl.flock(tool, fcntl.LOCK_EX)
        with NamespaceLock(namespace):
            pass
    assert os.listdir(folder) == ["4.200"]


def test_a_folder_that_is_cleared_meanwhile(namespace, folder):
    with NamespaceLock(namespace):
        for name in os.listdir(folder):
            (folder / name).unlink()


@pytest.mark.parametrize("trouble", ["no /run", "writable by others", "a link"])
def test_without_a_folder_of_root_s_own_there_is_no_lock(namespace, folder, monkeypatch, tmp_path, trouble):
    if trouble == "no /run":
        monkeypatch.setattr(locks, "LOCK_DIRECTORIES", (f"{tmp_path}/run/meshnet", f"{tmp_path}/run/meshnet/locks"))
    elif trouble == "writable by others":
        folder.parent.mkdir()
        folder.parent.chmod(0o777)
    else:
        folder.parent.symlink_to("/")
    before = len(os.listdir("/proc/self/fd"))
    with NamespaceLock(namespace, 0.05) as one, NamespaceLock(namespace, 0.05):
        assert one.warning.startswith("no lock: ")
    assert len(os.listdir("/proc/self/fd")) == before


def test_a_full_disk_is_an_error(namespace, monkeypatch):
    def refuse(*_, **__):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(locks, "_open_folder", refuse)
    with pytest.raises(ToolError, match="No space left"), NamespaceLock(namespace):
        pass
