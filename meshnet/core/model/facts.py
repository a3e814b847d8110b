"""Properties of a network namespace that are needed to resolve spec values such as ``families: auto``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from meshnet.core.model.cidr import Cidr, Family
from meshnet.core.model.names import RULE_PRIORITY
from meshnet.core.model.value import rare_value

if TYPE_CHECKING:
    from meshnet.core.model.attached import AttachedNetwork
    from meshnet.core.model.marks import Mark
    from meshnet.core.model.observed.containers import NamedSender
    from meshnet.core.model.reply_links import ReplyLink

MAX_RESOLVERS = 32
"""A generous limit: libc uses the first three servers in resolv.conf, and other resolvers only a few more."""


NODE_VARIABLE = "MESHNET_NODE_IPS"
"""Environment variable that passes the node's addresses into a pod, which cannot discover them itself."""


@rare_value
class Facts:
    """Properties detected in a network namespace.

    ``families``: the enabled address families.
    ``global_ipv4``, ``global_ipv6``: whether an interface other than ``lo`` has a global-scope address. Private
    addresses (RFC 1918, RFC 4193) count, but 169.254.0.0/16 does not.
    ``node``: the addresses that the node uses to connect to the pod. Only looked up if the spec needs them.
    ``resolvers_from``, ``node_from``: the origin of ``resolvers`` and ``node``, such as "resolv.conf", for messages.
    ``uids``, ``gids``, ``cgroup_ids``: (name, number) for the users, groups and cgroups that the specs name.
    ``missing_cgroups``: those of a ``Host`` spec that don't exist now, so that no rule can name them.
    ``containers``: those that the specs name. A name that is missing has not been looked up.
    ``rule_families``: the families whose rules can be loaded. A ``Host`` spec covers them even while they are disabled.
    ``reply_devices``: (address, interface) for each entry of ``routing.replyVia``.
    ``reply_links``: the state of each of ``routing.replyInterfaces``.
    ``rule_priority``: for policy rules. On a host, it precedes a VPN that would take all traffic.
    ``routes_by_port``: an IPv4 policy rule makes the kernel read the ports of a packet for every route lookup.
    ``has_clash_modules``: whether the kernel can load the rules against the port clash. Assumed until loading fails.
    ``has_exit``: false for a sandbox, which no packet can leave, so that it needs no seal.
    ``attached``: the networks on the host's interfaces, or None if they have not been read.
    ``log_groups``: the NFLOG groups in which something reads refusals. See ``refusal_log.py``.
    ``vpn_marks``: the marks with which VPNs keep their own connections out of their tunnels.
    ``has_docker_bridge``: Docker's default bridge exists, so Docker may guard its containers' addresses.
    ``rewrites_addresses``: the backend and the kernel can change an address without NAT. See ``spoof_guards.py``.
    ``avoids_marks``: a sysctl breaks the arriving connections that have a mark. None means that it has not been read.
    """

    families: tuple[Family, ...] = (4, 6)
    global_ipv4: bool = False
    global_ipv6: bool = False
    resolvers: tuple[Cidr, ...] = ()
    resolvers_from: str = "resolv.conf"
    node: tuple[Cidr, ...] = ()
    node_from: str = ""
    uids: tuple[tuple[str, int], ...] = ()
    cgroup_ids: tuple[tuple[str, int], ...] = ()
    reply_devices: tuple[tuple[Cidr, str], ...] = ()
    has_clash_modules: bool = True
    gids: tuple[tuple[str, int], ...] = ()
    missing_cgroups: tuple[str, ...] = ()
    rule_families: tuple[Family, ...] = (4, 6)
    rule_priority: int = RULE_PRIORITY
    routes_by_port: bool = False
    reply_links: tuple[ReplyLink, ...] = ()
    containers: tuple[NamedSender, ...] = ()
    has_exit: bool = True
    attached: tuple[AttachedNetwork, ...] | None = None
    log_groups: tuple[int, ...] = ()
    vpn_marks: tuple[Mark, ...] = ()
    has_docker_bridge: bool = False
    rewrites_addresses: bool = False
    avoids_marks: bool | None = None

    @property
    def node_addresses_notice(self) -> str:
        """A message that shows which addresses ``inbound.excludeSources: [node]`` expands to."""
        addresses = ", ".join(cidr.address for cidr in self.node)
        return f"inbound.excludeSources: node is {addresses} ({self.node_from})"


def joined_facts(parts: list[Facts]) -> Facts:
    """Return what the names in several specs stand for, given the facts of each."""
    return Facts(
        uids=tuple(pair for part in parts for pair in part.uids),
        gids=tuple(pair for part in parts for pair in part.gids),
        resolvers=tuple(cidr for part in parts for cidr in part.resolvers),
        node=tuple(cidr for part in parts for cidr in part.node),
        containers=tuple(sender for part in parts for sender in part.containers),
        attached=next((part.attached for part in parts if part.attached is not None), None),
    )
