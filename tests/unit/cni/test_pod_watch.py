"""An idle node lists its pods once."""

from queue import Queue

import pytest

from meshnet.cni.agent import pod_watch
from meshnet.core.model.errors import ApiError
from tests.waiting import wait_until


def pod(name, version="1"):
    return {"metadata": {"namespace": "shop", "name": name, "resourceVersion": version}}


class StubApi:
    """A watch yields what is put in ``queue``. None ends the request, and an exception is raised."""

    def __init__(self):
        self.queue = Queue()
        self.requests = []

    def list_pods_with_version(self, node):
        self.requests.append("list")
        return [pod("listed")], "1"

    def events(self, path, seconds, only_metadata):
        self.requests.append(path.rpartition("=")[2])
        for event in iter(self.queue.get, None):
            if isinstance(event, Exception):
                raise event
            yield event


@pytest.fixture
def api(monkeypatch):
    api = StubApi()
    monkeypatch.setattr(pod_watch, "Api", lambda *_, **__: api)
    yield api
    api.queue.put(OSError("the test has ended"))


def names(watch):
    return [pod["metadata"]["name"] for pod in watch.list_pods("credentials", "here")]


def test_changes_arrive_and_a_renewed_watch_continues_without_a_list(api, monkeypatch):
    monkeypatch.setattr(pod_watch, "watch_seconds", lambda: 0)
    watch = pod_watch.PodWatch()
    assert names(watch) == ["listed"]
    api.queue.put({"type": "ADDED", "object": pod("new", "2")})
    api.queue.put({"type": "DELETED", "object": pod("listed", "3")})
    api.queue.put({"type": "BOOKMARK", "object": {"metadata": {"resourceVersion": "9"}}})
    api.queue.put(None)
    wait_until(lambda: len(api.requests) == 3)
    assert names(watch) == ["new"]
    assert api.requests == ["list", "1", "9"]


@pytest.mark.parametrize("ending", [None, OSError("reset"), ApiError(403, "no"), {"type": "ERROR", "object": {}}])
def test_only_the_next_round_reconnects_after_a_broken_watch(api, ending):
    watch = pod_watch.PodWatch()
    names(watch)
    api.queue.put({"type": "ADDED", "object": pod("deleted meanwhile")})
    api.queue.put(ending)
    watch._thread.join(60)
    assert api.requests == ["list", "1"]
    assert names(watch) == ["listed"]
    assert api.requests.count("list") == 2
