"""Tables that use each construct of the nftables language that the simulator supports."""

from tests.netns.simulate.randomrules import CIDRS, POD

SETS = """
set pairs { type ADDR . inet_service; flags interval; elements = { NET . 50-443 comment "a, b : c" }; }
set timed { typeof tcp dport; flags timeout; elements = { 80 timeout 1h, 443 }; }
set protocols { type inet_proto; elements = { udp, igmp }; }
map services { type ADDR . inet_proto . inet_service : verdict; elements = { POD . udp . 53 : goto b, MANY }; }
"""
MATCHES = """
IP daddr . tcp dport @pairs
IP saddr . udp dport != @pairs
tcp dport @timed
meta l4proto != @protocols
iifname . meta l4proto { "eth0" . tcp, "lo" . udp }
meta nfproto { ipv4, ipv6 } udp dport > 443
meta nfproto . tcp dport { ipv4 . 80, ipv6 . 443 }
tcp dport <= 443
meta mark 0x2-0x539
ct mark != 0x1-0x10
fib daddr type { broadcast, multicast }
fib daddr type unicast
fib saddr type != { local, anycast }
fib daddr . iif type local
fib saddr . mark . iif oif missing
fib saddr oif exists
th dport != 443
tcp flags syn
tcp flags & (syn|ack) == ack
tcp flags != ack
ct status snat,dnat
ct status & dnat == dnat
ct original IP daddr POD
meta l4proto tcp ct original proto-dst 80
rt type 0
""".strip().split("\n")
MARK_BITS = [f"{kind} mark & {1 << bit} != 0 counter" for kind in ("meta", "ct") for bit in range(12)]
MANGLE, NAT = "filter hook prerouting priority -150", "nat hook prerouting priority -100"
CASES = {
    "matches": {
        NAT: ["udp dport 80-443 counter redirect to 15001"],
        "filter hook prerouting priority 0": [f"{match} counter" for match in MATCHES],
    },
    "verdict maps": {
        MANGLE: [
            "ct state vmap { invalid : drop, established : accept }",
            "IP daddr . meta l4proto . th dport vmap @services",
            'iifname vmap { "eth1" : jump a, "lo" : continue }',
            "tcp dport vmap { 80 : goto a, 443 : return, * : jump b }",
            "meta mark set 1 udp dport 8080-9090 counter jump b",
            *MARK_BITS[:1],
        ]
    },
    "marks": {
        MANGLE: [
            "meta l4proto { tcp, udp } meta mark set th dport map { 80 : 3, 443-9090 : 0x51 }",
            "meta mark set mark or 0x6 xor 0x3 counter",
            "ct mark set meta mark | 0x100 counter",
            "meta l4proto tcp meta mark set (ct mark & 0xff) << 2 counter",
            "meta l4proto udp meta mark set ct mark ^ 0x11 ct mark set 7 counter",
            *MARK_BITS,
        ]
    },
    "tproxy": {
        MANGLE: [
            "tcp dport 53-443 meta mark set 0x539 tproxy to :15006 counter accept",
            "udp dport 53-443 meta mark set 0x3 tproxy to :1 counter accept",
            "tcp dport 8080-9090 tproxy to :15001 meta mark set 0x539 counter",
            "udp dport 8080-9090 tproxy IP to HOST:15006 ct mark set 2 counter",
            *MARK_BITS,
        ]
    },
    "nat maps": {
        NAT: [
            "dnat IP to tcp dport map { 80 : POD . 8080, 443 : POD . 9090 }",
            "meta l4proto udp redirect to :udp dport map { 53 : 15053, 80 : 15001 }",
            'dnat IP to iifname map { "eth1" : POD } persistent',
        ]
    },
    "nat without ports": {
        NAT: ["meta l4proto { udp, icmp, icmpv6 } redirect to :15001"],
        "filter hook input priority 0": ["icmp type echo-request counter", "icmpv6 type echo-request counter"],
    },
    "ties and ingress": {
        'filter hook ingress device "eth1" priority 500': ["udp dport 53-8080 drop", "meta mark set 4"],
        MANGLE: ["tcp dport 53-443 meta mark set mark | 1"],
        "filter hook prerouting priority mangle": ["meta mark set mark | 2", "limit rate 1/hour log group 9"],
        "filter hook prerouting priority -100": MARK_BITS[:3],
        "filter hook prerouting priority -200": ["tcp dport 80 counter"],
        NAT: ["tcp dport 80 redirect to :8080"],
    },
}


def table(chains, family):
    bodies = {"a": ["counter"], "b": ["counter"]}
    bodies |= {f"c{index}": [f"type {hook};", *rules] for index, (hook, rules) in enumerate(chains.items())}
    text = "table inet fuzz {" + SETS
    for name, rules in bodies.items():
        lines = [rule if rule.endswith(";") else f'{rule} comment "{name} {n}"' for n, rule in enumerate(rules)]
        text += f"chain {name} {{\n" + "\n".join(lines) + "\n}\n"
    address = POD[family][0]
    for word, replacement in {
        "MANY": ", ".join(f"POD . tcp . {port} : jump a" for port in range(15000, 15030)),
        "POD": address,
        "HOST": address if family == 4 else f"[{address}]",
        "NET": CIDRS[family][0],
        "ADDR": f"ipv{family}_addr",
        "IP": "ip" if family == 4 else "ip6",
    }.items():
        text = text.replace(word, replacement)
    return text + "}\n"
