"""Look up what specs for hosts refer to: users, cgroups and the link to a front proxy."""

from __future__ import annotations

import fcntl
import grp
import os
import pwd
import socket
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from meshnet.core.kernel import cgroups
from meshnet.core.kernel.facts import needs_next_hops as needs_next_hops  # 0.2.0 defined these two here
from meshnet.core.kernel.facts import runs_systemd as runs_systemd
from meshnet.core.kernel.netlink.rtnetlink import policy_rules, route_to
from meshnet.core.kernel.netns import Namespace
from meshnet.core.kernel.process.userns import NS_GET_USERNS
from meshnet.core.model.cidr import Cidr
from meshnet.core.model.errors import ToolError
from meshnet.core.model.facts import Facts
from meshnet.core.model.marks import Mark
from meshnet.core.model.names import RULE_PRIORITY
from meshnet.core.model.routing import DEFAULT_TABLE, LOCAL_TABLE, MAIN_TABLE, PolicyRule
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import replace

if TYPE_CHECKING:
    from meshnet.core.model.attached import AttachedNetwork
    from meshnet.core.model.host_spec import AnySpec
    from meshnet.core.model.reply_links import ReplyLink

BUILT_IN_TABLES = (DEFAULT_TABLE, MAIN_TABLE, LOCAL_TABLE)
INITIAL_USER_NAMESPACE = 0xEFFFFFFD
"""Its inode number, PROC_USER_INIT_INO."""


def with_users(facts: Facts, *specs: AnySpec) -> Facts:
    """Add the ids of the specs' user and group names. The compiler reports any that this machine doesn't know."""
    users = dict(_known_users(tuple(name for spec in specs for name in spec.user_names)))
    groups = dict(_known_groups(tuple(name for spec in specs for name in spec.group_names)))
    return replace(facts, uids=tuple(users.items()), gids=tuple(groups.items()))


def with_host_facts(facts: Facts, *specs: AnySpec) -> Facts:
    """Add all facts for loading the specs into the current namespace. Raises ToolError if that is impossible now."""
    # One stopped service must not keep the other rules of a host from changing.
    ids = {
        path: _existing_cgroup(path) if isinstance(spec, Spec) else cgroups.cgroup_id(path)
        for spec in specs
        for path in spec.cgroup_paths
    }
    proxies = [
        proxy
        for spec in specs
        for proxy in spec.routing.reply_via
        if proxy.family in facts.families or (isinstance(spec, Spec) and spec.families != "auto")
    ]
    return replace(
        _with_containers(with_users(facts, *specs), specs),
        cgroup_ids=tuple((path, number) for path, number in ids.items() if number is not None),
        missing_cgroups=tuple(path for path, number in ids.items() if number is None),
        rule_priority=rule_priority(),
        routes_by_port=routes_by_port(),
        vpn_marks=vpn_marks(),
        has_docker_bridge=has_docker_bridge(),
        reply_devices=tuple((proxy, _link_to(proxy)) for proxy in proxies),
        attached=_attached(facts, specs),
        reply_links=_reply_links({name for spec in specs for name in spec.routing.reply_interfaces}),
    )


def _attached(facts: Facts, specs: tuple[AnySpec, ...]) -> tuple[AttachedNetwork, ...] | None:
    """Read the networks once, so that the rules and the warnings of one change agree."""
    if facts.attached is not None or not any(not isinstance(spec, Spec) and spec.follows_networks for spec in specs):
        return facts.attached
    from meshnet.core.kernel.netlink.attached import read_attached

    return read_attached()


def _reply_links(names: set[str]) -> tuple[ReplyLink, ...]:
    if not names:  # a pod needn't load this code
        return ()
    from meshnet.core.kernel.netfilter.input_rules import with_obstacles
    from meshnet.core.kernel.netlink.reply_links import read_reply_link

    return tuple(with_obstacles(read_reply_link(name)) for name in sorted(names))


def _with_containers(facts: Facts, specs: tuple[AnySpec, ...]) -> Facts:
    """Asking an engine is slow, so a name that ``facts`` has is not looked up again."""
    names = {name for spec in specs for name in spec.container_names}
    names -= {container.name for container in facts.containers}
    if not names:
        return facts
    from meshnet.core.kernel.container_senders import look_up_senders

    return replace(facts, containers=(*facts.containers, *look_up_senders(sorted(names))))


def rule_priority() -> int:
    """Return a priority for two policy rules in front of a VPN's rules for all traffic.

    wg-quick names no priority, so the kernel puts its rules before all others, including meshnet's.
    """
    rules = [rule for rule in (*policy_rules(4), *policy_rules(6)) if 2 < rule.priority <= RULE_PRIORITY + 1]
    catch_all = [rule.priority for rule in rules if rule.inverted or rule.suppress_prefix is not None]
    return min(catch_all) - 2 if catch_all else RULE_PRIORITY


def routes_by_port() -> bool:
    return any(rule.needs_dissection for rule in policy_rules(4))


def vpn_marks() -> tuple[Mark, ...]:
    """Return the marks that policy rules keep out of a routing table for all other traffic."""
    return tuple(dict.fromkeys((*bypass_marks(policy_rules(4)), *bypass_marks(policy_rules(6)))))


def bypass_marks(rules: Sequence[PolicyRule]) -> Iterator[Mark]:
    """Yield M for wg-quick's ``not fwmark M lookup T``, and Tailscale's ``fwmark M lookup main``, ``lookup T``."""
    general = [rule for rule in rules if _selects_only_by_mark(rule)]
    into_tunnel = [rule for rule in general if rule.table not in BUILT_IN_TABLES]
    last_priority = max((rule.priority for rule in into_tunnel if rule.mark is None), default=0)
    for rule in general:
        skips_tunnel = not rule.inverted and rule.table == MAIN_TABLE and rule.priority < last_priority
        is_left_out = rule.inverted and rule in into_tunnel
        if rule.mark and rule.mark.number and (skips_tunnel or is_left_out):
            yield rule.mark


def _selects_only_by_mark(rule: PolicyRule) -> bool:
    plain = PolicyRule(rule.family, rule.mark, rule.table, rule.priority, rule.protocol)
    return replace(rule, inverted=False, message=b"") == plain


def has_docker_bridge() -> bool:
    try:
        return bool(socket.if_nametoindex("docker0"))
    except OSError:
        return False


def may_rewrite_addresses(namespace: Namespace) -> bool:
    """Return whether the initial user namespace owns a namespace. In others, the kernel may refuse such rules."""
    try:
        owner = fcntl.ioctl(namespace.fd, NS_GET_USERNS)
    except OSError:
        return False
    try:
        return os.fstat(owner).st_ino == INITIAL_USER_NAMESPACE
    finally:
        os.close(owner)


def _known_users(names: tuple[str, ...]) -> Iterator[tuple[str, int]]:
    for name in names:
        try:
            yield name, pwd.getpwnam(name).pw_uid
        except KeyError:
            continue


def _known_groups(names: tuple[str, ...]) -> Iterator[tuple[str, int]]:
    for name in names:
        try:
            yield name, grp.getgrnam(name).gr_gid
        except KeyError:
            continue


def _existing_cgroup(path: str) -> int:
    number = cgroups.cgroup_id(path)
    if number is None:
        raise ToolError(
            f"outbound.cgroups: {cgroups.directory(path)} does not exist",
            hint="start the service or slice first, or install the unit that `meshnet systemd` prints",
        )
    return number


def _link_to(proxy: Cidr) -> str:
    route = route_to(proxy.family, proxy.network)
    if route is None or route.kind != "unicast" or route.gateway:
        problem = (
            "is an address of this host" if route and route.kind == "local" else "is not on a directly attached link"
        )
        raise ToolError(
            f"routing.replyVia: {proxy.address} {problem}",
            hint="use the address that the front proxy has in this backend server's subnet",
        )
    return route.device
