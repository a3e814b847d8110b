"""The settings of ``meshnet sidecar``, for either kind of spec."""

from __future__ import annotations

import os
from collections.abc import Collection
from dataclasses import replace
from typing import Any

from meshnet.core.compiler.pipeline import resolve_families
from meshnet.core.kernel import facts, netns
from meshnet.core.model.host_spec import AnySpec, HostSpec
from meshnet.proxy.host_plan import HostProxyPlan, Process
from meshnet.proxy.runtime.capabilities import check_capabilities, choose_ids
from meshnet.proxy.runtime.rule_check import check_settings
from meshnet.proxy.settings import Settings, settings_from_spec


def sidecar_settings(spec: AnySpec, ports: Collection[int] = (), **overrides: Any) -> Settings:
    """Return the settings for this process and its namespace. Raises PermissionMissing if it lacks a capability.

    ``ports`` selects rules of a Host spec, and ``overrides`` sets fields of ``Settings``.
    """
    namespace_facts = facts.gather_facts(netns.CURRENT_NAMESPACE)
    if isinstance(spec, HostSpec):
        plan = HostProxyPlan(spec, ports)
        process = Process.current()
        plan.check(process)
        families = namespace_facts.families
        is_exempt = plan.is_exempt(process)
    else:
        families = resolve_families(spec, namespace_facts)
        is_exempt = os.geteuid() in spec.sidecar.uids or os.getegid() in spec.sidecar.gids
        overrides |= check_settings(spec)
    settings = replace(choose_ids(settings_from_spec(spec, families, ports), is_exempt=is_exempt), **overrides)
    check_capabilities(settings)
    return settings
