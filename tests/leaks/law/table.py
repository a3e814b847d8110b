"""Read tests/policy_table.yaml. Run this module to print the manual's table."""

from pathlib import Path
from typing import NamedTuple

import yaml

from tests.leaks.law.specs import HEADER
from tests.leaks.law.stored import SENDERS_BY_NAME
from tests.leaks.law.surroundings import RoutingRule, Surroundings
from tests.leaks.law.world import HOST_RESOLVER, SITES, UPSTREAMS, Attempt, family_of

ENTRIES = yaml.safe_load((Path(__file__).parents[2] / "policy_table.yaml").read_text())
REJECTED = "rejected"


class Case(NamedTuple):
    """``verdicts`` has REJECTED, "direct" or the name of an upstream for each attempt."""

    title: str
    specs: list[dict]
    surroundings: Surroundings
    verdicts: dict[Attempt, str]


def cases():
    for entry in ENTRIES:
        specs = [_spec(f"s{index}", rules, entry.get("names", {})) for index, rules in enumerate(entry["specs"])]
        routing = [RoutingRule(SENDERS_BY_NAME[name], "from", None, is_strict=False) for name in entry.get("vpn", ())]
        verdicts = {}
        for number, (*connection, verdict) in enumerate(entry["connections"], 1):
            verdicts[_attempt(number, *connection)] = verdict.removeprefix("via ")
        yield Case(entry["title"], specs, Surroundings(tuple(routing)), verdicts)


def _spec(name, rules, names):
    upstreams = {rule["via"]: {"url": UPSTREAMS[rule["via"]].url} for rule in rules if "via" in rule}
    rules = [{"from": {"interfaces": ["br-lan"]}} | rule for rule in rules]
    return HEADER | {"name": name, "upstreams": upstreams, "names": names, "rules": rules}


def _attempt(number, client, zone, network, service):
    (site,) = (site for site in SITES if network in site.cidrs)
    transport, port = service.split("/")
    sender = SENDERS_BY_NAME[client]
    return Attempt(number, sender, site, family_of(network), transport, int(port), zone, HOST_RESOLVER[4], "udp")


def manual_table():
    lines = ["| Principle | Rules | Connections |", "|---|---|---|"]
    for entry in ENTRIES:
        if entry.get("main"):
            specs = "<br>In a second spec:<br>".join("<br>".join(map(_rule_text, rules)) for rules in entry["specs"])
            connections = "<br>".join(_connection_text(*connection) for connection in entry["connections"])
            lines.append(f"| {entry['title']} | {specs} | {connections} |")
    return "\n".join(lines)


def _rule_text(rule):
    return f"`{yaml.safe_dump(rule, default_flow_style=True, sort_keys=False, width=200).strip()}`"


def _connection_text(_client, zone, network, service, verdict):
    address = network.replace(".0/24", ".1")
    server = f"www.{zone} at {address}" if zone else address
    return f"{server}, {service}: **{verdict}**"


if __name__ == "__main__":
    print(manual_table())
