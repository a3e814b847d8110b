"""Draw the policies of routers with many devices, and connections that their rules match."""

import json
from typing import NamedTuple

from meshnet.core.model.cidr import parse_address
from meshnet.core.model.flow import Flow
from meshnet.host.user_files import parse_spec
from tests.random_hosts import ROUTER

UPSTREAMS = {"socks": {"url": "socks5://192.0.2.7:1080"}, "web": {"url": "http://192.0.2.7:3128"}}
VLANS = ("lan0", "lan1", "vlan30", "vlan40", "vlan50")
SENDERS = {
    "macs": lambda numbers: {"macs": [mac(number) for number in numbers]},
    "addresses": lambda numbers: {"cidrs": [address(number) for number in numbers]},
    "both families": lambda numbers: {"cidrs": [address(number, family) for number in numbers for family in (4, 6)]},
    "macs on a VLAN": lambda numbers: SENDERS["macs"](numbers) | {"interfaces": [VLANS[numbers[0] % len(VLANS)]]},
    "macs with addresses": lambda numbers: SENDERS["macs"](numbers) | SENDERS["addresses"](numbers),
    "nobody": lambda _: {"cidrs": ["attached"]},  # the tests' facts have no networks
    "networks": lambda numbers: {"interfaces": [("lan+", "lan1+", "lan1", "vlan+")[numbers[0] % 4]]},
    "users": lambda numbers: {"users": [1000 + 2 * number for number in numbers]},
    "teams": lambda numbers: {"groups": [1000 + numbers[0] % 2]},
    "services": lambda numbers: {"cgroups": [("a.slice", "a.slice/b.service")[numbers[0] % 2]]},
}
EFFECTS = {
    "exempt": lambda _: {"action": "direct"},
    "blocked": lambda _: {"action": "reject"},
    "own upstream": lambda _: {"action": "proxy", "via": "web"},
    "blocked names": lambda numbers: {"to": {"domains": [f"*.site{numbers[0]}.test"]}, "action": "reject"},
    "exempt names": lambda numbers: {"to": {"domains": [f"*.site{numbers[0]}.test"]}, "action": "direct"},
    "blocked ports": lambda numbers: {"to": {"ports": [80, *(2000 + 2 * n for n in numbers)]}, "action": "reject"},
    "exempt servers": lambda numbers: {"to": {"cidrs": [server(number) for number in numbers]}, "action": "direct"},
    "proxied servers": lambda numbers: {"to": {"cidrs": [server(number) for number in numbers]}, "action": "proxy"},
    "VPN": lambda _: {"to": {"interfaces": ["wg0"]}, "action": "direct"},
}
DEFAULTS = ({"action": "proxy", "via": "socks"}, {"action": "proxy"}, {"action": "reject"})


def mac(number):
    return f"02:00:00:01:{number // 256:02x}:{number % 256:02x}"


def address(number, family=4):
    """Return an address that doesn't touch the next one, so that no two merge."""
    return f"10.50.{number // 100}.{2 * (number % 100) + 2}" if family == 4 else f"fd50::{2 * number + 2:x}"


def server(number):
    return f"100.100.{number // 100}.{2 * (number % 100) + 2}"


class Kind(NamedTuple):
    """A policy repeats the ``pattern`` of senders and effects for new devices, and ends with ``defaults``.

    With ``has_blocklist``, the rules that reject are in a second spec.
    """

    pattern: list[tuple[str, str]]
    defaults: list[dict]
    has_blocklist: bool = False

    def documents(self, repeats, devices_per_rule=1):
        rules = {"lan": [], "blocklist": []}
        for index, (senders, effect) in enumerate(self.pattern * repeats):
            numbers = range(index * devices_per_rule, (index + 1) * devices_per_rule)
            rule = {"from": SENDERS[senders](numbers), **EFFECTS[effect](numbers)}
            rules["blocklist" if self.has_blocklist and rule["action"] == "reject" else "lan"].append(rule)
        networks = [*({"interfaces": [vlan]} for vlan in VLANS), {"users": ["*"]}]
        rules["lan"] += [{"from": senders, **rest} for senders, rest in zip(networks, self.defaults, strict=False)]
        header = {"apiVersion": "meshnet/v1", "kind": "Host", "upstreams": UPSTREAMS}
        return [header | {"name": name, "rules": own} for name, own in rules.items() if own]

    def specs(self, repeats, devices_per_rule=1):
        return [parse_spec(json.dumps(document), "spec") for document in self.documents(repeats, devices_per_rule)]


def random_kind(random):
    pattern = [(random.choice(list(SENDERS)), random.choice(list(EFFECTS))) for _ in range(random.randint(2, 8))]
    defaults = [DEFAULTS[0], *random.choices(DEFAULTS, k=random.randint(0, 5))]
    return Kind(pattern, defaults, has_blocklist=random.random() < 0.3)


def random_connection(random, devices):
    """Return a flow that may combine the MAC address of one device with the IP address of another."""
    first = random.randrange(devices + 1)
    second = random.choice([first, random.randrange(devices + 1)])
    family, destination = parse_address(
        random.choice([server(first), server(second), "203.0.113.9", "2001:db8:1::9", "198.18.0.9", "2001:2::9"])
    )
    is_arriving = random.random() < 0.7
    _, source = parse_address(address(second, family) if is_arriving else ROUTER["wan"][family])
    traffic = family, random.choice(["tcp", "udp"]), source, destination, random.choice([53, 80, 443])
    if is_arriving:
        return Flow("in", *traffic, random.choice(["lan0", "lan1", "wan"]), forwarded=True, mac=mac(first), exit="wan")
    cgroup = random.choice(["", "a.slice", "a.slice/b.service"])
    return Flow("out", *traffic, "wan", uid=1000 + 2 * first, gid=1000 + random.randrange(3), cgroup=cgroup)
