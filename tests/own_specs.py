"""Draw pods' specs as users write them: with their own ports, ids, marks and masks, and with the rest left out."""

import random
from dataclasses import dataclass

import yaml


@dataclass(frozen=True)
class OwnSpec:
    """A spec's text, and the steps of a scenario that say what it should do."""

    text: str
    steps: list[dict]


def draw_spec(seed) -> OwnSpec:
    chance = random.Random(seed)
    web, metrics, database, api, inbound_port, outbound_port, dns_port = chance.sample(range(81, 15000), 7)
    proxy_id = chance.choice([1000, 101, chance.randrange(2, 2**31)])
    mode = chance.choice(["tproxy", "redirect"])
    keeps_source = chance.random() < 0.7
    inbound = {"mode": mode, "port": inbound_port, "originalSource": keeps_source}
    inbound |= chance.choice([{"ports": [web]}, {"excludePorts": [metrics]}])
    outbound = {"mode": chance.choice(["redirect", "redirect", "tproxy"]), "port": outbound_port}
    outbound |= chance.choice([{"excludePorts": [database]}, {"excludeCidrs": ["10.96.7.0/24"]}])
    outbound |= chance.choice([{}, {}, {"cidrs": ["10.96.0.0/12"]}, {"otherwise": "reject"}, {"users": ["1000-1001"]}])
    shift = chance.randrange(29)
    numbers = [number << shift for number in chance.sample(range(1, 16), 4)]
    marks = {"mask": 0xF << shift}
    if "tproxy" in (mode, outbound["mode"]) or keeps_source:
        marks["inbound"] = numbers[0]
    if mode == "tproxy" or "otherwise" in outbound:
        marks["outbound"] = numbers[1]
    if outbound["mode"] == "tproxy":
        marks["connection"] = numbers[2]
    sidecar = {"uids": [proxy_id]} | chance.choice([{}, {"gids": [proxy_id]}, {"gids": [], "mark": numbers[3]}])
    document = {"apiVersion": "meshnet/v1", "kind": "Interception"}
    document |= {"sidecar": sidecar, "inbound": inbound, "outbound": outbound, "marks": marks}
    extras = {
        "name": "shop",
        "families": ["ipv4"],
        "routing": {"table": chance.randrange(1, 250)},
        "passthrough": {"ipv4": "192.0.2.6"},
        "dns": {"capture": "all", "port": dns_port},
        "dropInvalid": True,
    }
    document |= chance.sample(list(extras.items()), 2)
    from_pod = {"origin": "pod", "expect": "pod"}
    steps = [
        {"name": "web", "port": web, "expect": "client" if keeps_source else "passthrough", "through": "inbound"},
        {"name": "metrics", "port": metrics, "expect": "client", "through": "direct"},
        {"name": "database", "target": "10.96.7.5", "port": database, "through": "direct", **from_pod},
        {"name": "api", "target": "10.96.0.9", "port": api, "through": "outbound", **from_pod},
    ]
    return OwnSpec(yaml.safe_dump(document, default_flow_style=None, sort_keys=False), steps)
