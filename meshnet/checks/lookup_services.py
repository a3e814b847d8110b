"""Warn about systemd-resolved and nscd, which look names up for local programs past the rules."""

from __future__ import annotations

from collections.abc import Iterator

from meshnet.core.model.host_spec import HostSpec
from meshnet.host.combined_specs import CombinedSpecs
from meshnet.host.health.lookup_services import find_bypasses


def lookup_service_warnings(combined: CombinedSpecs) -> Iterator[str]:
    if names := {spec.name for spec in combined.new if isinstance(spec, HostSpec) and spec.uses_own_proxy}:
        for bypass in find_bypasses(combined.namespace, combined.policy):
            if bypass.spec in names:
                yield str(bypass)
