"""Draw sets of Host specs from all fields, as the documents that a user would write."""

from tests.leaks.law.world import (
    APP,
    CGROUP,
    CONTAINER,
    DAEMON,
    DNS_PORT,
    FORWARD_TARGET,
    LINKS,
    MAX_ATTEMPTS,
    OTHER_PROXY_PORTS,
    OTHER_RESOLVER,
    PEER,
    PORTS,
    SITES,
    UPSTREAMS,
    VPN,
    WAN,
    ZONES,
)

HEADER = {"apiVersion": "meshnet/v1", "kind": "Host"}
FILES = {
    "password": ["secret"],
    **{f"site{index}.txt": site.cidrs for index, site in enumerate(SITES)},
    **{f"below-{zone}.txt": [f"*.{zone}"] for zone in ZONES},
    **{f"some-{zone}.txt": [zone, *(f"try{n}.{zone}" for n in range(1, MAX_ATTEMPTS, 2))] for zone in ZONES},
}
CROWD = 40
_LAN = {"from": {"interfaces": ["br-lan"]}}
ADDITIONS = {
    "resolver": {"names": {"resolver": OTHER_RESOLVER[4]}},
    "addresses": {"names": {"addresses": "real"}},
    "subdomains": {
        "rules": [
            {**_LAN, "to": {"domainFiles": [{"path": "some-a.test.txt", "subdomains": True}]}, "action": "reject"}
        ]
    },
    "one policy": {"rules": [{**_LAN, "to": {"interfaces": [VPN]}, "action": "direct"}, {**_LAN, "action": "proxy"}]},
}
"""An example of each thing that 0.4.0 refuses. An older checkout is tested without those that it can't load."""


def needs_proxy(spec):
    return "unwrap" in spec or uses_own_proxy(spec)


def uses_own_proxy(spec):
    return any(rule["action"] == "proxy" or has_domains(rule) for rule in spec["rules"])


def has_domains(rule):
    return not {"domains", "domainFiles"}.isdisjoint(rule.get("to", ()))


def with_crowd(spec, position):
    """Insert rules for absent devices, so many that the proxy's ports are shared and it looks at source addresses."""
    devices = [{"macs": [f"02:00:00:01:00:{number:02}"]} for number in range(3)]
    devices += [{"cidrs": [f"172.20.0.{2 * number}"]} for number in range(CROWD)]
    crowd = [{"from": device, "to": {"ports": [9000]}, "action": "reject"} for device in devices]
    return spec | {"rules": [*spec["rules"][:position], *crowd, *spec["rules"][position:]]}


class Generator:
    """Most rules are about a few ``senders``, so that the specs meet."""

    def __init__(self, random, senders, additions=tuple(ADDITIONS)):
        self._random, self._senders, self._additions = random, senders, additions
        self._shares_names = False

    def specs(self):
        """Return one to three specs. Only one may proxy a packet, so local and arriving traffic each get an owner."""
        count = self._pick(1, 2, 2, 3, 3)
        owners = {is_local: self._random.randrange(count) for is_local in (False, True)}
        # Another program's proxy would overlap with the DNS that a second spec takes.
        self._shares_names = "one policy" in self._additions and self._chance(0.5)
        ranges = self._some(0.15, ipv4="198.19.0.0/16", ipv6="2001:2:0:1::/64")
        return [
            self._spec(index, [one for one in self._senders if owners[one.is_local] == index], ranges)
            for index in range(count)
        ]

    def _spec(self, index, owned, ranges):
        rules = [self._rule(owned) for _ in range(self._random.randint(2, 6) if owned else self._pick(1, 2))]
        for sender in self._senders:
            rules += self._last_rules(sender, owned)
        names = self._some(
            0.3, resolver=OTHER_RESOLVER[self._pick(4, 6)], addresses=self._pick("real", "real", "synthetic")
        )
        sections = {
            "proxy": self._proxy(index, rules),
            "upstreams": {rule["via"]: self._upstream(rule["via"]) for rule in rules if "via" in rule},
            "names": ranges | {key: setting for key, setting in names.items() if key in self._additions},
            "routing": self._routing() if index == 0 else {},
            "unwrap": [self._unwrap(index)] if self._chance(0.05) else [],
        }
        return {**HEADER, "name": f"s{index}", **{key: part for key, part in sections.items() if part}, "rules": rules}

    def _rule(self, owned):
        sender = self._pick(*self._senders, *owned, *owned)
        actions = ["reject", "reject", "direct"]
        if sender in owned:
            actions += ["direct", *["proxy"] * 5]
        if sender in owned and not self._shares_names:
            actions += [*OTHER_PROXY_PORTS, "proxy" if sender.is_local else "forward"]
        action = self._pick(*actions)
        may_name = sender in owned or (self._shares_names and self._chance(0.7))
        takes_names = may_name and action in ("proxy", "direct", "reject")
        rule = {"from": self._from(sender), "to": self._to(takes_names), "action": action}
        rule |= self._some(0.25, transport=self._pick("tcp", "udp", "all"))
        if action == "direct" and self._can_confine(sender, owned) and self._chance(0.25):
            rule["to"]["interfaces"] = self._exits()
        elif action == "direct" and not has_domains(rule) and self._chance(0.2):
            del rule["from"]
        return rule | self._parameters(rule)

    def _last_rules(self, sender, owned):
        """Return the usual ends of a spec: a confinement, an allowlist's reject, or a proxy for the rest."""
        rest = {"from": self._from(sender), "action": "reject"}
        if self._can_confine(sender, owned) and self._chance(0.2):
            return [{**rest, "to": {"interfaces": self._exits()}, "action": "direct"}, rest]
        if sender in owned and self._chance(0.4):
            rest["action"] = self._pick("proxy", "proxy", "reject")
            return [rest | self._parameters(rest)]
        return []

    def _can_confine(self, sender, owned):
        return "one policy" in self._additions or (sender.is_local and not owned)

    def _exits(self):
        return self._pick([VPN], [VPN], ["wg+"], [WAN], [VPN, WAN])

    def _parameters(self, rule):
        if rule["action"] == "proxy":
            names = [
                name for name, one in UPSTREAMS.items() if one.scheme == "socks5" or rule.get("transport") != "udp"
            ]
            return self._some(0.45, via=self._pick(*names))
        if rule["action"] == "forward":
            return {"address": self._families(FORWARD_TARGET.values()), **self._some(0.4, port=PORTS[0], hairpin=True)}
        return {"port": OTHER_PROXY_PORTS[rule["action"]]} if rule["action"] in OTHER_PROXY_PORTS else {}

    def _from(self, sender):
        if sender.is_local:
            keys = {"users": [self._pick(*[sender.uid] * 5, "4001-4004", "*")], "groups": [sender.gid]}
            keys |= {"cgroups": [self._pick(sender.cgroup, CGROUP)]} if sender.cgroup else {}
        else:
            keyword = [self._pick("any", "private", "attached")]
            keys = {
                "interfaces": [self._pick(sender.interface, sender.interface, sender.interface[:3] + "+")],
                "cidrs": self._pick(list(sender.addresses.values()), LINKS[sender.interface].cidrs, keyword),
                "macs": [sender.mac],
            }
            keys |= {"containers": [CONTAINER]} if sender == APP else {}
        return dict(self._random.sample(list(keys.items()), self._pick(1, 1, 1, 2)))

    def _to(self, takes_names):
        keywords = self._pick(["any"], ["any", "host"], ["private"], ["attached", "link"], ["0.0.0.0/0"], ["::/0"])
        site = self._families(self._pick(*SITES).cidrs)
        keys = [("cidrs", site), ("cidrs", self._pick(keywords, keywords, [*site, *OTHER_RESOLVER.values()]))]
        keys += [("files", [f"site{self._random.randrange(len(SITES))}.txt"])]
        if takes_names:
            keys += [("domains", [self._domain()]), ("domains", sorted({self._domain(), self._domain()}))]
            keys += [("domainFiles", [self._domain_file()])] * 2
        ports = self._random.sample([*PORTS, DNS_PORT, "7000-8080"], self._pick(1, 2))
        return dict(self._random.sample(keys, self._pick(1, 1, 1, 2))) | self._some(0.25, ports=ports)

    def _domain(self):
        pattern = self._pick(*(f"*.{zone}" for zone in ZONES), "*.test", self._pick("*", "a.test"))
        return f"{pattern}:{self._pick(*PORTS)}" if self._chance(0.15) else pattern

    def _domain_file(self):
        path = f"{self._pick('below', 'some')}-{self._pick(*ZONES)}.txt"
        entry = self._pick(path, {"path": path, "subdomains": self._chance(0.8)})
        return entry if "subdomains" in self._additions else path

    def _proxy(self, index, rules):
        proxy = self._some(0.15, ports=f"{700 + 100 * index}-{799 + 100 * index}")
        if self._chance(0.15) or any(rule["action"] in OTHER_PROXY_PORTS for rule in rules):
            proxy |= self._pick(
                {"marks": [DAEMON.mark]},
                {"users": [DAEMON.uid]},
                {"groups": [DAEMON.gid]},
                {"cgroups": [DAEMON.cgroup]},
            )
        if self._chance(0.1):
            proxy |= {"originalSource": True, **self._some(0.5, originalPort=True)}
        return proxy

    def _upstream(self, name):
        return {"url": UPSTREAMS[name].url} | self._pick({}, {"user": "bob", "passwordFile": "password"})

    def _routing(self):
        routing = self._some(0.1, returnPath=True, replyInterfaces=[VPN])
        if self._chance(0.1):
            routing |= {"replyVia": list(LINKS[WAN].host(PEER).values()), "replyPorts": [PORTS[-1]]}
            routing |= self._some(0.5, replyMacs=["02:00:00:00:09:09"])
        return routing

    def _unwrap(self, index):
        entry = {"listen": f"127.0.0.1:{2525 + index}", "to": "127.0.0.1:25", "trust": "127.0.0.1", "workers": 1}
        udp = self._pick({}, {"transport": "all", "udpHeaders": "first"})
        return entry | udp | self._some(0.4, container=CONTAINER, maxConnections=10)

    def _families(self, pair):
        return [self._pick(*pair)] if self._chance(0.2) else list(pair)

    def _some(self, probability, **fields):
        return {key: setting for key, setting in fields.items() if self._chance(probability)}

    def _pick(self, *choices):
        return self._random.choice(choices)

    def _chance(self, probability):
        return self._random.random() < probability
