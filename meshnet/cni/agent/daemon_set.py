"""Watches the agent's DaemonSet, so that a stopping agent can distinguish an uninstall from an upgrade.

The agent cannot query the API at shutdown, because `kubectl delete -f` has already deleted the agent's service account.
A watch that was opened earlier keeps working, since the API server checks the token only when a request starts.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from meshnet.cni.agent.backoff import Backoff, watch_seconds
from meshnet.cni.kubernetes import Api
from meshnet.core.model.errors import ApiError, describe_error

WATCH_SECONDS = 600

HEALTHY_SECONDS = 120.0
"""A watch that has lasted this long ends the backoff."""

RETRY_SECONDS = 5.0
"""After a restart of the API server, the nodes' first attempts are spread over as many further seconds."""


class DaemonSetWatch:
    """Tracks whether a DaemonSet has been deleted. An error is passed to ``log`` unless it repeats the last one."""

    def __init__(self, api: Api, namespace: str, name: str, log: Callable[[str], None]) -> None:
        self._api = api
        self._full_name = f"{namespace}/{name}"
        self._path = f"/apis/apps/v1/namespaces/{namespace}/daemonsets?fieldSelector=metadata.name%3D{name}"
        self._log = log
        self._existed = False
        self._deleted = threading.Event()

    def start(self) -> None:
        """Start watching in a background thread, which runs until the process exits."""
        threading.Thread(target=self._watch_forever, daemon=True).start()

    def is_deleted(self, seconds: float = 0.0) -> bool:
        """Return whether the DaemonSet was deleted and not recreated, waiting up to ``seconds`` for a deletion."""
        return self._deleted.wait(seconds)

    def watch(self, seconds: int = WATCH_SECONDS) -> None:
        """Process events until the API server closes the watch. Raises ApiError, OSError or ValueError on failure."""
        listing = self._api.get(self._path)
        self._update_state(exists=bool(listing.get("items")))
        version = (listing.get("metadata") or {}).get("resourceVersion", "")
        for event in self._api.events(f"{self._path}&resourceVersion={version}", seconds):
            if event.get("type") == "ERROR":
                return  # the resourceVersion has expired; the caller starts a new watch
            metadata = (event.get("object") or {}).get("metadata") or {}
            # With --cascade=foreground, DELETED arrives only after the pods stop, so check deletionTimestamp too.
            is_deleted = event.get("type") == "DELETED" or metadata.get("deletionTimestamp")
            self._update_state(exists=not is_deleted)

    def _update_state(self, *, exists: bool) -> None:
        """Record whether the DaemonSet currently exists."""
        if exists:
            self._existed = True
            self._deleted.clear()
        elif self._existed:  # this check stops a misspelt DaemonSet name from looking like a deletion
            self._deleted.set()

    def _watch_forever(self) -> None:
        backoff = Backoff(RETRY_SECONDS)
        last_problem = ""
        while True:
            seconds = watch_seconds()
            started = time.monotonic()
            problem = self._try_to_watch(seconds)
            duration = time.monotonic() - started
            if problem and problem != last_problem and not self.is_deleted():
                self._log(
                    f"cannot watch DaemonSet {self._full_name} ({problem}), "
                    "so the plugin will stay installed if the DaemonSet is deleted"
                )
                last_problem = problem
            if duration >= HEALTHY_SECONDS:
                backoff.reset()
            # A watch that has run its course is renewed at once, because a deletion between two watches is missed.
            if problem or duration < seconds - 1:
                time.sleep(backoff.record_failure())

    def _try_to_watch(self, seconds: int) -> str:
        """Watch once, and return the error, or "" if there was none."""
        try:
            self.watch(seconds)
        except ApiError as error:
            return f"{error.status} {error}"
        except (OSError, ValueError) as error:
            return describe_error(error) or type(error).__name__
        return ""
