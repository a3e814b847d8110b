"""What the reference says about a flow under one spec. It reads the document, and imports nothing from meshnet."""

import fnmatch
import functools
import itertools

from tests.leaks.law.specs import FILES, has_domains
from tests.leaks.law.world import (
    DNS_PORT,
    FAMILIES,
    LINKS,
    LOCAL_RESOLVER,
    PORTS,
    TRANSPORTS,
    UPSTREAMS,
    VPN,
    WAN,
    family_of,
    is_in,
)

KEYWORDS = {
    "private": ("10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7"),
    "attached": tuple(cidr for subnet in LINKS.values() for cidr in subnet.cidrs),
    "host": tuple(LOCAL_RESOLVER.values()),
    "link": ("169.254.0.0/16", "fe80::/10"),
}
EVERYWHERE = {"any": FAMILIES, "0.0.0.0/0": (4,), "::/0": (6,)}
NO_RULE = {"action": "direct"}
DIVERTING = ("tproxy", "redirect", "forward")
UNLISTED_PORT = 9


class SenderRules:
    """The rules of a spec that select one sender. ``is_a_proxy``: some spec's ``proxy`` has the sender."""

    def __init__(self, spec, sender, is_a_proxy):
        self.name, self._is_a_proxy = spec["name"], is_a_proxy
        self.rules = [] if is_proxy_of(spec, sender) else [rule for rule in spec["rules"] if _selects(rule, sender)]
        self._has_real_addresses = spec.get("names", {}).get("addresses") == "real"
        self._exits = (WAN, VPN) if any(map(_has_exits, self.rules)) else (WAN,)

    def way(self, flow, interface, *, knows_address=True):
        """Return "reject", "direct", an upstream or another action, for a flow that is routed to ``interface``."""
        rule = self.first_rule(flow, interface, knows_address=knows_address)
        action, via = rule["action"], rule.get("via")
        if via and flow.transport == "udp" and UPSTREAMS[via].scheme == "http":
            return "reject"
        if self._is_a_proxy and action != "reject":
            return "direct"
        return (via or "direct") if action == "proxy" else action

    def ways(self, flow, interface):
        """Return the possible ways. Listed addresses take no name, but the client may have got the real address."""
        return {self.way(flow, interface), self.way(flow, interface, knows_address=not flow.name)}

    def first_rule(self, flow, interface, *, knows_address=True):
        matching = list(self._matching(flow, knows_address))
        last = next((rule for rule in matching if not _has_exits(rule) or self._lists(rule, flow)), NO_RULE)
        # `to.interfaces` can't exempt what is taken before its route is known.
        is_named = self._lists(last, flow) or (flow.name and last["action"] == "proxy" and not knows_address)
        is_diverted = not flow.sender.is_local and last["action"] in DIVERTING
        if self._has_real_addresses and knows_address and last["action"] == "direct" and self._lists(last, flow):
            # A name never admits an address that a rule lists and rejects.
            rules = self._matching(flow._replace(name=""), True)
            closing = (one for one in rules if one["action"] == "direct" or _lists_address(one, flow))
            rule = next((one for one in closing if one["action"] in ("direct", "reject") and not _has_exits(one)), last)
            if rule["action"] == "reject":
                return rule
            # A real address is left to the kernel, where `to.interfaces` can't exempt arriving traffic either.
            unbound = next((one for one in matching if not _has_exits(one)), NO_RULE)
            if not flow.sender.is_local and unbound["action"] in DIVERTING:
                return unbound
        start = matching.index(last) if is_named or is_diverted else 0
        return next((rule for rule in matching[start:] if _takes_exit(rule, interface)), NO_RULE)

    def confines(self, flow, interface):
        """Return whether the flow is rejected on this interface, although ``to.interfaces`` allows it on another.

        That holds for meshnet's proxy wherever the ``proxy`` rule stands.
        """
        matching = list(self._matching(flow, True))
        rules = [rule for rule in matching if rule["action"] != "proxy"]
        if matching and matching[0]["action"] == "proxy":  # no other program gets the flow, so it can't end the search
            rules = [rule for rule in rules if rule["action"] not in DIVERTING]
            rules = list(
                itertools.dropwhile(lambda rule: rule["action"] == "reject", rules)
            )  # the proxy rule hides them
        first = next((rule for rule in rules if _takes_exit(rule, interface)), NO_RULE)
        return first["action"] == "reject" and first is not rules[0]

    def confines_helper(self, flow, interface, attempt):
        """Like ``confines``, for the way to the resolver or upstream of an attempt, whatever the rules' ports are."""
        if interface != "lo" and self.confines(flow, interface):
            return True
        is_bound, is_name_bound, named = False, False, attempt.flow()
        for rule in self.rules if interface != "lo" else ():
            is_for_address = _is_for_any(rule, flow) or _lists_address(rule, flow)
            is_for_name = any(self._lists(rule, named._replace(port=one)) for one in PORTS)
            if _has_exits(rule) and (is_for_address or is_for_name):
                if _takes_exit(rule, interface):
                    return False
                is_bound = True
                is_name_bound = is_name_bound or is_for_name
            elif is_for_address and _takes_service(rule, flow):
                if rule["action"] == "direct":
                    return False
                if is_bound and rule["action"] == "reject":  # an earlier rejection doesn't stop the proxy
                    return True
            elif self._lists(rule, named._replace(port=flow.port)) and _takes_service(rule, flow):
                if is_name_bound and rule["action"] == "reject":
                    return True
                if rule["action"] == "direct" and _takes_every_service(rule):
                    named, is_name_bound = named._replace(name=""), False  # later rules for the name never match
        return False

    def exempts_upstream(self, way_there, flow, interface):
        """Return whether a ``direct`` rule has the way to an upstream, before the rule that confines the flow."""
        exemption = next(self._matching(way_there, True), None)
        if exemption is None or exemption["action"] != "direct" or _has_exits(exemption):
            return False
        rejection = self.first_rule(flow, interface)
        return rejection["action"] == "reject" and self.rules.index(exemption) < self.rules.index(rejection)

    def _matching(self, flow, knows_address):
        for rule in self.rules:
            if _takes_service(rule, flow) and (
                self._lists(rule, flow) or _is_for_any(rule, flow) or (knows_address and _lists_address(rule, flow))
            ):
                yield rule

    def _lists(self, rule, flow):
        return bool(flow.name) and not self._is_a_proxy and _lists_name(rule, flow)

    def ways_of_name(self, attempt):
        """Return the ways of all connections to the attempt's name, or None if one of them needs its address."""
        cases = itertools.product(FAMILIES, TRANSPORTS, (*PORTS, DNS_PORT, UNLISTED_PORT), self._exits)
        ways = set()
        for family, transport, port, interface in cases:
            flow = attempt.flow(family)._replace(transport=transport, port=port)
            # An upstream without UDP is still the way that the spec gives the name, so it may be asked for it.
            via = self.first_rule(flow, interface, knows_address=False).get("via")
            ways.add(via or self.way(flow, interface, knows_address=False))
            if not ways <= {"reject", *UPSTREAMS}:
                return None
        return ways

    @property
    def answers_lookups(self):
        """Whether a name can change what happens to the sender, so that meshnet takes its DNS."""
        has_names = False
        for rule in self.rules:
            families = _any_families(rule)
            has_names = has_names or has_domains(rule) or (rule["action"] == "proxy" and bool(families))
            if has_names and rule["action"] != "direct":
                return True
            is_narrow = {"ports", "interfaces"} & set(rule.get("to", ())) or _transport(rule) != "all"
            if families == set(FAMILIES) and not is_narrow:
                break
        return False


def is_proxy_of(spec, sender):
    proxy = spec.get("proxy", {})
    identity = {"marks": sender.mark, "users": sender.uid, "groups": sender.gid, "cgroups": sender.cgroup}
    return any(own in proxy.get(key, ()) for key, own in identity.items())


def _selects(rule, sender):
    local = {
        "users": lambda entry: entry == "*" or _in_range(entry, sender.uid),
        "groups": lambda entry: entry == "*" or _in_range(entry, sender.gid),
        "cgroups": lambda entry: f"{sender.cgroup}/".startswith(f"{entry}/"),
    }
    arriving = {
        "interfaces": lambda entry: _is_interface(entry, sender.interface),
        "cidrs": lambda entry: entry == "any" or is_in(sender.addresses[4], *KEYWORDS.get(entry, [entry])),
        "macs": lambda entry: entry == sender.mac,
        "containers": lambda entry: entry == sender.name,
    }
    tests = local if sender.is_local else arriving
    return all(key in tests and any(map(tests[key], entries)) for key, entries in rule.get("from", {}).items())


def _cidrs(rule):
    to = rule.get("to", {})
    cidrs = [*to.get("cidrs", ()), *(line for path in to.get("files", ()) for line in FILES[path])]
    return cidrs if cidrs or has_domains(rule) else ["any"]


def _any_families(rule):
    families = {family for cidr in _cidrs(rule) for family in EVERYWHERE.get(cidr, ())}
    return families & set(map(family_of, rule["address"])) if "address" in rule else families


def _is_for_any(rule, flow):
    return flow.family in _any_families(rule) and flow.address not in KEYWORDS["host"]


def _lists_address(rule, flow):
    return any(is_in(flow.address, *KEYWORDS.get(cidr, [cidr])) for cidr in _cidrs(rule) if cidr not in EVERYWHERE)


def _lists_name(rule, flow):
    to = rule.get("to", {})
    files = ((one, False) if isinstance(one, str) else one.values() for one in to.get("domainFiles", ()))
    patterns = (domain.removesuffix(f":{flow.port}") for domain in to.get("domains", ()))
    return any(_matches(flow.name, one) for one in patterns) or any(_is_in_file(flow.name, *one) for one in files)


def _matches(name, pattern):
    return bool(name) and (name.endswith(pattern[1:]) if pattern.startswith("*") else name == pattern)


@functools.cache
def _is_in_file(name, path, has_subdomains):
    return any(_matches(name, line) or (has_subdomains and name.endswith(f".{line}")) for line in FILES[path])


def _transport(rule):
    return rule.get("transport", "tcp" if rule["action"] == "redirect" else "all")


def _takes_service(rule, flow):
    has_port = any(_in_range(entry, flow.port) for entry in rule.get("to", {}).get("ports", [flow.port]))
    has_family = flow.family in map(family_of, rule.get("address", [flow.address]))
    return has_port and has_family and _transport(rule) in ("all", flow.transport)


def _takes_every_service(rule):
    return "ports" not in rule.get("to", ()) and _transport(rule) == "all"


def _has_exits(rule):
    return "interfaces" in rule.get("to", ())


def _takes_exit(rule, interface):
    return any(_is_interface(pattern, interface or "") for pattern in rule.get("to", {}).get("interfaces", ["+"]))


def _is_interface(pattern, name):
    return fnmatch.fnmatchcase(name, pattern.replace("+", "*"))


def _in_range(entry, number):
    first, _, last = str(entry).partition("-")
    return int(first) <= number <= int(last or first)
