"""Compile the one policy of a namespace: each spec's captures for the kernel, and all specs' rules for each proxy."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from meshnet.core.compiler.intent.host import EVERYWHERE, host_captures, own_proxy, spec_policy
from meshnet.core.compiler.intent.own_proxy import DNS_ORIGIN, NAMES_ORIGIN, TCP_AND_UDP, OwnProxy
from meshnet.core.compiler.intent.sender_groups import Key, SpecPolicy
from meshnet.core.compiler.intent.sender_overlap import common_senders
from meshnet.core.model.captures import Addresses, Capture, CaptureList, Destinations, Selector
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
        served = [host for host in self.hosts.values() if host.uses_own_proxy]
        specs = [spec_policy(host, facts) for host in self.hosts.values()] if served else []
        specs += [_interception_policy(interception)] if served and interception else []
        ports: set[int] = set()
        for host in served:
            others = [spec for spec in specs if spec.host is not host]
            proxy = self.proxies[host.name] = own_proxy(host, facts, others, ports)
            ports = ports | {group.port for group in proxy.groups()}

    def upstreams(self, name: str) -> dict[str, tuple[HostSpec, Upstream]]:
        """Return the upstreams that one spec's proxy may use, each with its spec, by the ``via`` of its rules."""
        own = self.hosts[name]
        groups = self.proxies[name].groups()
        foreign = {
            via
            for group in groups
            if group.uses_names
            for rules in group.others
            for rule in rules
            for via in rule.upstreams
        }
        every = {
            qualified(upstream.name, host.name): (host, upstream)
            for host in self.hosts.values()
            for upstream in host.upstreams
        }
        own_upstreams = {upstream.name: (own, upstream) for upstream in own.upstreams}
        return own_upstreams | {key: every[key] for key in every if key in foreign}

    def capture_lists(self) -> list[CaptureList]:
        """Return the captures of the hosts in the order of their names, and then those of the ``Interception``."""
        lists = [host_captures(host, self._facts, self.proxies.get(name)) for name, host in self.hosts.items()]
        lists += [self._interception] if self._interception else []
        return [_with_names_exempt(captures, lists) for captures in lists] if self.proxies else lists


def _with_names_exempt(spec: CaptureList, lists: Sequence[CaptureList]) -> CaptureList:
    """Let a spec's ``reject`` pass the synthetic addresses that another spec's proxy takes. It judges the real ones."""
    origins = [capture.origin for capture in spec.captures]
    start = max((index + 1 for index, origin in enumerate(origins) if origin in (DNS_ORIGIN, NAMES_ORIGIN)), default=0)
    foreign = (capture for other in lists if other is not spec for capture in other.captures)
    exemptions: list[Capture] = []
    for names in (capture.selector for capture in foreign if capture.origin == NAMES_ORIGIN and capture.is_own_proxy):
        meeting = [
            capture
            for capture in spec.captures[start:]
            if capture.action != "direct" and _may_meet(capture.selector, names)
        ]
        # Another program's proxy for the same addresses stays an overlap, which ``apply`` reports.
        if meeting and all(capture.action == "reject" or capture.is_own_proxy for capture in meeting):
            origin = NAMES_ORIGIN if spec.is_host else meeting[0].origin
            exemptions += (Capture(selector, "reject", origin) for selector in _never_redirected(names, lists))
            exemptions.append(Capture(names, "direct", origin))
    return replace(spec, captures=(*spec.captures[:start], *dict.fromkeys(exemptions), *spec.captures[start:]))


def _may_meet(selector: Selector, names: Selector) -> bool:
    assert names.destinations is not None
    synthetic = names.destinations.listed
    places = selector.destinations or Destinations(EVERYWHERE)
    return bool(common_senders(names, selector) and (places.remote or synthetic - places.listed != synthetic))


def _never_redirected(names: Selector, lists: Sequence[CaptureList]) -> Iterator[Selector]:
    """Yield the part of ``names`` that belongs to each spec's ``proxy``."""
    for exempt in (capture.selector for spec in lists for capture in spec.proxy):
        if common := common_senders(names, exempt):
            yield replace(common, marks=exempt.marks, transports=TCP_AND_UDP, destinations=names.destinations)


def _interception_policy(spec: CaptureList) -> SpecPolicy:
    rules: list[tuple[Key, NameRule]] = []
    selectors: dict[Key, Sequence[Selector]] = {}
    other_families = EVERYWHERE - Addresses.of(Cidr(family, 0, 0) for family in spec.families)
    for capture in spec.captures:
        selector = capture.selector
        exits = (selector.interfaces or ()) if selector.direction == "out" else ()
        places = selector.destinations or Destinations(EVERYWHERE, spec.families)
        if exits == ("lo",):
            if capture.action != "direct" or selector.destinations:
                continue
            exits = ()
            places = Destinations(own=True)
        arrivals = selector.interfaces if selector.direction == "in" else None
        senders = replace(selector, interfaces=arrivals, transports=None, destinations=None, ports=None)
        places = replace(places, listed=places.listed - other_families)
        rule = NameRule(capture.origin, capture.action, places, frozenset(), selector.transports, selector.ports)
        rules.append((senders, replace(rule, interfaces=exits)))
        selectors[senders] = (senders,)
    return SpecPolicy(spec.name, None, rules, selectors)
