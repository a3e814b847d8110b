"""The rules that wg-quick, tailscaled 1.102 and Docker 28 add to a host, as shell commands.

Each function takes the interface of the tunnel or bridge, and the host's or the container's addresses by family.
"""

TAILNET = "100.64.0.0/10"
TAILSCALE_MARK = 0x80000
WG_QUICK_MARK = 51820
PROTOCOLS = {4: "ip", 6: "ip6"}
NEIGHBOURS = ("none", "wg-quick", "tailscale", "tailscale-nftables", "docker")
VALID_MARK = "sysctl -qw net.ipv4.conf.all.src_valid_mark={}"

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
    chain OUTPUT {{ type route hook output priority -150; }}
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


def tailscale(link, addresses, tool):
    """``tool`` is "nft" for the nftables mode, or else a variant of iptables. The caller fills table 52."""
    yield from _load(tool, TAILSCALE_NFTABLES if tool == "nft" else TAILSCALE_IPTABLES, link, addresses)
    if tool == "nft":
        yield f"nft add rule ip filter ts-input iifname != {link} ip saddr {TAILNET} drop"
    yield from (f"ip -{family} rule add {rule}" for family in addresses for rule in TAILSCALE_ROUTING)
    yield VALID_MARK.format(1)


def wg_quick(link, addresses):
    """A tunnel for all traffic. The caller adds the default routes to table 51820."""
    yield from _load("nft", WG_QUICK, link, addresses)
    for family in addresses:
        yield f"ip -{family} rule add not fwmark {WG_QUICK_MARK} table {WG_QUICK_MARK}"
        yield f"ip -{family} rule add table main suppress_prefixlength 0"
    yield VALID_MARK.format(1)


def docker(link, addresses, tool):
    """The policy of FORWARD stays ACCEPT, as it does on a host that forwarded before Docker started."""
    yield "ip link add docker0 type bridge"
    yield from _load(tool, DOCKER, link, addresses)


def _load(tool, template, link, addresses):
    for family, address in addresses.items():
        ip = PROTOCOLS[family]
        command = "nft -f -" if tool == "nft" else f"{tool.replace('ip', ip)}-restore -w --noflush"
        yield f"echo '{template.format(ip=ip, link=link, address=address)}' | {command}"
