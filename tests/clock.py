"""Fake the clock for a test, but not for the threads that earlier tests have left running."""

import threading
import time


def patch_time(monkeypatch, name, fake):
    """Replace a function of the ``time`` module, such as "sleep", in the calling thread only."""
    real, thread = getattr(time, name), threading.get_ident()
    monkeypatch.setattr(time, name, lambda *args: (fake if threading.get_ident() == thread else real)(*args))
