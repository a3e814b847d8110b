"""Warn about interfaces that are missing or never see the traffic, and about their settings that defeat TPROXY."""

from collections.abc import Iterator

from meshnet.core.kernel import tproxy_settings
from meshnet.core.kernel.facts import read_mark_sysctls
from meshnet.core.kernel.netlink.interfaces import read_interfaces
from meshnet.core.model.cidr import Family
from meshnet.core.model.host_spec import HostSpec
from meshnet.core.model.names import matches_interface
from meshnet.core.model.observed.network import Link
from meshnet.core.model.text import printable
from meshnet.core.rules.stops import Stop
from meshnet.core.spec.warnings import SRC_VALID_MARK, mark_sysctl_warnings
from meshnet.host.combined_specs import CombinedSpecs


def interface_warnings(combined: CombinedSpecs) -> Iterator[str]:
    interfaces = read_interfaces()
    masters = {interface.name for interface in interfaces if interface.kind in ("bridge", "bond")}
    for noun, place, patterns in _interface_lists(combined):
        for pattern in patterns:
            found = [interface for interface in interfaces if matches_interface([pattern], interface.name)]
            if not found:
                yield f"{noun} {pattern}{place} does not exist, so it matches nothing until it appears. See `ip link`"
            for interface in found:
                if interface.master in masters and not matches_interface(patterns, interface.master):
                    master = printable(interface.master)
                    yield (
                        f"{noun} {pattern}{place} is a port of {master}, which gets its packets. "
                        f"List {master}, or select devices with from.macs in a Host spec"
                    )
                    break


def _interface_lists(combined: CombinedSpecs) -> Iterator[tuple[str, str, tuple[str, ...]]]:
    """Yield each list of interfaces in the new specs, with the words before and after a name in a message."""
    for spec in combined.new:
        if isinstance(spec, HostSpec):
            first_uses: dict[tuple[str, ...], int] = {}  # rules often repeat a list, and one warning is enough
            for index, rule in enumerate(spec.rules):
                first_uses.setdefault(rule.senders.interfaces, index)
                first_uses.setdefault(rule.to.interfaces, index)
            for patterns, index in first_uses.items():
                # Flags make a spec without a file, whose rules the user has never seen.
                place = f" in rules[{index}] of {spec.name}" if spec.source.file else ""
                yield "the interface", place, patterns
            existing = {link.name for link in combined.facts.reply_links if link.exists}
            yield "the reply interface", "", tuple(filter(existing.__contains__, spec.routing.reply_interfaces))
        else:
            yield "the guest interface", "", spec.interfaces.all_guests
            yield "the interface", " in interfaces.exclude", spec.interfaces.exclude


def reply_link_warnings(combined: CombinedSpecs) -> Iterator[str]:
    return (problem for link in combined.facts.reply_links for problem in (*link.problems(), *link.warnings()))


def br_netfilter_warnings(combined: CombinedSpecs) -> Iterator[str]:
    bridges = tproxy_settings.bridges_defeating_tproxy(combined.namespace, combined.intent, _tproxy_stops)
    return (str(bridge) for bridge in bridges if bridge.family in (*combined.facts.families, *combined.families))


def source_validation_warnings(combined: CombinedSpecs) -> Iterator[str]:
    namespace = combined.namespace
    if names := tproxy_settings.interfaces_rejecting_marks(namespace, combined.intent, _tproxy_stops):
        yield (
            f"src_valid_mark makes the kernel drop the IPv4 packets that meshnet marks on "
            f"{printable(', '.join(names))}. {tproxy_settings.source_validation_remedy(namespace, names)}"
        )


def pod_sysctl_warnings(combined: CombinedSpecs) -> Iterator[str]:
    """Yield the warnings of meshnet-init, without repeating ``source_validation_warnings``."""
    if not combined.facts.avoids_marks:
        return
    enabled = read_mark_sysctls()
    if any(source_validation_warnings(combined)):
        enabled = tuple(name for name in enabled if not name.endswith(SRC_VALID_MARK))
    for spec in combined.new:
        if not isinstance(spec, HostSpec) and spec.intercepts_anything:
            yield from mark_sysctl_warnings(spec, enabled)


def _tproxy_stops(link: Link, family: Family) -> set[Stop]:
    if not (link.bridge_netfilter or link.src_valid_mark):  # most hosts needn't load the simulator
        return set()
    from meshnet.simulate.tproxy_path import tproxy_stops

    return tproxy_stops(link, family)
