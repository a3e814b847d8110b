"""Save and restore a namespace's rules and routes with the system's own tools."""

import re

BACKENDS = ("iptables-nft", "iptables-legacy", "libiptc", "nftables")
SPECS = ("spec", "redirect", "gateway", "front-proxy", "udp")


def dump(bench, netns, backend):
    """Return text in which each "$ command" line is followed by the input that restores that part of the state."""
    parts = {}
    if backend == "nftables":
        parts["nft -f -"] = bench.output("nft -s list ruleset", inside=netns)
    else:
        variant = "nft" if backend == "iptables-nft" else "legacy"
        for tool in (f"iptables-{variant}", f"ip6tables-{variant}"):
            saved = re.sub(r"(?m)^(#.*|:\w+ ACCEPT .*)\n", "", bench.output(f"{tool}-save", inside=netns))
            tables = re.findall(r"(?ms)^\*.*?^COMMIT\n", saved)
            parts[f"{tool}-restore"] = "".join(sorted(table for table in tables if table.count("\n") > 2))
    for ip in ("ip -4", "ip -6"):
        lines = [
            f"addr add {address} dev lo" for address in re.findall(r"::6/128", bench.output(f"{ip} addr", inside=netns))
        ]
        for route in bench.output(f"{ip} route show table all proto 109", inside=netns).splitlines():
            lines.append(f"route add {route.strip()} proto 109")
        for priority, rule in re.findall(r"(\d+):\s+(.* proto 109)", bench.output(f"{ip} rule", inside=netns)):
            lines.append(f"rule add pref {priority} {rule}")
        parts[f"{ip} -batch -"] = "".join(f"{line}\n" for line in lines)
    return "".join(f"$ {command}\n{text}" for command, text in parts.items() if text)


def restore(bench, netns, text):
    for part in re.split(r"(?m)^\$ ", text)[1:]:
        command, _, stdin = part.partition("\n")
        bench.output(command, stdin, inside=netns)
