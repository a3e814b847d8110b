from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from meshnet.cni.install import installer
from meshnet.cni.plugin import traffic
from tests.cni.api import FakeApi, injected_pod

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture
def api() -> Iterator[FakeApi]:
    """An API that has one pod, shop/web."""
    server = FakeApi()
    server.put(injected_pod())
    yield server
    server.close()


@pytest.fixture(autouse=True)
def _no_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the uninstaller's wait for the container runtime, since these tests have none."""
    monkeypatch.setattr(installer, "RUNTIME_RELOAD_SECONDS", 0)


@pytest.fixture(autouse=True)
def _no_simulation(monkeypatch: pytest.MonkeyPatch) -> None:
    """Rules are placeholders here. tests/cni simulates real ones."""
    monkeypatch.setattr(traffic, "treats_traffic_differently", lambda *_: True)
