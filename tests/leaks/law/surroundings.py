"""Random routing rules, a firewall, and a VPN client or Docker: their commands, and what they do to a flow.

Each round checks this model against the kernel before meshnet starts.
"""

import re
from typing import NamedTuple

from tests.leaks.law.world import (
    APP,
    DNS_PORT,
    FAMILIES,
    HOST,
    LINKS,
    LOCAL_RESOLVER,
    PEER,
    PORTS,
    SITES,
    TRANSPORTS,
    VPN,
    WAN,
    Sender,
    Subnet,
    family_of,
    is_in,
)
from tests.netns.rigging.neighbours import NEIGHBOURS, TABLES, VALID_MARK, Neighbour

VPN_TABLE = 42
RULE_PRIORITIES = range(20000, 20004)
TUNNELLED = {"wg-quick": ["0.0.0.0/0", "::/0"], "tailscale": SITES[2].cidrs, "tailscale-nftables": SITES[2].cidrs}
GUARD_WARNING = "stops the intercepted connections"


class RoutingRule(NamedTuple):
    """Sends a sender into the VPN. If it is strict, the sender has no route while the VPN is down."""

    sender: Sender
    key: str
    site: Subnet | None
    is_strict: bool

    def matches(self, flow):
        is_sender = flow.sender.interface == self.sender.interface if self.key == "iif" else flow.sender == self.sender
        return is_sender and (not self.site or is_in(flow.address, *self.site.cidrs))

    def commands(self, family):
        sender = self.sender
        if sender.is_local:
            selector = f"uidrange {sender.uid}-{sender.uid}"
        else:
            selector = f"iif {sender.interface}" if self.key == "iif" else f"from {sender.addresses[family]}"
        selector += f" to {self.site.cidrs[family == 6]}" if self.site else ""
        # At one priority, the kernel takes the wider rule for a duplicate.
        priority = RULE_PRIORITIES[0 if self.site else 1]
        yield f"ip -{family} rule add pref {priority} {selector} table {VPN_TABLE}"
        if self.is_strict:
            yield f"ip -{family} rule add pref {priority + 2} {selector} unreachable"


class Block(NamedTuple):
    """A firewall's rule against a sender, in a table or chain of its own that is called ``label``."""

    label: str
    tool: str
    sender: Sender
    key: str
    verdict: str
    families: tuple[int, ...]
    site: Subnet | None = None
    service: tuple[str, int] | None = None
    exit: str = ""

    def matches(self, flow, interface):
        return all(
            (
                flow.sender.is_local == self.sender.is_local
                and getattr(flow.sender, self.key) == getattr(self.sender, self.key),
                flow.family in self.families,
                flow.sender.is_local or interface != "lo",
                not self.site or is_in(flow.address, *self.site.cidrs),
                self.service in (None, (flow.transport, flow.port)),
                self.exit in ("", interface),
            )
        )

    def commands(self, family):
        if family not in self.families:
            return
        hook = "output" if self.sender.is_local else "forward"
        for_nft, for_iptables = (" ".join(words) for words in zip(*self._matches(family), strict=True))
        if self.tool != "nft":
            tool = self.tool.replace("ip", "ip6") if family == 6 else self.tool
            yield f"{tool} -w -N {self.label}"
            yield f"{tool} -w -A {self.label} {for_iptables} -j {self.verdict.upper()}"
            yield f"{tool} -w -I {hook.upper()} -j {self.label}"
            return
        rules = f"policy drop; {for_nft} return; accept" if self.verdict == "policy" else f"{for_nft} {self.verdict}"
        chain = f"chain {hook} {{ type filter hook {hook} priority 0; {rules}; }}"
        yield f"nft 'table {'ip6' if family == 6 else 'ip'} {self.label} {{ {chain}; }}'"

    def _matches(self, family):
        """Yield each match for nft and for iptables."""
        ip, own = "ip6" if family == 6 else "ip", getattr(self.sender, self.key)
        own = own[family] if self.key == "addresses" else own
        yield {
            "uid": (f"meta skuid {own}", f"-m owner --uid-owner {own}"),
            "gid": (f"meta skgid {own}", f"-m owner --gid-owner {own}"),
            "cgroup": ("", f"-m cgroup --path {own}"),
            "interface": (f"iifname {own}", f"-i {own}"),
            "addresses": (f"{ip} saddr {own}", f"-s {own}"),
            "mac": (f"ether saddr {own}", f"-m mac --mac-source {own}"),
        }[self.key]
        if self.site:
            yield f"{ip} daddr {self.site.cidrs[family == 6]}", f"-d {self.site.cidrs[family == 6]}"
        if self.service:
            yield "{} dport {}".format(*self.service), "-p {} --dport {}".format(*self.service)
        if self.exit:
            yield f"oifname {self.exit}", f"-o {self.exit}"


class Surroundings(NamedTuple):
    routing: tuple[RoutingRule, ...] = ()
    firewall: tuple[Block, ...] = ()
    is_vpn_up: bool = True
    neighbour: Neighbour = Neighbour()

    def exit_of(self, flow):
        """Return the interface by which the flow leaves without meshnet, or None if it has no route."""
        if flow.address in (*LOCAL_RESOLVER.values(), "127.0.0.1"):
            return "lo"
        rules = [rule for rule in self.routing if rule.matches(flow)]
        is_tunnelled = rules or is_in(flow.address, *TUNNELLED.get(self.neighbour.name, ()))
        if is_tunnelled and self.is_vpn_up:
            return VPN
        return None if any(rule.is_strict for rule in rules) else WAN

    def blocks(self, flow):
        return [block for block in self.firewall if block.matches(flow, self.exit_of(flow))]

    def lets_out(self, flow):
        return bool(self.exit_of(flow)) and not self.blocks(flow)

    def commands(self):
        lines = [
            line for rule in (*self.routing, *self.firewall) for family in FAMILIES for line in rule.commands(family)
        ]
        return [*self.neighbour.commands(), *dict.fromkeys(lines), *(self.vpn_commands() if self.is_vpn_up else ())]

    def vpn_commands(self):
        verb = "add" if self.is_vpn_up else "del"
        peers = LINKS[VPN].host(PEER)
        routes = [f"default via {peer} table {VPN_TABLE}" for peer in peers.values()]
        for cidr in TUNNELLED.get(self.neighbour.name, ()):
            routes.append(f"{cidr} via {peers[family_of(cidr)]} table {TABLES[self.neighbour.name]}")
        return [f"ip route {verb} {route}" for route in routes]

    def advised_commands(self, output):
        """Yield the commands that do what meshnet's warnings about the neighbour advise."""
        if "src_valid_mark" in output:
            yield VALID_MARK.format(0)
        if GUARD_WARNING in output and self.neighbour.name == "tailscale-nftables":
            yield "nft flush chain ip filter ts-input"  # stands for the node attribute that leaves the rule out
        for command in re.findall(r"`PostUp = (nft .*?)`", output):
            yield command.replace("%i", VPN)


def random_surroundings(random, senders, iptables):
    """``iptables`` is the variant that the firewall may use beside nft."""
    routing = [_random_routing(random, sender) for sender in senders if random.random() < 0.55]
    count = random.choice([0, 0, 1, 2, 3])
    firewall = [_random_block(random, f"wall{n}", random.choice(senders), iptables) for n in range(count)]
    return Surroundings(tuple(routing), tuple(firewall), random.random() < 0.75)


def random_neighbour(random, iptables):
    name = random.choice(NEIGHBOURS)
    if name == "docker":
        return Neighbour(name, APP.interface, (*APP.addresses.values(),), iptables)
    return Neighbour(name, VPN, (*LINKS[VPN].host(HOST).values(),), iptables)


def _random_routing(random, sender):
    key = "uidrange" if sender.is_local else random.choice(["iif", "from"])
    return RoutingRule(sender, key, random.choice(SITES) if random.random() < 0.2 else None, random.random() < 0.25)


def _random_block(random, label, sender, iptables):
    keys = ("uid", "gid", "cgroup") if sender.is_local else ("interface", "addresses", "mac")
    key = random.choice([key for key in keys if getattr(sender, key)])
    tool = iptables if key == "cgroup" else random.choice(["nft", iptables])
    verdict = random.choice(["drop", "reject", "policy" if tool == "nft" else "drop"])
    service = random.choice(TRANSPORTS), random.choice([*PORTS, DNS_PORT])
    targets = [("site", random.choice(SITES)), ("service", service), ("exit", WAN)]
    families = random.choice([FAMILIES, FAMILIES, (4,), (6,)])
    return Block(label, tool, sender, key, verdict, families, **dict(random.sample(targets, random.choice([1, 1, 2]))))
