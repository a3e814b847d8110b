"""Random changes to a running pod. Each is a context manager that yields its description, and is undone after it."""

from contextlib import contextmanager

from meshnet.core.kernel import links
from meshnet.core.model.rule_id import find_rule_ids
from tests.netns.rigging import foreign
from tests.netns.rigging.pods import CLIENT, POD
from tests.netns.rigging.shell import run, sh

SYSCTLS = [
    {"net.ipv4.conf.all.rp_filter": 1},
    {"net.ipv4.conf.all.src_valid_mark": 1},
    {"net.ipv4.conf.eth0.src_valid_mark": 1, "net.ipv4.conf.eth0.rp_filter": 1},
    {"net.ipv4.conf.lo.src_valid_mark": 1, "net.ipv4.conf.lo.rp_filter": 2},
    {"net.ipv4.tcp_fwmark_accept": 1},
    {"net.ipv4.fwmark_reflect": 1, "net.ipv6.fwmark_reflect": 1},
    {"net.ipv4.ip_early_demux": 0},
    {"net.ipv4.ip_forward": 1},
    {"net.ipv4.tcp_syncookies": 2},
    {"net.netfilter.nf_conntrack_tcp_loose": 0},
    {"net.ipv4.conf.all.route_localnet": 1},
]
HOOKS = ["filter hook prerouting", "filter hook input", "route hook output", "filter hook postrouting"]
MATCHES = [
    "meta l4proto tcp",
    "meta l4proto udp",
    "{side}if lo",
    "{side}ifname eth0",
    "th dport 8080",
    "th sport 8080",
    "th dport 443",
    "th sport 443",
    "th dport 53",
    "th dport 15001-15053",
    "meta mark != 0",
    "ct state established",
    "ct direction reply",
    "ct status dnat",
    "tcp flags & (syn | ack) == syn | ack",
    "tcp flags & psh != 0",
    "tcp flags == ack",
    "meta nfproto ipv6",
    "fib saddr type != local",
    "meta skuid 1337",
    "meta skuid 0",
]
ACTIONS = ["drop", "drop", "meta mark set 0", "meta mark set 0x539", "ct mark set 0", "notrack"]
IPTABLES = [
    "-t nat -I OUTPUT -p tcp -j ACCEPT",
    "-t nat -I OUTPUT -p udp -j ACCEPT",
    "-t nat -I PREROUTING -i eth0 -j ACCEPT",
    "-t mangle -I PREROUTING -i eth0 -p tcp --dport 8080 -j ACCEPT",
    "-t mangle -I OUTPUT -j ACCEPT",
    "-t nat -I POSTROUTING -o lo -j SNAT --to-source {pod}",
    "-t nat -I INPUT -j SNAT --to-source {pod}",
    "-t nat -I POSTROUTING -j MASQUERADE",
    "-t nat -I PREROUTING -p tcp --dport 8080 -j REDIRECT --to-ports 9",
    "-t raw -I PREROUTING -j CT --zone 7",
    "-t raw -I OUTPUT -j CT --notrack",
    "-I INPUT -p tcp --dport 8080 -j REJECT --reject-with tcp-reset",
    "-I OUTPUT -o eth0 -m owner --gid-owner 1337 -j REJECT",
    "-I INPUT -m conntrack --ctstate INVALID -j DROP",
]
POLICY_RULES = ["lookup main", "iif eth0 lookup 133", "sport 8080 blackhole", "uidrange 1337-1337 prohibit"]


def deletions(namespace, backend, family):
    """Return (rule id, command, input) for deleting each rule from the present ones."""
    if backend != "nftables":
        lines = run(namespace, foreign.tool(backend, family, "save")).splitlines(keepends=True)
        command, start = [foreign.tool(backend, family, "restore")], ""
    else:
        lines = run(namespace, "nft", "list", "ruleset").splitlines(keepends=True)
        command, start = ["nft", "-f", "-"], "flush ruleset\n"
    return [
        (rule_id, command, "".join([start, *lines[:index], *lines[index + 1 :]]))
        for index, line in enumerate(lines)
        for rule_id in find_rule_ids(line)
        if rule_id.step  # not the comment of a table
    ]


def draw_fault(rng, running):
    kinds = {delete_rule: 6, delete_route: 2, set_sysctl: 2, add_nft_rule: 4, add_iptables_rule: 2}
    kinds[add_policy_rule] = 1
    (kind,) = rng.choices(list(kinds), list(kinds.values()))
    return kind(rng, running.pod.pod, running.setup)


@contextmanager
def script(namespace, change, undo):
    sh(namespace, change)
    yield change
    sh(namespace, undo)


@contextmanager
def nothing(*_):
    yield "nothing"


@contextmanager
def delete_rule(rng, namespace, setup):
    family = rng.choice(setup.families)
    if setup.backend == "nftables":
        saved = "flush ruleset\n" + run(namespace, "nft", "list", "ruleset")
    else:
        saved = run(namespace, foreign.tool(setup.backend, family, "save"))
    rule_id, command, text = rng.choice(deletions(namespace, setup.backend, family))
    run(namespace, *command, text=text)
    yield f"delete {rule_id} in IPv{family}"
    run(namespace, *command, text=saved)


def delete_route(rng, namespace, setup):
    family = rng.choice(setup.families)
    ip = f"ip -{family}"
    entries = [("route", f"default via {CLIENT[family]}")]
    for line in sh(namespace, f"{ip} rule show").splitlines():
        if "fwmark" in line:
            entries.append(("rule", "pref " + line.replace(":", "", 1)))
            table = line.partition("lookup ")[2].split()[0]
            entries.append(("route", f"local default dev lo table {table} proto 109"))
    kind, entry = rng.choice(entries)
    return script(namespace, f"{ip} {kind} del {entry}", f"{ip} {kind} add {entry}")


@contextmanager
def set_sysctl(rng, namespace, _):
    values = rng.choice(SYSCTLS)
    before = {key: links.read_sysctl(namespace, key) for key in values}
    for key, number in values.items():
        links.write_sysctl(namespace, key, number)
    yield str(values)
    for key, number in before.items():
        links.write_sysctl(namespace, key, number)


def add_nft_rule(rng, namespace, _):
    hook = rng.choice(HOOKS)
    side = "i" if hook.endswith(("prerouting", "input")) else "o"
    action = rng.choice(ACTIONS)
    priority = -350 if action == "notrack" else rng.choice([-350, -170, -120, 10, 150])
    rule = f"{rng.choice(MATCHES).format(side=side)} {action}"
    table = f"table inet other {{ chain c {{ type {hook} priority {priority}; {rule}; }}; }}"
    return script(namespace, f"nft '{table}'", "nft delete table inet other")


def add_iptables_rule(rng, namespace, setup):
    family = rng.choice(setup.families)
    tool = f"{'iptables' if family == 4 else 'ip6tables'}-{rng.choice(['nft', 'legacy'])}"
    rule = rng.choice(IPTABLES).format(pod=POD[family])
    return script(namespace, f"{tool} {rule}", f"{tool} {rule.replace('-I', '-D')}")


def add_policy_rule(rng, namespace, setup):
    ip = f"ip -{rng.choice(setup.families)} rule"
    return script(namespace, f"{ip} add pref 5 {rng.choice(POLICY_RULES)}", f"{ip} del pref 5")
