"""Evicts pods that are missing their rules, a few at a time and only if a controller will recreate them."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Any

from meshnet.cni.kubernetes import MIRROR_ANNOTATION, Api
from meshnet.cni.plugin.limits import Deadline

API_TIMEOUT_SECONDS = 15.0

COOLDOWN_SECONDS = 3600.0
"""How long after an eviction the controller's new pods are exempt.

This prevents an endless eviction loop if a pod changes its own rules or the runtime never calls the plugin.
"""


class Evictor:
    """Evicts at most ``limit`` pods per round. A round is one pass over the node's pods.

    Evicting a pod starts a cooldown for its controller, during which the controller's new pods are not evicted.
    """

    def __init__(self, limit: int = 1, clock: Callable[[], float] = time.monotonic) -> None:
        self._limit = self._remaining = limit
        self._clock = clock
        self._current_pods: frozenset[str] = frozenset()
        self._cooldowns: dict[str, tuple[float, frozenset[str]]] = {}
        """Maps a controller's uid to (time of its first eviction, uids of the pods on the node at that time)."""
        self._single_tries: dict[str, frozenset[str]] = {}
        """Maps a controller's uid to the uids of the pods on the node at its first eviction with ``only_once``."""

    def start_round(self, uids: Iterable[str]) -> None:
        """Reset the eviction count and drop expired cooldowns. ``uids`` identifies the node's current pods."""
        self._remaining = self._limit
        self._current_pods = frozenset(uids)
        now = self._clock()
        self._cooldowns = {
            controller: (evicted_at, pods_at_eviction)
            for controller, (evicted_at, pods_at_eviction) in self._cooldowns.items()
            if now < evicted_at + COOLDOWN_SECONDS
        }

    def evict(self, api: Api, pod: dict[str, Any], *, only_once: bool = False) -> str:
        """Try to evict a pod. Return "" on success, otherwise the reason why it was not evicted.

        ``only_once`` is for a fault that a pod may cause itself. Its replacements are then never evicted for that.
        Raises CniError if the API request fails.
        """
        metadata = pod["metadata"]
        uid = str(metadata["uid"])
        controller = _find_controller(metadata)
        if controller is None:
            return "it has no controller to recreate it"
        if controller.get("kind") == "Node" or MIRROR_ANNOTATION in (metadata.get("annotations") or {}):
            return "it is a static pod, which only kubelet can restart"
        controller_uid = str(controller.get("uid"))
        if controller_uid in self._cooldowns:
            _, pods_at_eviction = self._cooldowns[controller_uid]
            if uid not in pods_at_eviction:
                return "it replaces a recently evicted pod that had the same problem"
        if only_once and uid not in self._single_tries.get(controller_uid, (uid,)):
            return "it replaces an evicted pod that had the same problem"
        if not self._remaining:
            return "--delete-limit was reached"
        with Deadline("deleting the pod", API_TIMEOUT_SECONDS):
            denial_reason = api.evict(str(metadata["namespace"]), str(metadata["name"]), uid)
        if not denial_reason:
            self._remaining -= 1
            self._cooldowns.setdefault(controller_uid, (self._clock(), self._current_pods))
            if only_once:
                self._single_tries.setdefault(controller_uid, self._current_pods)
        return denial_reason


def _find_controller(metadata: dict[str, Any]) -> dict[str, Any] | None:
    """Return the owner reference of the pod's controller, or None if it has none."""
    owners = metadata.get("ownerReferences") or []
    return next((owner for owner in owners if owner.get("controller") is True), None)
