"""Say in a few lines what a spec captures."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

from meshnet.core.compiler.intent.host import ON_LINK, PRIVATE, written_captures
from meshnet.core.compiler.intent.interception import all_captures
from meshnet.core.compiler.pipeline import resolve
from meshnet.core.model.captures import Addresses, Capture, CaptureList, Destinations, Selector
from meshnet.core.model.cidr import LINK_LOCAL, Cidr, Family
from meshnet.core.model.facts import Facts
from meshnet.core.model.host_spec import AnySpec, HostSpec
from meshnet.core.model.observed.containers import ABSENT
from meshnet.core.model.own_proxy import UnwrapEntry
from meshnet.core.model.ranges import Ranges, format_range, merge_ranges, subtract_ranges
from meshnet.core.model.spec import MAX_ID, Spec
from meshnet.core.model.value import replace

MAX_LINES = 20
MAX_ITEMS = 5
MAX_NAMED_NETWORKS = 2
MAX_COMPARED = 50
"""Among more exemptions than this, a line also counts those that another one covers."""

SSH_PORT = 22
FAMILIES: tuple[Family, ...] = (4, 6)
BUILT_IN = ("outbound.loopbackCidr", "outbound.mode")
"""Origins of an Interception's captures for loopback, multicast and a gateway's own addresses."""

THIS_HOST = "this host"
NEARBY = {THIS_HOST: Destinations(own=True), "link-local addresses": Destinations(Addresses.of(LINK_LOCAL.values()))}


def summarise_all(specs: Iterable[AnySpec], facts: Facts, *, may_be_host: bool = True) -> tuple[str, ...]:
    return tuple(f"{spec.name}: {line}" for spec in specs for line in summarise(spec, facts, may_be_host=may_be_host))


def summarise(spec: AnySpec, facts: Facts, *, may_be_host: bool = True) -> tuple[str, ...]:
    """Return a sentence for each rule that acts on traffic, such as "TCP from br-lan is redirected to port 12345".

    An Interception's sentences mention SSH and ``kind: Host`` only if the target namespace ``may_be_host``.
    """
    if isinstance(spec, HostSpec):
        lines = list(_Writer(written_captures(spec, facts), facts, _list_sizes(spec), spec).lines())
        lines += map(_unwrap_line, spec.unwrap)
    else:
        lines = list(_interception_lines(spec, facts, may_be_host=may_be_host))
    if len(lines) > MAX_LINES:
        lines[MAX_LINES - 1 :] = [f"and {len(lines) - MAX_LINES + 1:,} more rules"]
    return (*lines, *_reply_lines(spec), *_attached_lines(spec, facts)) or ("nothing is intercepted",)


def container_notes(spec: AnySpec, facts: Facts) -> tuple[str, ...]:
    """Say for which of the spec's containers and networks there are no rules, and why."""
    known = {container.name: container.problems for container in facts.containers}
    offline = "the rules for the container {} are left out, because only a live host knows its addresses"
    notes = tuple(text for name in spec.container_names for text in known.get(name, (offline.format(name),)))
    if isinstance(spec, HostSpec) and spec.follows_networks and facts.attached is None:
        notes += ("attached and hairpin match nothing here, because only a live host knows its networks",)
    return notes


def _attached_lines(spec: AnySpec, facts: Facts) -> Iterator[str]:
    if isinstance(spec, HostSpec) and facts.attached is not None and any(rule.names_attached for rule in spec.rules):
        networks = _join(list(dict.fromkeys(str(network.cidr) for network in facts.attached))) or "empty"
        yield f"attached is now {networks}; `meshnet watch` follows changes"


def _interception_lines(spec: Spec, facts: Facts, *, may_be_host: bool) -> Iterator[str]:
    captures = all_captures(*resolve(spec, facts))
    hidden = {*BUILT_IN, *(["outbound.ports"] if spec.outbound.cidrs == "*" else [])}
    shown = tuple(capture for capture in captures.captures if capture.origin not in hidden)
    only_family = f" (only IPv{spec.families[0]})" if spec.families != "auto" and len(spec.families) == 1 else ""
    writer = _Writer(replace(captures, captures=shown), facts, {}, mentions_ssh=may_be_host)
    yield from (line + only_family for line in writer.lines())
    if spec.outbound.active and spec.outbound.ports and spec.outbound.cidrs:
        yield "outbound.ports adds to outbound.cidrs. To intercept only those ports, set outbound.cidrs to []"
    sections = {"inbound": spec.inbound.active, "outbound": spec.outbound.active}
    omitted = [name for name, is_active in sections.items() if is_active and name not in spec.source.key_lines]
    if may_be_host and omitted and "kind" in spec.source.key_lines:
        yield f"all {_join(omitted)} TCP is intercepted by default. To intercept only what you list, use kind: Host"


def _reply_lines(spec: AnySpec) -> Iterator[str]:
    routing = spec.routing
    if (routing.return_path or spec.proxy.original_source) if isinstance(spec, HostSpec) else spec.has_return_path:
        yield "replies to a proxy that connects from its client's address return to that proxy"
    if routing.reply_interfaces:
        yield f"connections that arrive on {_join(routing.reply_interfaces, 'or')} are answered there"
    if routing.reply_via:
        ports = merge_ranges((entry.first, entry.last) for entry in routing.reply_ports)
        source = f" from {_ports(ports)}" if ports else ""
        yield f"replies{source} go through the front proxy {_join([cidr.address for cidr in routing.reply_via])}"


def _list_sizes(spec: HostSpec) -> dict[str, int]:
    """Return the number of networks of each rule as it was written, because captures have them merged."""
    sizes = {}
    for index, rule in enumerate(spec.rules):
        cidrs = [cidr for cidr in rule.to.cidrs if not isinstance(cidr, str) and not cidr.covers_all]
        private = _count(PRIVATE) if "private" in rule.to.cidrs else 0
        if "attached" not in rule.to.cidrs:
            sizes[f"rules[{index}]"] = len(cidrs) + private + sum(file.count for file in rule.to.files)
    return sizes


class _Writer:
    def __init__(
        self,
        captures: CaptureList,
        facts: Facts,
        sizes: Mapping[str, int],
        spec: HostSpec | None = None,
        *,
        mentions_ssh: bool = True,
    ) -> None:
        self._mentions_ssh = mentions_ssh
        self._spec = spec or HostSpec()
        self._rules = {f"rules[{index}]": rule for index, rule in enumerate(self._spec.rules)}
        self._list = captures
        self._sizes = sizes
        self._users = {number: name for name, number in facts.uids}
        self._containers = {link.mac: container.name for container in facts.containers for link in container.links}
        self._groups = {number: name for name, number in facts.gids}

    def lines(self) -> Iterator[str]:
        """Yield a line for each rule. Each looks at all earlier rules, so those that are never shown stay empty."""
        merged = _merge_transports(self._list.captures)
        captures = [capture for capture in merged if self._domains(capture) or not _is_empty(capture.selector)]
        acting = (index for index, capture in enumerate(captures) if capture.action != "direct")
        for number, index in enumerate(acting):
            yield self._line(captures[index], captures[:index]) if number < MAX_LINES else ""

    def _line(self, capture: Capture, before: list[Capture]) -> str:
        selector = capture.selector
        earlier = [other for other in before if _may_meet(other.selector, selector)]
        by_name = [
            other for other in before if self._domains(other) and _may_meet(_to_anywhere(other.selector), selector)
        ]
        exemptions = [other for other in earlier if other.action == "direct"]
        takers = (other for other in earlier if other.action != "direct")
        is_rest = any(not any(_covers(exempt.selector, taker.selector) for exempt in exemptions) for taker in takers)
        left_out = _left_out(capture)
        still_open = list(_still_open(selector, left_out, before))
        is_rest = is_rest or any(other.action != "direct" for other in by_name) or len(still_open) < len(left_out)
        subject = ("other " if is_rest else "") + (_transports(selector) or "traffic")
        is_narrower = capture.action == "proxy" or self._domains(capture)
        if selector.transports is None and not (still_open or is_narrower):
            subject = f"all {subject}"
        blocks_all = _blocks_every_host(capture) and not self._domains(capture)
        targets = self._targets(replace(capture, selector=_to_anywhere(selector)) if blocks_all else capture)
        ssh = ", including SSH," if self._mentions_ssh and _takes_ssh(capture, earlier) else ""
        parts = [f"{subject} from {self._senders(selector)}{targets}{ssh} {self._outcome(capture)}"]
        if blocks_all and THIS_HOST not in left_out:
            parts.append(f"even to {THIS_HOST}")
        exceptions = self._exceptions(selector, exemptions)
        if _may_take_names(selector) or self._domains(capture):
            exceptions += (
                self._domains(other) for other in by_name if other.action == "direct" and other not in exemptions
            )
        if selector.direction == "out" and self._list.proxy:
            exceptions.insert(0, "the proxy")
        if exceptions or still_open:
            parts.append(f"except for {_join_after(exceptions, still_open)}")
        if capture.hairpin and capture.hairpin != Addresses():
            parts.append(f"and clients in {_networks(capture.hairpin)} appear as this host")
        return ", ".join(parts)

    def _outcome(self, capture: Capture) -> str:
        verb = "are" if len(set(capture.selector.transports or ())) > 1 else "is"
        if capture.action == "proxy":
            upstreams = (
                f"{upstream.name} ({upstream.url})" for upstream in self._spec.upstreams_of(self._rules[capture.origin])
            )
            return f"{verb} sent through " + (" or else ".join(upstreams) or "meshnet's proxy")
        outcomes = {
            "reject": "blocked",
            "forward": f"forwarded to {capture.target}",
            "tproxy": f"sent by TPROXY to {capture.target}",
        }
        return f"{verb} " + outcomes.get(capture.action, f"redirected to {capture.target}")

    def _exceptions(self, scope: Selector, exemptions: list[Capture]) -> list[str]:
        """Describe what each exemption adds to ``scope``, and count those that name only devices or only networks."""
        macs: set[str] = set()
        source_lists: list[Addresses] = []
        network_lists: list[Addresses] = []
        port_ranges: list[tuple[int, int]] = []
        size = 0
        others = []
        for capture in _widest(exemptions):
            own = _beyond(capture.selector, scope)
            keys = {key for key in Selector.__match_args__[1:] if getattr(own, key) is not None}
            if keys == {"macs"} and not self._container_names(own):
                macs.update(own.macs or ())
            elif keys == {"sources"} and own.sources:
                source_lists.append(own.sources)
            elif keys == {"ports"}:
                port_ranges += own.ports or ()
            elif (
                own.destinations
                and keys == {"destinations"}
                and own.destinations == Destinations(own.destinations.listed)
            ):
                network_lists.append(own.destinations.listed)
                size += self._sizes.get(capture.origin) or _count(own.destinations.listed)
                if _may_take_names(scope) and (domains := self._domains(capture)):
                    others.append(domains)
            else:
                others.append(self._phrase(replace(capture, selector=own)))
        sources = Addresses.union(source_lists)
        networks = Addresses.union(network_lists)
        ports = merge_ranges(port_ranges)
        singles = Addresses(
            *(tuple(pair for pair in sources.ranges(family) if pair[0] == pair[1]) for family in FAMILIES)
        )
        devices = len(macs) + _count(singles)
        subnets = sources - singles
        counted = [
            _plural(devices, "device") if devices else "",
            f"clients in {_networks(subnets)}" if _count(subnets) else "",
            _networks(networks, size) if size else "",
            _ports(ports) if ports else "",
        ]
        return [*filter(None, counted), *dict.fromkeys(others)]

    def _phrase(self, capture: Capture, everything: str = "all of it") -> str:
        selector = capture.selector
        if capture.is_bound:
            field = "interfaces" if selector.direction == "out" else "exits"
            anywhere = replace(capture, selector=replace(selector, **{field: None}), is_bound=False)
            return f"{self._phrase(anywhere, 'traffic')} through {_join(getattr(selector, field) or ())}"
        has_senders = replace(selector, transports=None, destinations=None, ports=None) != Selector(selector.direction)
        senders = f" from {self._senders(selector)}" if has_senders else ""
        subject = _transports(selector) if selector.transports else "traffic"
        is_remote = selector.destinations == Destinations(remote=FAMILIES) and not selector.ports
        rest = senders + (" to remote hosts" if is_remote else self._targets(capture))
        return subject + rest if rest or selector.transports else everything

    def _senders(self, selector: Selector) -> str:
        sources = _networks(selector.sources) if selector.sources else ""
        interfaces = _join(selector.interfaces or (), "or")
        if selector.direction == "in":
            macs = selector.macs or ()
            devices = _plural(len(macs), "device") if len(macs) > 1 else "".join(macs)
            if names := self._container_names(selector):
                devices = f"container {_join(names, 'or')}"
            return (
                " on ".join(filter(None, (" at ".join(filter(None, (devices, sources))), interfaces))) or "other hosts"
            )
        users = None if selector.users == ((0, MAX_ID),) else selector.users
        owners = (
            _ids("user", users, self._users) if users else "",
            _ids("group", selector.groups, self._groups) if selector.groups else "",
            f"cgroup {_join(selector.cgroups, 'or')}" if selector.cgroups else "",
        )
        return (" in ".join(filter(None, owners)) or "local processes") + (f" via {interfaces}" if interfaces else "")

    def _container_names(self, selector: Selector) -> list[str]:
        """Return nothing unless all of the selector's MAC addresses are those of containers."""
        macs = selector.macs or ()
        if not all(mac in self._containers or mac.startswith(ABSENT) for mac in macs):
            return []
        return list(dict.fromkeys(self._containers.get(mac, mac.removeprefix(ABSENT)) for mac in macs))

    def _domains(self, capture: Capture) -> str:
        """Return the names that a capture's rule lists, or their number. It is empty if the rule has none."""
        rule = self._rules.get(capture.origin)
        if rule is None or not rule.to.has_domains:
            return ""
        count = len(rule.to.domains) + sum(file.count for file in rule.to.domain_files)
        return _plural(count, "domain") if rule.to.domain_files or count > MAX_ITEMS else _join(rule.to.domains, "or")

    def _targets(self, capture: Capture) -> str:
        selector = capture.selector
        places = []
        destinations = selector.destinations
        if destinations is not None and destinations != Destinations(remote=FAMILIES):
            if destinations.remote:
                places.append("any host" if len(destinations.remote) > 1 else f"any IPv{destinations.remote[0]} host")
            listed = destinations.listed - ON_LINK if destinations.broadcast else destinations.listed
            if listed != Addresses():
                places.append(_networks(listed, self._sizes.get(capture.origin, 0)))
            places += ["link-local addresses"] if destinations.broadcast else []
            places += ["this host"] if destinations.own else []
        places += filter(None, (self._domains(capture),))
        text = " of ".join(filter(None, (_ports(selector.ports) if selector.ports else "", _join(places, "or"))))
        return f" to {text}" if text else ""


def _unwrap_line(entry: UnwrapEntry) -> str:
    transports = " and ".join(map(str.upper, entry.transports))
    place = f" in the container {entry.container}" if entry.container else ""
    listeners = _join([str(sockets) for sockets in entry.listen], "or")
    targets = _join([str(sockets) for sockets in entry.to], "or")
    verb = "are" if len(entry.transports) > 1 else "is"
    return f"{transports} to {listeners} {verb} unwrapped and sent to {targets}{place}"


def _may_take_names(selector: Selector) -> bool:
    """Return False for a rule that only takes this host and link-local addresses, which no name opens."""
    places = selector.destinations
    return places is None or bool(places.remote) or places.listed - ON_LINK != Addresses()


def _to_anywhere(selector: Selector) -> Selector:
    return replace(selector, destinations=None)


def _blocks_every_host(capture: Capture) -> bool:
    """Return whether a rule rejects "any" host, and at most "host" and "link" besides."""
    places = capture.selector.destinations
    if capture.action != "reject" or places is None:
        return False
    return places.remote == FAMILIES and places.listed == (ON_LINK if places.broadcast else Addresses())


def _left_out(capture: Capture) -> dict[str, Destinations]:
    """Return the places that a rejection of "any" host doesn't cover, by their names."""
    destinations = capture.selector.destinations
    if capture.action != "reject":
        return {}
    if destinations is None:  # an Interception, which rejects nothing on lo
        return {THIS_HOST: NEARBY[THIS_HOST]}
    return {
        name: addresses
        for name, addresses in NEARBY.items()
        if destinations.remote and not _includes(destinations, addresses)
    }


def _still_open(selector: Selector, left_out: Mapping[str, Destinations], before: list[Capture]) -> Iterator[str]:
    """Yield the names of the places that no earlier rule covers, with the family if only one is left."""
    for name, places in left_out.items():
        parts = {
            "IPv4": replace(places, listed=Addresses(places.listed.ipv4, ())),
            "IPv6": replace(places, listed=Addresses((), places.listed.ipv6)),
        }
        families = [family for family, part in parts.items() if not _is_taken(selector, part, before)]
        if families:
            yield name if len(families) == len(parts) else f"{families[0]} {name}"


def _is_taken(selector: Selector, places: Destinations, before: list[Capture]) -> bool:
    """Return whether an earlier rule proxies or rejects all that ``selector``'s senders send to these places."""
    for earlier in before:
        destinations = earlier.selector.destinations
        if destinations is None or _includes(destinations, places):
            others = replace(earlier.selector, destinations=None)
            if _covers(others, selector) or (earlier.action == "direct" and _may_meet(others, selector)):
                return earlier.action != "direct"
    return False


def _includes(destinations: Destinations, places: Destinations) -> bool:
    return destinations.own >= places.own and places.listed - destinations.listed == Addresses()


def _merge_transports(captures: Sequence[Capture]) -> list[Capture]:
    """Join the captures for TCP and UDP that an Interception has for one field, if their port is the same."""
    merged: list[Capture] = []
    for capture in captures:
        last = merged[-1] if merged else None
        transports = last.selector.transports if last else None
        if last and transports and last == replace(capture, selector=replace(capture.selector, transports=transports)):
            both = (*transports, *(capture.selector.transports or ()))
            merged[-1] = replace(last, selector=replace(last.selector, transports=both))
        else:
            merged.append(capture)
    return merged


def _widest(captures: list[Capture]) -> list[Capture]:
    if len(captures) > MAX_COMPARED:
        return captures
    kept: list[Capture] = []
    for capture in captures:
        if not any(_covers(other.selector, capture.selector) for other in kept):
            kept = [*(other for other in kept if not _covers(capture.selector, other.selector)), capture]
    return kept


def _beyond(selector: Selector, scope: Selector) -> Selector:
    """Return the selector without the conditions that ``scope`` already implies."""
    implied = [key for key in Selector.__match_args__[1:] if _key_covers(key, selector, scope)]
    if selector.ports and set(selector.transports or ()) == {"tcp", "udp"}:
        implied.append("transports")
    return replace(selector, **dict.fromkeys(implied))


def _covers(wide: Selector, narrow: Selector) -> bool:
    return all(_key_covers(key, wide, narrow) for key in Selector.__match_args__[1:])


def _key_covers(key: str, wide: Selector, narrow: Selector) -> bool:
    """Return whether one condition of ``wide`` certainly holds for everything that ``narrow`` selects."""
    outer = getattr(wide, key)
    inner = getattr(narrow, key)
    if outer is None or inner is None or isinstance(outer, Addresses | Destinations):
        return outer is None or outer == inner
    return not subtract_ranges(inner, outer) if key in ("users", "groups", "ports") else set(inner) <= set(outer)


def _may_meet(first: Selector, second: Selector) -> bool:
    """Return False only if no packet can match both."""
    if first.direction != second.direction:
        return False
    for key in ("users", "groups", "ports"):
        left = getattr(first, key)
        right = getattr(second, key)
        if left and right and subtract_ranges(left, right) == left:
            return False
    for key in ("transports", "macs", "interfaces"):
        left = getattr(first, key)
        right = getattr(second, key)
        has_wildcard = any(name.endswith("+") for name in (*(left or ()), *(right or ())))
        if left and right and not has_wildcard and set(left).isdisjoint(right):
            return False
    if first.sources and second.sources and first.sources - second.sources == first.sources:
        return False
    return not (first.destinations and second.destinations and _are_apart(first.destinations, second.destinations))


def _are_apart(first: Destinations, second: Destinations) -> bool:
    if (first.own and second.own) or set(first.remote) & set(second.remote):
        return False
    pairs = ((first, second), (second, first))
    for side, other in pairs:
        families = FAMILIES if other.own else other.remote
        if any(side.listed.ranges(family) for family in families):
            return False
    return first.listed - second.listed == first.listed


def _is_empty(selector: Selector) -> bool:
    nothing = ((), Addresses(), Destinations())
    return any(getattr(selector, key) in nothing for key in Selector.__match_args__[1:])


def _takes_ssh(capture: Capture, earlier: list[Capture]) -> bool:
    """Return whether logins to this host are taken, or for an Interception also those that it makes."""
    selector = capture.selector
    destinations = selector.destinations
    ssh = replace(selector, transports=("tcp",), ports=((SSH_PORT, SSH_PORT),))
    is_to_host = destinations is None or (destinations.own and selector.direction == "in")
    return is_to_host and _covers(selector, ssh) and not any(_covers(capture.selector, ssh) for capture in earlier)


def _transports(selector: Selector) -> str:
    return " and ".join(sorted({transport.upper() for transport in selector.transports or ()}))


def _ports(ranges: Ranges) -> str:
    is_one = len(ranges) == 1 and ranges[0][0] == ranges[0][1]
    return ("port " if is_one else "ports ") + _join([format_range("inet_service", *pair) for pair in ranges], ",")


def _ids(noun: str, ranges: Ranges, names: Mapping[int, str]) -> str:
    def words(first: int, last: int) -> Iterator[str]:
        if last - first < MAX_ITEMS and any(number in names for number in range(first, last + 1)):
            yield from (names.get(number, str(number)) for number in range(first, last + 1))
        else:
            yield format_range("inet_service", first, last)

    return f"{noun} {_join([word for pair in ranges for word in words(*pair)], 'or')}"


def _networks(addresses: Addresses, size: int = 0) -> str:
    if addresses == PRIVATE:
        return "private networks"
    for family in FAMILIES:
        if addresses == Addresses.of([Cidr(family, 0, 0)]):
            return f"IPv{family} clients"
    size = size or _count(addresses)
    if size > MAX_NAMED_NETWORKS:
        return _plural(size, "network")
    ipv4 = (format_range("ipv4_addr", *pair) for pair in addresses.ipv4)
    return _join([*ipv4, *(format_range("ipv6_addr", *pair) for pair in addresses.ipv6)], "or")


def _count(addresses: Addresses) -> int:
    return len(addresses.ipv4) + len(addresses.ipv6)


def _plural(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def _join_after(items: Sequence[str], last: Sequence[str]) -> str:
    """Like ``_join``, but the ``last`` items are never cut off."""
    return _join([_join(items, ","), *last] if items and last else [*items, *last])


def _join(items: Sequence[str], conjunction: str = "and") -> str:
    items = list(items)
    if len(items) > MAX_ITEMS:
        items[MAX_ITEMS - 1 :] = [f"{len(items) - MAX_ITEMS + 1:,} more"]
    last_separator = ", " if conjunction == "," else f" {conjunction} "
    return last_separator.join(filter(None, (", ".join(items[:-1]), *items[-1:])))
