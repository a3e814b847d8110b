"""Turn src_valid_mark off again after a VPN has turned it on, where it makes the kernel drop the specs' packets.

The watcher only puts back a value that it has seen. It leaves forwarding and br_netfilter to ``status``, because
another program's restrictions may depend on those.
"""

from __future__ import annotations

from meshnet.checks.interfaces import source_validation_warnings
from meshnet.core.kernel import links
from meshnet.core.kernel.link_settings import read_link
from meshnet.core.kernel.netlink.interfaces import read_interfaces
from meshnet.core.kernel.netns import Namespace
from meshnet.host.combined_specs import CombinedSpecs
from meshnet.service.watch.readings import VALID_MARK_SYSCTL

STRICT_RP_FILTER = 1


def restore_valid_mark(combined: CombinedSpecs) -> bool:
    """Set the sysctl to 0 if the specs need that and the VPN doesn't need 1. Return whether it was set."""
    return any(source_validation_warnings(combined)) and turn_off_valid_mark(combined.namespace)


def turn_off_valid_mark(namespace: Namespace) -> bool:
    """Set the sysctl to 0 unless a VPN may need 1. Return whether it was set."""
    with namespace.entered():
        interfaces = read_interfaces()
    # With a strict rp_filter, a tunnel's own packets pass only because of their mark.
    if any(read_link(namespace, interface).rp_filter == STRICT_RP_FILTER for interface in interfaces):
        return False
    links.write_sysctl(namespace, VALID_MARK_SYSCTL, 0)
    return True
