from types import SimpleNamespace

import pytest

from meshnet.core.kernel import netns_life
from meshnet.host import store
from tests.unit.service.fakes import Clock


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def namespace(tmp_path, monkeypatch):
    """Stands for a namespace whose files are in a temporary /run/meshnet."""
    (tmp_path / "run").mkdir(0o700)
    monkeypatch.setattr(store, "DIRECTORY", tmp_path / "run" / "specs")
    monkeypatch.setattr(netns_life, "cookie", lambda namespace: namespace.cookie)
    return SimpleNamespace(device=4, inode=7, cookie=1)
