"""The settings of a pod's proxy. Unlike ``sidecar_settings.py``, this doesn't load the compiler."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from meshnet.core.kernel.facts import gather_facts
from meshnet.core.kernel.netns import CURRENT_NAMESPACE
from meshnet.core.model.spec import Spec
from meshnet.proxy.runtime.capabilities import choose_ids
from meshnet.proxy.runtime.rule_check import check_settings
from meshnet.proxy.settings import DRAIN_SECONDS, Settings, settings_from_spec


def pod_settings(spec: Spec, overrides: Mapping[str, Any]) -> Settings:
    families = gather_facts(CURRENT_NAMESPACE).families if spec.families == "auto" else spec.families
    is_exempt = os.geteuid() in spec.sidecar.uids or os.getegid() in spec.sidecar.gids
    settings = choose_ids(settings_from_spec(spec, families), is_exempt=is_exempt)
    defaults = {"drain_seconds": DRAIN_SECONDS, "ends_with_parent": False, **check_settings(spec)}
    return replace(settings, **(defaults | dict(overrides)))
