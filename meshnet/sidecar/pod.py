"""Start the embedded proxy in a pod, whose other containers wait until it listens."""

from __future__ import annotations

import gc
import os
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from meshnet.kernel.facts import gather_facts
from meshnet.kernel.netns import CURRENT_NAMESPACE
from meshnet.model.spec import Spec
from meshnet.sidecar.capabilities import become_sidecar, check_capabilities, choose_ids
from meshnet.sidecar.config import DRAIN_SECONDS, Settings, settings_from_spec
from meshnet.sidecar.listener import OpenSockets, open_listeners, open_probe_listeners


def pod_settings(spec: Spec, overrides: Mapping[str, Any]) -> Settings:
    families = gather_facts(CURRENT_NAMESPACE).families if spec.families == "auto" else spec.families
    is_exempt = os.geteuid() in spec.sidecar.uids or os.getegid() in spec.sidecar.gids
    settings = choose_ids(settings_from_spec(spec, families), is_exempt=is_exempt)
    return replace(settings, **{"drain_seconds": DRAIN_SECONDS, "ends_with_parent": False, **overrides})


def run(settings: Settings) -> int:
    """Run the proxy until it is stopped, and return the exit code. Raises PermissionMissing or OSError.

    Importing the relay takes as long as everything before it, so that comes after listening. The kernel queues the
    connections meanwhile. The UDP proxy opens its own sockets, so a pod with UDP waits for it.
    """
    opened = None
    if not settings.udp_modes:
        check_capabilities(settings)
        become_sidecar(settings)
        opened = OpenSockets(open_listeners(settings), open_probe_listeners(settings))
    from meshnet.sidecar.__main__ import serve

    gc.freeze()
    gc.enable()  # the launcher disables it for the imports
    return serve(settings, opened)
