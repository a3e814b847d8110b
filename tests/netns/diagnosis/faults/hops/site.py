"""A working host with containers, a LAN and a tunnel. Doctor can open only the containers' namespaces.

    pc, nas --- lan0 [ router ] wan0 --- internet
app, worker --- docker0      wg0 --- office

The tunnel is a veth, which routes as WireGuard does, but has no AllowedIPs. A mark sends nas's requests for web
into it, where office answers at web's address. Some DNAT rules take connections past a server that would answer too.
"""

import contextlib
from dataclasses import dataclass

from meshnet.core.kernel import links
from meshnet.core.kernel.netlink.client import ROUTE, Netlink
from meshnet.core.kernel.netlink.neighbours import GET_NEIGHBOUR, NDMSG
from meshnet.lab.testbed.network import PREFIX_LENGTH
from tests.netns.diagnosis.faults.hosts import iptables_text, nftables_text
from tests.netns.diagnosis.faults.routers.config import Config, Probe, Rule
from tests.netns.diagnosis.faults.routers.site import ProbedSite
from tests.netns.rigging.processes import resident_in

DELETE_NEIGHBOUR = 29
NETWORKS = {
    "lan0": {4: "192.168.1.", 6: "fd00:1::"},
    "docker0": {4: "192.168.16.", 6: "fd00:1:0:16::"},
    "wg0": {4: "10.8.0.", 6: "fd00:8::"},
    "wan0": {4: "198.51.100.", 6: "2001:db8:a::"},
    "far": {4: "203.0.113.", 6: "2001:db8:1::"},
}
PLACES = {  # name -> host, network, number
    **{link: ("router", link, 1) for link in ("lan0", "docker0", "wg0", "wan0")},
    "pc": ("pc", "lan0", 20),
    "nas": ("nas", "lan0", 30),
    "app": ("app", "docker0", 2),
    "worker": ("worker", "docker0", 3),
    "office": ("office", "wg0", 2),
    "isp": ("internet", "wan0", 2),
    "web": ("internet", "far", 80),
    "visitor": ("internet", "far", 50),
    "mirror": ("office", "far", 80),
}
CONTAINERS = ("app", "worker")
SERVICES = (("tcp", 80), ("udp", 53))
WANTED = (
    *(Probe(client, "web", port, transport) for client in ("pc", "worker") for transport, port in SERVICES),
    *(Probe(client, "wan0", port) for client in ("visitor", "pc") for port in (8080, 8081)),
    Probe("visitor", "wan0", 53, "udp"),
    Probe("visitor", "wan0", 8082),
    Probe("office", "nas", 80),
    Probe("office", "app", 80),
    Probe("pc", "office", 80),
    Probe("worker", "app", 80),
    Probe("worker", "nas", 80),
    Probe("worker", "docker0", 22),
    *(Probe("nas", "web", port, transport) for transport, port in SERVICES),
    Probe("worker", "nas", 53, "udp"),
    Probe("worker", "lan0", 22),
    Probe("lan0", "nas", 53, "udp"),
)
UNWANTED = (Probe("visitor", "wan0", 22), Probe("pc", "app", 80), Probe("worker", "office", 80))
TUNNEL_TABLE = 102
RULES = """
    mangle PREROUTING src={nas} dst={web} mark 2
    nat PREROUTING src={worker} dst={nas} proto=udp port=53 dnat {web} 53
    nat PREROUTING iif=docker0 dst={lan0} proto=tcp port=22 dnat {nas} 80
    nat OUTPUT dst={nas} proto=udp port=53 dnat {office} 53
    nat PREROUTING dst={wan0} proto=tcp port=8080 dnat {app} 80
    nat PREROUTING dst={wan0} proto=udp port=53 dnat {app} 53
    nat PREROUTING dst={wan0} proto=tcp port=8081 dnat {nas} 80
    nat PREROUTING dst={wan0} proto=tcp port=8082 dnat {office} 80
    nat POSTROUTING oif=wan0 src={lan0_net} masquerade
    nat POSTROUTING oif=wan0 src={docker0_net} masquerade
    nat POSTROUTING oif=lan0 src={lan0_net} masquerade
    filter INPUT state=established accept
    filter INPUT proto=58 accept
    filter INPUT iif=docker0 proto=tcp port=22 accept
    filter INPUT drop
    filter FORWARD state=established accept
    filter FORWARD status=dnat accept
    filter FORWARD oif=wan0 accept
    filter FORWARD iif=wg0 accept
    filter FORWARD iif=lan0 oif=wg0 accept
    filter FORWARD iif=docker0 oif=lan0 accept
    filter FORWARD drop
"""


@dataclass
class State:
    """Each host's configuration, and the address that the container's server is bound to, if it runs."""

    hosts: dict
    app_address: str | None = ""


class HopSite(ProbedSite):
    def __init__(self, stack, family, backend):
        names = {name: f"{NETWORKS[link][family]}{number}" for name, (_, link, number) in PLACES.items()}
        names |= {f"{link}_net": start[family] + {4: "0/24", 6: "/64"}[family] for link, start in NETWORKS.items()}
        super().__init__(stack, family, backend, PLACES, names)
        self._app = stack.enter_context(contextlib.ExitStack())
        self.intended = {}  # the host that answers each wanted probe while nothing is broken
        self._wire()
        for container in CONTAINERS:
            stack.enter_context(resident_in(self.hosts[container]))
        for place in ("web", "mirror", "nas", "office"):
            for transport, port in SERVICES:
                self.serve(stack, place, transport, port)
        self.serve(stack, "lan0", "tcp", 22, everywhere=True)

    def _wire(self):
        router = self.hosts["router"]
        for place, (host, link, _) in PLACES.items():
            device = {"far": "lo"}.get(link, link if host == "router" else "eth0")
            if host == "router":
                links.add_bridge(router, link)
            elif link != "far":
                links.add_veth(router, f"to-{place}", self.hosts[host], device)
                links.join_bridge(router, f"to-{place}", link)
            prefix = "" if link == "far" else f"/{PREFIX_LENGTH[self.family]}"
            batch = f"link set {device} up\naddress add {self.names[place]}{prefix} dev {device}\n"
            self.run("ip -batch -", batch, host)

    def healthy(self):
        hosts = {host: Config(self.family, [], []) for host in self.hosts}
        for host in ("pc", "nas", "office", *CONTAINERS):
            hosts[host].routing.append(f"default via {self.names[PLACES[host][1]]}")
        router = hosts["router"]
        router.rules += map(Rule.parse, RULES.format(**self.names).strip().splitlines())
        router.routing.append(f"default via {self.names['isp']}")
        router.routing.append(f"default via {self.names['office']} table {TUNNEL_TABLE}")
        router.sysctls["ipv4/ip_forward" if self.family == 4 else "ipv6/conf/all/forwarding"] = 1
        router.sysctls[f"bridge/bridge-nf-call-{self.iptables}"] = 0
        return State(hosts)

    @property
    def iptables(self):
        return "iptables" if self.family == 4 else "ip6tables"

    def load(self, state):
        is_nft = self.backend == "nftables"
        ip = f"ip -{self.family}"
        for host, config in state.hosts.items():
            rules = [(rule.table, rule.chain, rule.text(self.family, is_nft)) for rule in config.rules]
            text = nftables_text(rules, "") if is_nft else iptables_text(rules)
            script = ["nft -f -" if is_nft else f"{self.iptables}-{self.backend}-restore -w 60"]
            script += [f"{ip} route flush table all proto boot"]
            script += [f"{ip} route add {route}" for route in config.routing]
            if host == "router":
                script += [f"{ip} rule del pref 1000 || :", f"{ip} rule add fwmark 2 lookup {TUNNEL_TABLE} pref 1000"]
            script += [f"sysctl -qew net/{name}={number}" for name, number in config.sysctls.items()]
            if self._loaded.get(host) != (script, text):
                self.run("\n".join(script), text, host)
                self._loaded[host] = script, text
        self._app.close()
        if state.app_address is not None:
            for transport, port in SERVICES:
                self.serve(self._app, "app", transport, port, address=state.app_address)
        self.forget_neighbours()

    def forget_neighbours(self):
        """Make every host ask again, so that no result depends on an earlier one."""
        for namespace in self.hosts.values():
            with namespace.entered(), Netlink(ROUTE, "neighbours") as netlink:
                for entry in netlink.dump(GET_NEIGHBOUR, NDMSG.pack(0, 0), repeat_until_stable=False):
                    with contextlib.suppress(OSError):
                        netlink.request(DELETE_NEIGHBOUR, 0, entry)

    def run_fix(self, commands):
        self.run("\n".join(commands))
        for host in ("router", *CONTAINERS):
            self._loaded.pop(host)
        self.forget_neighbours()
