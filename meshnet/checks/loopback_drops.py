"""Warn about rules that guard a client's address, and so drop a transparent proxy's packets."""

from __future__ import annotations

from meshnet.checks.vpns import TAILSCALE_PREFIX
from meshnet.core.kernel.netlink.interfaces import read_interfaces
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.errors import MeshnetError, describe_error


def guard_warnings(namespace: Namespace) -> list[str]:
    """Call this once the return path is applied. Only a host with a bridge or a tailnet loads the parsers."""
    try:
        with namespace.entered():
            if not any(link.kind == "bridge" or link.name.startswith(TAILSCALE_PREFIX) for link in read_interfaces()):
                return []
        from meshnet.diagnosis.doctor.checks.loopback_drops import loopback_drop_warnings
        from meshnet.diagnosis.observe.namespace import read_namespace

        loaded, active = read_namespace(namespace)
        return loopback_drop_warnings(loaded, active.variants)
    except (MeshnetError, OSError) as error:
        return [f"cannot check whether a rule drops the replies: {describe_error(error)}"]
