"""Compile the one policy of a namespace: each spec's captures for the kernel, and all specs' rules for each proxy.

If several specs have domain rules for one client, a single proxy answers that client's DNS, and relays and logs its
connections to domains. meshnet prefers the proxy of a spec with ``action: proxy``. ``status`` still counts each name
under its own rule.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain

from meshnet.core.compiler.intent.host import (
    EVERYWHERE,
    own_proxy,
    rule_captures,
    sender_tables,
    spec_policy,
    with_names,
)
from meshnet.core.compiler.intent.own_proxy import OwnProxy
from meshnet.core.compiler.intent.sender_table import Key, SpecPolicy
from meshnet.core.model.captures import Addresses, CaptureList, Destinations, Selector
from meshnet.core.model.cidr import Cidr
from meshnet.core.model.facts import Facts
from meshnet.core.model.host_spec import HostSpec
from meshnet.core.model.name_policy import NameRule, qualified
from meshnet.core.model.own_proxy import Upstream
from meshnet.core.model.value import replace


class Policy:
    """The combined policy of a namespace's specs.

    ``proxies`` has one entry for each ``Host`` that needs meshnet's proxy, by name. Raises SpecError.

    ``interception`` has the outbound captures of the namespace's ``Interception``.
    """

    def __init__(self, hosts: Sequence[HostSpec], interception: CaptureList | None, facts: Facts) -> None:
        self.hosts = {host.name: host for host in sorted(hosts, key=lambda host: host.name)}
        self.proxies: dict[str, OwnProxy] = {}
        self._interception = interception
        self._facts = facts
        self._specs: list[SpecPolicy] = []
        served = [host for host in self.hosts.values() if host.uses_own_proxy]
        if not served:
            return
        specs = [spec_policy(host, facts) for host in self.hosts.values()]
        if interception:
            specs.append(_interception_policy(interception))
        self._specs = specs
        used_ports: frozenset[int] = frozenset()
        for host in served:
            others = [spec for spec in specs if spec.host is not host]
            proxy = own_proxy(host, facts, others, used_ports)
            self.proxies[host.name] = proxy
            used_ports |= frozenset(proxy.ports())

    def upstreams(self, name: str) -> dict[str, tuple[HostSpec, Upstream]]:
        """Return the upstreams that one spec's proxy may use, each with its spec, by the ``via`` of its rules."""
        own = self.hosts[name]
        upstreams = {upstream.name: (own, upstream) for upstream in own.upstreams}
        foreign_vias = set(_vias_of_other_specs(self.proxies[name]))
        for host in self.hosts.values():
            for upstream in host.upstreams:
                via = qualified(upstream.name, host.name)
                if via in foreign_vias:
                    upstreams[via] = (host, upstream)
        return upstreams

    def senders(self) -> list[Selector]:
        """Return the senders of every rule that a proxy may have to apply."""
        return [selector for spec in self._specs for selector in chain.from_iterable(spec.selectors.values())]

    def capture_lists(self) -> list[CaptureList]:
        """Return the captures of the hosts in the order of their names, and then those of the ``Interception``."""
        lists = [rule_captures(host, self._facts, self.proxies.get(name)) for name, host in self.hosts.items()]
        if self._interception:
            lists.append(self._interception)
        if not self.proxies:
            return lists
        tables = sender_tables(self._specs)
        return [with_names(spec, lists, self.hosts, tables, self.proxies.get(spec.name)) for spec in lists]


def _vias_of_other_specs(proxy: OwnProxy) -> Iterator[str]:
    """Yield the other specs' upstreams that a proxy needs, because it serves the names of their senders."""
    for group in proxy.groups():
        if group.uses_names:
            for rule in chain.from_iterable(group.others):
                yield from rule.upstreams


def _interception_policy(spec: CaptureList) -> SpecPolicy:
    """Return the captures of an ``Interception`` as rules that meshnet's proxy can evaluate."""
    rules: list[tuple[Key, NameRule]] = []
    selectors: dict[Key, Sequence[Selector]] = {}
    other_families = EVERYWHERE - Addresses.of(Cidr(family, 0, 0) for family in spec.families)
    for capture in spec.captures:
        selector = capture.selector
        exits = (selector.interfaces or ()) if selector.direction == "out" else ()
        destinations = selector.destinations or Destinations(EVERYWHERE, spec.families)
        if exits == ("lo",):  # the proxy knows this traffic by its destination, which is this host
            if capture.action != "direct" or selector.destinations:
                continue
            exits = ()
            destinations = Destinations(own=True)
        arrivals = selector.interfaces if selector.direction == "in" else None
        senders = replace(selector, interfaces=arrivals, transports=None, destinations=None, ports=None)
        destinations = replace(destinations, listed=destinations.listed - other_families)
        rule = NameRule(capture.origin, capture.action, destinations, frozenset(), selector.transports, selector.ports)
        rules.append((senders, replace(rule, interfaces=exits)))
        selectors[senders] = (senders,)
    return SpecPolicy(spec.name, None, rules, selectors)
