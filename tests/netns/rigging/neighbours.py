"""The rules that wg-quick, tailscaled 1.102 and Docker 28 add to a host, as shell commands."""

from typing import NamedTuple

TAILNET = "100.64.0.0/10"
TAILSCALE_MARK = 0x80000
WG_QUICK_MARK = 51820
TABLES = {"wg-quick": WG_QUICK_MARK, "tailscale": 52, "tailscale-nftables": 52}
NEIGHBOURS = ("none", "wg-quick", "tailscale", "tailscale-nftables", "docker")
VALID_MARK = "sysctl -qw net.ipv4.conf.all.src_valid_mark={}"

WG_QUICK_ROUTING = (f"not fwmark {WG_QUICK_MARK} table {WG_QUICK_MARK}", "table main suppress_prefixlength 0")
TAILSCALE_ROUTING = (
    "pref 5210 fwmark 0x80000/0xff0000 lookup main",
    "pref 5230 fwmark 0x80000/0xff0000 lookup default",
    "pref 5250 fwmark 0x80000/0xff0000 unreachable",
    "pref 5270 lookup 52",
)
TAILSCALE_IPTABLES = """*filter
:ts-input -
:ts-forward -
-I INPUT -j ts-input
-I FORWARD -j ts-forward
-A ts-input -i lo -s {address} -j ACCEPT
-A ts-input -i {link} -j ACCEPT
-A ts-input -p udp --dport 41641 -j ACCEPT
-4 -A ts-input ! -i {link} -s 100.64.0.0/10 -j DROP
-A ts-forward -i {link} -j MARK --set-xmark 0x40000/0xff0000
-A ts-forward -m mark --mark 0x40000/0xff0000 -j ACCEPT
-A ts-forward -o {link} -j ACCEPT
COMMIT
*nat
:ts-postrouting -
-I POSTROUTING -j ts-postrouting
-A ts-postrouting -m mark --mark 0x40000/0xff0000 -j MASQUERADE
COMMIT
*mangle
-I PREROUTING -m conntrack --ctstate RELATED,ESTABLISHED -j CONNMARK --restore-mark --mask 0xff0000
-I OUTPUT -m conntrack --ctstate NEW -m mark ! --mark 0/0xff0000 -j CONNMARK --save-mark --mask 0xff0000
COMMIT"""
# If iptables has not created mangle OUTPUT first, tailscaled gives it the type filter.
TAILSCALE_OUTPUT = "table {ip} mangle {{ chain OUTPUT {{ type filter hook output priority -150; }}; }}"
TAILSCALE_NFTABLES = """table {ip} filter {{
    chain ts-input {{ iifname lo {ip} saddr {address} accept; iifname {link} accept; udp dport 41641 accept; }}
    chain ts-forward {{
        iifname {link} counter meta mark set meta mark & 0xff00ffff | 0x40000
        meta mark & 0xff0000 == 0x40000 accept
        oifname {link} accept
    }}
    chain INPUT {{ type filter hook input priority 0; }}
    chain FORWARD {{ type filter hook forward priority 0; }}
}}
table {ip} nat {{
    chain ts-postrouting {{ meta mark & 0xff0000 == 0x40000 masquerade; }}
    chain POSTROUTING {{ type nat hook postrouting priority 100; }}
}}
table {ip} mangle {{
    chain PREROUTING {{ type filter hook prerouting priority -150; }}
}}
insert rule {ip} filter INPUT jump ts-input
insert rule {ip} filter FORWARD jump ts-forward
insert rule {ip} nat POSTROUTING jump ts-postrouting
insert rule {ip} mangle PREROUTING ct state established,related ct mark & 0xff0000 != 0 meta mark set ct mark & 0xff0000
insert rule {ip} mangle OUTPUT ct state new meta mark & 0xff0000 != 0 ct mark set meta mark & 0xff0000"""
WG_QUICK = """table {ip} wg-quick-{link} {{
    chain preraw {{
        type filter hook prerouting priority -300
        iifname != {link} {ip} daddr {address} fib saddr type != local drop
    }}
    chain premangle {{ type filter hook prerouting priority -150; meta l4proto udp meta mark set ct mark; }}
    chain postmangle {{ type filter hook postrouting priority -150; meta l4proto udp mark 51820 ct mark set mark; }}
}}"""
DOCKER = """*raw
-A PREROUTING -d {address} ! -i {link} -j DROP
COMMIT
*filter
:DOCKER -
:DOCKER-USER -
:DOCKER-FORWARD -
-I FORWARD -j DOCKER-FORWARD
-I FORWARD -j DOCKER-USER
-A DOCKER-FORWARD -o {link} -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A DOCKER-FORWARD -o {link} -j DOCKER
-A DOCKER-FORWARD -i {link} -j ACCEPT
-A DOCKER ! -i {link} -o {link} -j DROP
COMMIT
*nat
:DOCKER -
-A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER
-A OUTPUT -m addrtype --dst-type LOCAL -j DOCKER
-A POSTROUTING -s {address} ! -o {link} -j MASQUERADE
COMMIT"""


class Neighbour(NamedTuple):
    """``link`` is the tunnel or the bridge, and ``addresses`` are the host's in the tunnel, or the container's.

    The caller adds a VPN's routes to its table. Docker leaves FORWARD's policy alone, as on a host that was a router.
    """

    name: str = "none"
    link: str = ""
    addresses: tuple[str, ...] = ()
    iptables: str = "iptables-nft"

    def commands(self):
        return [*self.firewall(), *self._network()]

    def firewall(self):
        """Yield the commands that the program runs again when it restarts."""
        match self.name:
            case "wg-quick":
                yield from self._load("nft", WG_QUICK)
            case "tailscale":
                yield from self._load(self.iptables, TAILSCALE_IPTABLES)
            case "tailscale-nftables":
                yield from (f"{command} 2>/dev/null || true" for command in self._load("nft", TAILSCALE_OUTPUT))
                yield from self._load("nft", TAILSCALE_NFTABLES)
                yield f"nft add rule ip filter ts-input iifname != {self.link} ip saddr {TAILNET} drop"
            case "docker":
                yield from self._load(self.iptables, DOCKER)

    def _network(self):
        if self.name == "docker":
            yield "ip link add docker0 type bridge"
        if self.name in TABLES:
            rules = WG_QUICK_ROUTING if self.name == "wg-quick" else TAILSCALE_ROUTING
            yield from (f"ip -{family} rule add {rule}" for family in (4, 6) for rule in rules)
            yield VALID_MARK.format(1)

    def _load(self, tool, template):
        for address in self.addresses:
            ip = "ip6" if ":" in address else "ip"
            command = "nft -f -" if tool == "nft" else f"{tool.replace('ip', ip)}-restore -w --noflush"
            yield f"echo '{template.format(ip=ip, link=self.link, address=address)}' | {command}"
