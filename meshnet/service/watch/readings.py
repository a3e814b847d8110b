"""Take cheap readings of everything that the stored specs depend on. Only a changed reading leads to a full check."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Literal, NamedTuple

from meshnet.core.kernel import cgroups, early_demux, inotify
from meshnet.core.kernel.host_facts import has_docker_bridge, routes_by_port, rule_priority, vpn_marks
from meshnet.core.kernel.link_settings import is_sysctl_enabled
from meshnet.core.kernel.netfilter import digests
from meshnet.core.kernel.netlink import rtnetlink
from meshnet.core.kernel.netlink.attached import read_attached
from meshnet.core.kernel.netlink.interfaces import bridged_veths
from meshnet.core.kernel.netlink.reply_links import read_reply_link
from meshnet.core.kernel.netns import Namespace, open_namespace
from meshnet.core.model.cidr import Cidr
from meshnet.core.model.errors import MeshnetError, NamespaceError
from meshnet.core.model.host_spec import HostSpec
from meshnet.core.model.names import EARLY_DEMUX, NFT_TABLE, ROUTE_PROTOCOL
from meshnet.core.reconciler import requirements
from meshnet.core.reconciler.kernel_access import FAMILIES
from meshnet.core.reconciler.observe import managed_routing
from meshnet.host import store
from meshnet.host.store_format import Stored
from meshnet.service.watch import list_files as lists

LEGACY_BACKENDS = ("iptables-legacy", "libiptc")


class Subject(NamedTuple):
    """Something that the stored specs depend on, and that the watcher takes readings of.

    ``source`` says which events can change the reading. ``is_own`` marks what meshnet itself has installed.
    """

    source: Literal["files", "network"]
    name: str
    is_own: bool = False

    @property
    def cause(self) -> str:
        return f"{self.name} changed"


STORE = Subject("files", "the stored specs")
CONTAINER_LINKS = Subject("network", "the containers' links")
VALID_MARK_SYSCTL = "net.ipv4.conf.all.src_valid_mark"
VALID_MARK = Subject("files", f"the sysctl {VALID_MARK_SYSCTL}")
DOCKER = Subject("files", "Docker")
DOCKER_PID_FILE = "/run/docker.pid"
"""With live-restore, Docker can start without any change of a link."""

Readings = dict[Subject, object]


def list_subject(path: str) -> Subject:
    return Subject("files", f"the list {path}")


@dataclass(frozen=True, slots=True)
class Interest:
    """What the stored specs depend on. It is small, however long their lists are."""

    names: tuple[str, ...] = ()
    backend: str = ""
    nft_tables: tuple[str, ...] = ()
    cgroups: tuple[str, ...] = ()
    lists: tuple[str, ...] = ()
    proxies: tuple[Cidr, ...] = ()
    reply_interfaces: tuple[str, ...] = ()
    containers: tuple[str, ...] = ()
    follows_networks: bool = False

    @staticmethod
    def of(stored: Stored) -> Interest:
        specs = [entry.spec for entry in stored.specs]
        return Interest(
            tuple(spec.name for spec in specs),
            (stored.backend or "") if specs else "",
            (NFT_TABLE, *(spec.nftables.table for spec in requirements.interceptions(specs))),
            tuple(dict.fromkeys(path for spec in specs for path in spec.cgroup_paths)),
            tuple(dict.fromkeys(path for entry in stored.specs for path in lists.locations(entry).values())),
            tuple(proxy for spec in specs for proxy in spec.routing.reply_via),
            tuple(dict.fromkeys(name for spec in specs for name in spec.routing.reply_interfaces)),
            tuple(dict.fromkeys(name for spec in specs for name in spec.container_names)),
            any(isinstance(spec, HostSpec) and spec.follows_networks for spec in specs),
        )


def survey(namespace: Namespace, interest: Interest, last: Readings, select: Callable[[Subject], bool]) -> Readings:
    """Read the selected subjects. One that can't be read is left out."""
    readings: Readings = {}
    with namespace.entered():
        for subject, read in _readers(namespace, interest, last):
            if select(subject):
                with contextlib.suppress(OSError, MeshnetError):
                    readings[subject] = read()
    return readings


def store_signature(namespace: Namespace) -> object:
    return lists.signature(store.store_path(namespace))


def is_gone(namespace: Namespace) -> bool:
    """Return whether a namespace's name or process is gone. The open handle would keep the namespace itself alive."""
    if namespace.ref.kind == "current":
        return False
    try:
        with open_namespace(namespace.ref) as current:
            return current.inode != namespace.inode
    except MeshnetError as error:
        return isinstance(error, NamespaceError)


def watched_paths(namespace: Namespace, interest: Interest) -> Iterator[tuple[str, int]]:
    """Yield the files whose inotify events announce a changed reading."""
    yield str(store.store_path(namespace)), inotify.CONTENT
    yield from ((path, inotify.CONTENT) for path in interest.lists)
    if root := interest.cgroups and cgroups.mount_point():
        yield from ((f"{root}/{path}", inotify.EXISTENCE) for path in interest.cgroups)
    if interest.backend in LEGACY_BACKENDS:  # every iptables-legacy command that changes a table opens its lock
        yield os.environ.get("XTABLES_LOCKFILE") or "/run/xtables.lock", inotify.USE


def _readers(
    namespace: Namespace, interest: Interest, last: Readings
) -> Iterator[tuple[Subject, Callable[[], object]]]:
    yield STORE, partial(store_signature, namespace)
    if not interest.names:
        return
    for path in interest.lists:
        yield list_subject(path), partial(lists.state, path, last.get(list_subject(path)))
    for path in interest.cgroups:
        yield Subject("files", f"the cgroup {path}"), partial(cgroups.cgroup_id, path)
    if interest.containers:
        yield CONTAINER_LINKS, bridged_veths
        yield DOCKER, partial(lists.signature, DOCKER_PID_FILE)
    if interest.backend in LEGACY_BACKENDS:
        yield Subject("files", "the iptables-legacy rules", is_own=True), digests.legacy_digests
    if interest.backend != "nftables":
        yield Subject("files", "the ipsets", is_own=True), digests.set_sizes
    yield Subject("files", f"the sysctl {EARLY_DEMUX}", is_own=True), early_demux.is_enabled  # it has no events
    yield VALID_MARK, partial(is_sysctl_enabled, namespace, VALID_MARK_SYSCTL)
    for family in FAMILIES:
        yield Subject("network", f"the IPv{family} addresses"), partial(_address_kinds, family)
    if interest.follows_networks:
        yield Subject("network", "the attached networks"), read_attached
    for proxy in interest.proxies:
        yield Subject("network", f"the link to {proxy.address}"), partial(_link_to, proxy)
    for name in interest.reply_interfaces:
        yield Subject("network", f"the interface {name}"), partial(read_reply_link, name)
    yield Subject("network", "the policy rules of a VPN"), lambda: (rule_priority(), vpn_marks())
    yield Subject("network", "Docker's bridge"), has_docker_bridge
    yield Subject("network", "the policy rules for ports"), routes_by_port
    yield Subject("network", "the routes or policy rules", is_own=True), _own_routing


def _address_kinds(family: Literal[4, 6]) -> tuple[bool, bool]:
    """Return all that the compiler knows about addresses."""
    addresses = rtnetlink.addresses(family)
    return bool(addresses), any(address.is_reachable for address in addresses)


def _link_to(proxy: Cidr) -> object:
    route = rtnetlink.route_to(proxy.family, proxy.network)
    return route and (route.kind, route.gateway, route.device)


def _own_routing() -> object:
    states = (rtnetlink.read_routing(family, ROUTE_PROTOCOL, with_kernel_tag=True) for family in FAMILIES)
    return [managed_routing(state) for state in states]
