"""Keeps a node's pods in memory, so that an idle node asks the API server for nothing.

The pods are listed once, and a watch then follows their changes. If the watch breaks, the next round lists them again.
Each node has its own rhythm of rounds, so they don't all return at the same moment after an outage.
"""

from __future__ import annotations

import threading
import time
from typing import Any

from meshnet.cni.agent.backoff import watch_seconds
from meshnet.cni.kubernetes import Api, pods_path
from meshnet.core.kernel import debug
from meshnet.core.model.errors import ApiError, MeshnetError

Pod = dict[str, Any]


class PodWatch:
    """Answers ``list_pods`` from a watch. Without the right to watch pods, each call lists them."""

    def __init__(self) -> None:
        self._pods: dict[str, Pod] = {}
        self._thread: threading.Thread | None = None

    def list_pods(self, credentials: str, node: str) -> list[Pod]:
        """Return the node's pods. Raises CniError if they have to be listed, and that fails."""
        if self._thread is None or not self._thread.is_alive():
            api = Api(credentials, retries=False)
            pods, version = api.list_pods_with_version(node)
            self._pods = {_key(pod): _trimmed(pod) for pod in pods}
            self._thread = threading.Thread(target=self._follow, args=(api, node, version), daemon=True)
            self._thread.start()
        return list(self._pods.values())

    def _follow(self, api: Api, node: str, version: str) -> None:
        """Watch until a request fails or ends early, as when the API server restarts."""
        with debug.suppress(MeshnetError, ApiError, OSError, ValueError):
            while version:
                seconds = watch_seconds()
                earliest_end = time.monotonic() + seconds / 2
                version = self._watch(api, node, version, seconds)
                if time.monotonic() < earliest_end:
                    return

    def _watch(self, api: Api, node: str, version: str, seconds: int) -> str:
        """Apply the events of one request. Return the version at which to continue, or "" if it has expired."""
        path = f"{pods_path(node)}&allowWatchBookmarks=true&resourceVersion={version}"
        for event in api.events(path, seconds, only_metadata=False):
            pod = event.get("object")
            if event.get("type") == "ERROR" or not isinstance(pod, dict):
                return ""
            pods = dict(self._pods)  # the other thread may be reading them
            if event.get("type") == "DELETED":
                pods.pop(_key(pod), None)
            elif event.get("type") != "BOOKMARK":
                pods[_key(pod)] = _trimmed(pod)
            self._pods = pods
            version = str((pod.get("metadata") or {}).get("resourceVersion", ""))
        return version


def _key(pod: Pod) -> str:
    metadata = pod.get("metadata") or {}
    return f"{metadata.get('namespace')}/{metadata.get('name')}"


def _trimmed(pod: Pod) -> Pod:
    """Drop the list of the fields' owners, which is about half of a pod."""
    (pod.get("metadata") or {}).pop("managedFields", None)
    return pod
