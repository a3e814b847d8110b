from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from meshnet.cni.install import installer
from meshnet.cni.plugin import traffic
from meshnet.judge import untouched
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

    def find_drift(session, spec, _is_starting=False):
        return traffic.Drift(list(session.changes(spec).differences), session.diversion)

    monkeypatch.setattr(traffic, "find_drift", find_drift)
    monkeypatch.setattr(untouched, "is_untouched", lambda session, spec: not find_drift(session, spec))
