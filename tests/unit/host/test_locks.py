import os

import pytest

from meshnet.core.kernel.netns import open_namespace
from meshnet.core.kernel.process.fork import fork
from meshnet.host import locks


@pytest.mark.parametrize("hold", [locks.only_watcher, lambda namespace: locks.only_supervisor(namespace, "site")])
def test_a_child_of_a_killed_supervisor_does_not_hold_its_lock(hold, tmp_path, monkeypatch):
    monkeypatch.setattr(locks, "LOCK_DIRECTORIES", (str(tmp_path),))
    release, keep_child = os.pipe()
    started, announce = os.pipe()

    def linger():
        os.close(keep_child)
        os.write(announce, b"x")
        os.read(release, 1)

    def supervise():
        with hold(namespace):
            fork(linger)
            os._exit(0)

    with open_namespace() as namespace, open(keep_child), open(release), open(started), open(announce):
        os.waitpid(fork(supervise), 0)
        os.read(started, 1)
        assert len(list(tmp_path.iterdir())) == 1
        with hold(namespace):
            pass
        assert not list(tmp_path.iterdir())
