import time

import pytest


@pytest.fixture
def skip_time(monkeypatch):
    """Return a function that moves the clock forward by some seconds."""
    skipped, monotonic = [], time.monotonic
    monkeypatch.setattr(time, "monotonic", lambda: monotonic() + sum(skipped))
    return skipped.append
