"""Find kernel settings that defeat the TPROXY rules or marks, although the rules load and match."""

import shlex
from collections.abc import Callable, Iterable

from meshnet.core.kernel import links
from meshnet.core.kernel.link_settings import is_sysctl_enabled, read_link
from meshnet.core.kernel.netlink.interfaces import read_interfaces
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.captures import CaptureList, Selector
from meshnet.core.model.cidr import Family
from meshnet.core.model.intent import Intent
from meshnet.core.model.names import matches_interface
from meshnet.core.model.observed.network import BRIDGE_SYSCTLS, SRC_VALID_MARK_ORIGINS, Link
from meshnet.core.model.text import printable
from meshnet.core.model.value import replace, value
from meshnet.core.rules.stops import Stop

Simulate = Callable[[Link, Family], set[Stop]]
"""``simulate.tproxy_path.tproxy_stops``, which this layer can't import."""


@value
class DefeatedBridge:
    """A bridge on which br_netfilter discards TPROXY's socket. ``fix`` is a shell command."""

    name: str
    family: Family
    fix: str

    def __str__(self) -> str:
        return (
            f"br_netfilter defeats TPROXY for IPv{self.family} on the bridge {printable(self.name)}, so its traffic "
            f"bypasses the proxy or is lost. Use redirect instead, or run `{self.fix}`"
        )


def bridges_defeating_tproxy(namespace: Namespace, intent: Intent, simulate: Simulate) -> list[DefeatedBridge]:
    """Return the bridges whose traffic the specs give to TPROXY, and on which br_netfilter is active."""
    with namespace.entered():
        interfaces = read_interfaces()
    masters = {interface.master for interface in interfaces}
    addressed = {(address.link, address.family) for address in links.addresses(namespace) if address.is_global}
    bridges = []
    named = [
        name for spec in intent.captures for capture in spec.captures for name in capture.selector.interfaces or ()
    ]
    for family in intent.families:
        key = BRIDGE_SYSCTLS[family]
        for bridge in interfaces:
            name = bridge.name
            is_in_use = (name in masters and (name, family) in addressed) or matches_interface(named, name)
            if bridge.kind != "bridge" or not is_in_use or not receives_tproxy(intent, name, family):
                continue
            if Stop.BRIDGE_NETFILTER not in simulate(read_link(namespace, bridge), family):
                continue
            fixes = [f"sysctl -w {key}=0"] if is_sysctl_enabled(namespace, key) else []
            option = key.removeprefix("net.bridge.bridge-").replace("-", "_")
            own_fix = f"ip link set {shlex.quote(printable(name))} type bridge {option} 0"
            fixes += [own_fix] if family in bridge.calls_iptables else []
            bridges.append(DefeatedBridge(name, family, "; ".join(fixes)))
    return bridges


def interfaces_rejecting_marks(namespace: Namespace, intent: Intent, simulate: Simulate) -> list[str]:
    """Return the interfaces on which src_valid_mark makes the kernel drop the IPv4 packets that the specs mark.

    With the mark, the route back to the sender is the local one, so the sender seems to forge one of our addresses.
    """
    with namespace.entered():
        interfaces = {interface.name: interface for interface in read_interfaces()}
    if intent.avoids_marks:
        intent = replace(intent, sidecar_families=())
    has_return_path = intent.return_path is not None and 4 in intent.return_path.families
    names = {address.link for address in links.addresses(namespace) if address.family == 4 and not address.on_loopback}
    return [
        name
        for name in sorted(names & interfaces.keys())
        if (has_return_path or receives_tproxy(intent, name))
        and Stop.SOURCE_CHECK in simulate(read_link(namespace, interfaces[name]), 4)
    ]


def source_validation_remedy(namespace: Namespace, interfaces: Iterable[str]) -> str:
    """Return a sentence that says how to turn src_valid_mark off for these interfaces, and what turns it on again."""
    keys = [
        f"net.ipv4.conf.{printable(scope).replace('.', '/')}.src_valid_mark"
        for scope in ("all", *interfaces)
        if is_sysctl_enabled(namespace, f"net/ipv4/conf/{scope}/src_valid_mark")
    ]
    return f"Set {' and '.join(keys)} to 0 ({SRC_VALID_MARK_ORIGINS})"


def receives_tproxy(intent: Intent, interface: str, family: Family = 4) -> bool:
    """Return whether TPROXY handles some of the packets that arrive on an interface."""
    if any(family in spec.families and _captures_by_tproxy(spec, interface) for spec in intent.captures):
        return True
    inbound, interfaces = intent.sidecar.inbound, intent.sidecar.interfaces
    is_inbound = family in intent.sidecar_families and not matches_interface(
        (*interfaces.exclude, *interfaces.guest), interface
    )
    return is_inbound and inbound.mode == "tproxy" and (inbound.active or inbound.udp_active)


def _captures_by_tproxy(spec: CaptureList, interface: str) -> bool:
    for capture in spec.captures:
        selector = capture.selector
        if selector.direction == "in" and matches_interface(selector.interfaces or ("+",), interface):
            if capture.action == "tproxy":
                return True
            if selector == Selector("in", selector.interfaces):  # it takes the whole interface
                return False
    return False


matches = matches_interface  # deprecated
