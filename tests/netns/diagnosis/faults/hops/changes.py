"""Random changes on either side of the hop. Each returns its description, and a pattern for a cause that names it."""

import re

from tests.netns.diagnosis.faults.hops.site import CONTAINERS, PLACES, TUNNEL_TABLE
from tests.netns.diagnosis.faults.routers.config import Rule

INSIDE = "in the namespace of process .*"


def _selector(site, rng):
    address = site.names[rng.choice(("app", "worker", "pc", "nas", "visitor", "web", "office"))]
    return rng.choice(("proto=tcp", "proto=udp", "proto=tcp port=80", "proto=58", f"src={address}", f"dst={address}"))


def stray_rule(site, state, rng):
    host = rng.choice(("router", *CONTAINERS))
    chain = rng.choice(("filter INPUT", "filter OUTPUT", "filter FORWARD", "raw PREROUTING", "mangle POSTROUTING"))
    verdict = rng.choice(("drop", "reject")) if chain.startswith("filter") else "drop"
    line = f"{chain} {_selector(site, rng)} {verdict}"
    state.hosts[host].rules.insert(0, Rule.parse(line))
    return f"{host}: {line}", f"{'' if host == 'router' else INSIDE}{chain}:1"


def lost_rule(site, state, rng):
    rules = state.hosts["router"].rules
    rule = rules.pop(rng.randrange(len(rules)))
    jobs = {"dnat": "no DNAT rule", "masquerade": "without source NAT"}
    return rule.text(site.family), jobs.get(rule.target[0], f"filter {rule.chain}")


def wrong_nat(site, state, rng):
    router = state.hosts["router"]
    rule = rng.choice([rule for rule in router.rules if rule.table == "nat"])
    pattern = router.position(rule)
    if rule.target[0] == "dnat":
        part = rng.choice((1, 2))  # the address or the port
        rule.target[part] = rule.target[part][:-1] + "7"
    else:
        rule.conditions["oif"] = rng.choice(("eth9", "wg0"))
    return rule.text(site.family), pattern


def wrong_route(site, state, rng):
    host = rng.choice((*CONTAINERS, *CONTAINERS, "nas", "office"))
    network = site.names[f"{rng.choice(('lan0', 'wg0', 'far'))}_net"]
    if network == site.names[f"{PLACES[host][1]}_net"]:
        return "nothing", ""
    routing = state.hosts[host].routing
    stranger = site.names[PLACES[host][1]] + "9"
    routing[:], pattern = rng.choice(
        (
            ([], "no route"),
            ([f"default via {stranger}"], f"via {stranger}"),
            ([*routing, f"{network} via {stranger}"], f"via {stranger}"),
            ([*routing, f"{network} dev eth0"], f"{network} dev eth0"),
            ([*routing, f"blackhole {network}"], "blackhole"),
        )
    )
    # Doctor can't read another machine's routes, but must say that they decide.
    elsewhere = f"{re.escape(site.names[host])}.*default route"
    return f"{host}: {routing}", INSIDE + re.escape(pattern) if host in CONTAINERS else elsewhere


def wrong_listener(site, state, rng):
    state.app_address = rng.choice((None, "127.0.0.1" if site.family == 4 else "::1"))
    return str(state.app_address), INSIDE + (
        rf"listens on \[?{state.app_address}" if state.app_address else "nothing listens"
    )


def flipped_sysctl(_, state, rng):
    sysctls = state.hosts["router"].sysctls
    name = rng.choice(list(sysctls))
    sysctls[name] ^= 1
    return name, "br_netfilter" if name.startswith("bridge") else "forwarding"


def closed_tunnel(_, state, rng):
    route = f"{rng.choice(('unreachable', 'blackhole'))} default table {TUNNEL_TABLE}"
    state.hosts["router"].routing[-1] = route
    return route, f"table {TUNNEL_TABLE}"


def closed_interface(_, state, rng):
    chain = rng.choice(("filter FORWARD", "filter OUTPUT"))
    line = f"{chain} oif={rng.choice(('wg0', 'wan0', 'lan0'))} proto={rng.choice(('tcp', 'udp'))} drop"
    state.hosts["router"].rules.insert(0, Rule.parse(line))
    return line, f"{chain}:1"


WEIGHTS = {
    stray_rule: 12,
    lost_rule: 4,
    wrong_nat: 3,
    wrong_route: 7,
    wrong_listener: 2,
    flipped_sysctl: 2,
    closed_tunnel: 1,
    closed_interface: 3,
}


def make_change(site, state, rng):
    (change,) = rng.choices(list(WEIGHTS), list(WEIGHTS.values()))
    description, pattern = change(site, state, rng)
    return f"{change.__name__}: {description}", pattern
