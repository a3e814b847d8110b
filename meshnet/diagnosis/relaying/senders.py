"""List the proxy's senders, one for each kind that other programs' rules and the routes tell apart."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, product
from typing import NamedTuple

from meshnet.core.compiler.intent.policy import Policy
from meshnet.core.compiler.meaning import selects
from meshnet.core.model.captures import Selector
from meshnet.core.model.flow import Flow
from meshnet.core.model.name_policy import SenderGroup
from meshnet.core.model.names import is_mac
from meshnet.core.model.own_proxy import PROXY_ID
from meshnet.core.model.ranges import Ranges, merge_ranges, subtract_ranges
from meshnet.core.model.spec import MAX_ID
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.cgroup import InCgroup
from meshnet.core.rules.extensions.mac import FromMac
from meshnet.core.rules.extensions.owner import Owner
from meshnet.diagnosis.conversations.capture_rules import of_kind
from meshnet.diagnosis.conversations.system import APPLICATION_ID
from meshnet.diagnosis.relaying.firewall import Firewall, ranges_of
from meshnet.simulate.classes import contains, divide

IDS = ((0, PROXY_ID - 1), (PROXY_ID + 1, MAX_ID))
OTHER_MAC = "02:6d:65:73:68:00"
SAMPLE_PORT = 443
STEPS_PER_SENDER = 30

Keys = frozenset[tuple[str, tuple[str, ...]]]
"""The ``from`` of a rule."""


class Sender(NamedTuple):
    """One kind of sender that uses the proxy.

    ``keys`` has only what the other rules test, so it also selects the senders that have more keys.
    ``sources`` are an arriving sender's addresses. ``groups`` has its groups in each proxy, with that spec's name.
    """

    flow: Flow
    keys: Keys
    sources: Ranges
    groups: tuple[tuple[str, SenderGroup], ...] = ()


def find_senders(policy: Policy, firewall: Firewall) -> Iterator[Sender]:
    """Yield the senders whose traffic can reach a proxy. Raises TooManyRules."""
    exempt = [capture.selector for spec in policy.capture_lists() for capture in spec.proxy]
    selectors = [*exempt, *policy.senders()]
    distinct = set()
    for alike in chain(_arriving(firewall, selectors), ([sender] for sender in _local(firewall, selectors))):
        firewall.spend(len(selectors) + STEPS_PER_SENDER * len(alike))
        flows = [sender.flow for sender in alike if not any(selects(selector, sender.flow) for selector in exempt)]
        by_proxy = ((name, proxy.group_of(flow)) for flow in flows for name, proxy in policy.proxies.items())
        groups = tuple(dict.fromkeys((name, group) for name, group in by_proxy if group))
        sender = alike[0]
        identity = sender.keys, sender.sources, groups
        if groups and identity not in distinct:
            distinct.add(identity)
            yield sender._replace(groups=groups)


def format_ranges(ranges: Ranges) -> tuple[str, ...]:
    return tuple(str(first) if first == last else f"{first}-{last}" for first, last in ranges)


def _local(firewall: Firewall, selectors: Sequence[Selector]) -> Iterator[Sender]:
    owners = [owner for owner in of_kind(_matches(firewall), Owner) if subtract_ranges(IDS, merge_ranges(owner.ranges))]
    users = [owner.ranges for owner in owners if owner.field == "uid"]
    users += [(rule.uids,) for rule in (*firewall.policy_rules, *firewall.twin.policy_rules) if rule.uids]
    groups = [owner.ranges for owner in owners if owner.field == "gid"]
    cgroups = [match.path for match in of_kind(_matches(firewall), InCgroup)]
    for uids, gids, cgroup in product(
        _partition(IDS, [*users, *(selector.users or () for selector in selectors)]),
        _partition(IDS, [*groups, *(selector.groups or () for selector in selectors)]),
        dict.fromkeys(["", *cgroups, *(path for selector in selectors for path in selector.cgroups or ())]),
    ):
        uid = APPLICATION_ID if contains(uids, APPLICATION_ID) else uids[0][0]
        gid = APPLICATION_ID if contains(gids, APPLICATION_ID) else gids[0][0]
        keys = {
            "users": format_ranges(uids) if any(contains(ranges, uid) for ranges in users) else (),
            "groups": format_ranges(gids) if any(contains(ranges, gid) for ranges in groups) else (),
            "cgroups": (cgroup,) if any(f"{cgroup}/".startswith(f"{path}/") for path in cgroups) else (),
        }
        flow = Flow(
            "out",
            firewall.family,
            "tcp",
            0,
            firewall.remote,
            port=SAMPLE_PORT,
            interface="",
            uid=uid,
            gid=gid,
            cgroup=cgroup,
        )
        yield Sender(replace(flow, groups=(gid,)), _keys(keys), ((0, 0),))


def _arriving(firewall: Firewall, selectors: Sequence[Selector]) -> Iterator[list[Sender]]:
    """Yield the senders, together if only the specs' MAC addresses tell them apart. One search serves them all."""
    family = firewall.family
    named = {match.address for match in of_kind(_matches(firewall), FromMac)}
    lists = [set(filter(is_mac, selector.macs)) for selector in selectors if selector.macs]
    by_lists = {tuple(mac in macs for macs in lists): mac for mac in sorted(set().union(*lists) - named)}
    divisions = [selector.sources.ranges(family) for selector in selectors if selector.sources]
    divisions += [ranges_of([rule.source]) for rule in firewall.policy_rules if rule.source]
    for link, clients in firewall.clients.items():
        for sources in _partition(clients, divisions):
            flow = Flow(
                "in", family, "tcp", sources[0][0], firewall.remote, port=SAMPLE_PORT, interface=link, forwarded=True
            )
            on_link = _keys({"interfaces": (link,)})
            yield [Sender(replace(flow, mac=mac), on_link, sources) for mac in (OTHER_MAC, *by_lists.values())]
            for mac in sorted(named):
                yield [Sender(replace(flow, mac=mac), on_link | _keys({"macs": (mac,)}), sources)]


def _matches(firewall: Firewall) -> list[object]:
    """Both families must have the same senders, because one remedy covers both."""
    return [*firewall.matches, *firewall.twin.matches]


def _keys(keys: dict[str, tuple[str, ...]]) -> Keys:
    return frozenset((key, entries) for key, entries in keys.items() if entries)


def _partition(whole: Ranges, divisions: Iterable[Ranges]) -> list[Ranges]:
    parts = [whole]
    for division in dict.fromkeys(divisions):
        parts = [half for part in parts for half in divide(part, division) if half]
    return parts
