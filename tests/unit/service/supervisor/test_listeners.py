import io

import pytest

from meshnet.core.model.errors import ToolError
from meshnet.service.supervisor.listeners import ListenerSet


@pytest.fixture
def missing():
    return {"c"}


@pytest.fixture
def listeners(clock, missing):
    def open_sockets(key):
        if key in missing:
            raise ToolError(f"no {key}")
        return [io.BytesIO()]

    listeners = ListenerSet(open_sockets, clock)
    listeners.want("ab")
    assert listeners.open_missing()
    return listeners


def test_each_listener_is_kept_closed_or_opened_on_its_own(listeners):
    kept, dropped = listeners.sockets
    assert listeners.want("cad") == ["b"]
    assert listeners.open_missing()
    assert list(listeners.by_key) == ["a", "d"] and listeners.by_key["a"] == [kept]
    assert dropped.closed and not kept.closed
    with pytest.raises(ToolError, match="no c"):
        listeners.require_all()


def test_a_missing_listener_opens_after_a_pause(listeners, missing, clock):
    listeners.want("abc")
    assert not listeners.open_missing()
    missing.clear()
    listeners.want("abc")
    assert not listeners.open_missing()
    clock.now += 0.25
    assert listeners.open_missing() and not listeners.errors


def test_a_listener_that_is_no_longer_wanted_is_not_missing(listeners):
    listeners.want("abc")
    listeners.open_missing()
    listeners.want("ab")
    assert not listeners.errors


def test_closed_listeners_open_again(listeners):
    listeners.close()
    listeners.want("ab")
    assert listeners.open_missing() and len(listeners.sockets) == 2
