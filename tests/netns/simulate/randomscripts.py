"""Generate firewall scripts from shell constructs and rule commands.

Few names and ports are used, so that commands often meet what earlier ones made, and often fail.
"""

import random
import re
import shlex

CHAINS = {
    "filter": ("INPUT", "INPUT", "OUTPUT", "FORWARD"),
    "nat": ("PREROUTING", "OUTPUT", "POSTROUTING"),
    "mangle": ("PREROUTING", "OUTPUT"),
    "raw": ("PREROUTING",),
}
TARGETS = {
    "filter": ("ACCEPT", "DROP", "DROP", "REJECT", "RETURN", "LOG --log-prefix 'in: '"),
    "nat": ("RETURN", "REDIRECT --to-ports 15001", "MASQUERADE", "ACCEPT", "DROP"),
    "mangle": ("MARK --set-mark 1", "TPROXY --on-port 15001 --tproxy-mark 1", "ACCEPT", "REJECT"),
    "raw": ("DROP", "CT --notrack"),
}
MATCHES = (
    "", "", "", "-i lo", "-o eth0", "-s {net}", "! -d {net}", "-d {net},{host}", "-m owner --uid-owner 1337",
    "-m conntrack --ctstate NEW", "-m mark --mark 1", "-m comment --comment 'a; $b #c'", "-m set --match-set s src",
)  # fmt: skip
ADDRESSES = {False: {"net": "10.0.0.0/8", "host": "192.0.2.1"}, True: {"net": "fd00::/8", "host": "2001:db8::1"}}
PORTS = ("22", "80", "443")

# In a template, @ is a command, % a command whose port is $p, ? a condition, and ^ a new name.
PLACEHOLDER = re.compile(r"(?<![$['p%T])[@%?]")
POSIX = (
    "@; @", "@ && @", "@ || @", "@ || true", "@ && @ || @", "! @", "? && @", "? || @", "? || exit 1", "{ @; @; }",
    "( @; exit 3; @ )", "(\n@\n@\n) || @", "@ 2>/dev/null", "@ >/dev/null 2>&1 || :", "@ # ; @", "# @",
    "if ?; then @; fi", "if ?\nthen\n  @\nelif ?; then\n  @\nelse\n  @\nfi", "if ! @; then @; fi",
    "@\nif [ $? -ne 0 ]; then @; fi", "@ &&\n  @", "@ | cat", "echo | @", "^=$(@)", "echo \"$(@)\"",
    "for p in 22 80; do %; done", "^='22 443'\nfor p in $^\ndo\n\t%\ndone", "for p in $(seq 80 81); do %; done",
    "for p in 22 80 443; do [ $p = 80 ] && continue; %; done", "for p in 22 80; do %; break; done",
    "for q in 1 2; do for p in 22 80; do % || continue 2; done; done", "for p in; do %; done",
    "p=80; while [ $p -lt 82 ]; do %; p=$((p + 1)); done", "p=22; until %; do break; done",
    "while read -r p rest; do %; done <<E\n22 ssh server\n  80\nE", "echo 80 | while read p; do %; done",
    "p=22; echo 80 | read p; %", "p=22; (p=80); %", "p=22; p=80 true; %", "p=22; { p=80; }; %", "p=22; p=80 %",
    "p=8; p=${p}0; %", "p=; p=${p:-443}; %", "unset p; : ${p:=80}; %", "p=tcp/22; p=${p#*/}; %",
    "p=80:x:y; p=${p%%:*}; %",
    "p=`echo 22`; %", "p=$(printf '%s' 44 3); %", "p=$((2 * (3 + 8))); %", "export p=80; %", "p=22 q=80\n%",
    "IFS=,; ^=22,80; set -- $^; unset IFS; for p; do %; done", "set -- 22 80; shift; p=$1; %",
    "^() { @; }", "^() {\n  @\n}\n^", "^() { p=$1; %; }; ^ 22; ^ 80", "^() { @; return; @; }; ^",
    "^() { local p=80; %; }; p=22; ^; %", "^() { @; @; }; ^ || @", "^() ( @; exit 1 )\nif ^; then @; fi",
    "^() { for p in \"$@\"; do % || return 1; done; }; ^ 22 80 && @", "^() { \"$@\"; }; ^ true && @",
    "case b in a) @;; b|c) @;; *) @;; esac", "^=eth0\ncase $^ in\n  (lo) @ ;;\n  eth*)\n    @\n    ;;\nesac",
    ": <<'E'\n@\nE", "cat <<E >/dev/null\n@\nE", ": <<-E\n\t@\n\tE", "cat <<'E'\n E\n@\nE", ": \"\n@\n\"", "echo @",
    "echo \\\n@", "# a comment \\\n@", "true \\\n && @", "sh <<'E'\n@\n@\nE", "sh -e <<'E'\n@\n@\nE",
    "cat >^.sh <<'E'\n@\nE\n. ./^.sh", "set -e", "set +e", "set -e; @; set +e", "( set -e; @; @ )", "? && exit",
    "trap 'echo done' EXIT", "trap \"exit 1\" INT TERM", "false", "echo 'it'\\''s' \"a \\\" b\"", "sleep 0",
    "if [ -e /etc/passwd ]; then echo found; fi", "grep -q root /etc/passwd || echo none", "^=$(date)",
)  # fmt: skip
BASH = (
    "^=(22 80); for p in \"${^[@]}\"; do %; done", "^=(22); ^+=(443); p=${^[1]}; %", "for p in {80..81}; do %; done",
    "for p in {22,443}; do %; done", "for ((p = 80; p < 82; p++)); do %; done", "p=79; ((p++)); %", "@ &>/dev/null",
    "[[ a == a* && -n b ]] && @", "[[ a = b && a = a || 1 -lt 2 ]] && @", "[[ ! ( a == \"a*\" ) ]] || @",
    "function ^ { @; }; ^", "set -o pipefail; @ | cat || @", "read -r p <<< 80; %", "p=8x; p=${p/x/0}; %",
    "IFS=, read -ra ^ <<< 22,80; for p in \"${^[@]}\"; do %; done", "p=4; p+=43; %", "[[ a == b ]]",
)  # fmt: skip
OUTSIDE = (
    "[ -e /etc/passwd ] && @", "[ -d /nonexistent ] || exit 0", "ip link show tun0 >/dev/null 2>&1 && @", "@ & wait",
    "if grep -q nobody /etc/passwd; then p=22; else p=80; fi; %", "p=$(echo 800 | cut -c1-2); %", "p=${PORT:-80}; %",
    "case \"$1\" in start) @;; esac", "echo 80 | xargs -I{} iptables -A INPUT -p tcp --dport {} -j DROP",
    "trap 'iptables -F' EXIT", "alias iptables=true", "echo p=80 | sed s/80/22/ >^; p=443; . ./^; %",
    "^() { [ -e /etc/passwd ] && return; @; }; ^", "for p in 22 80; do [ -e /etc/passwd ] && break; %; done",
    "iptables-save | grep -v DROP | iptables-restore", "set -e; ls /nonexistent", "set -e; no-such-program",
    "@ </nonexistent", "@ >/nonexistent/log", "for f in /etc/host*; do @; done", "set -u; echo $UNSET",
    "while [ ! -e ^ ]; do touch ^; @; done", "iptables -S | grep -q DROP || @", "[ a == a ] && @", "unshare -n @",
    "if [ -e /etc/passwd ]; then set -e; fi; false", "[ -e /etc/passwd ] && iptables() { :; }", "echo ${UNSET?}",
    "iptables -A INPUT -p tcp --dport 99999 -j DROP", "iptables -A INPUT -m multiport --dports 1,2 -j DROP",
)  # fmt: skip
CONDITIONS = (
    "true", "false", "[ a = a ]", "[ 1 -gt 2 ]", "test -n ''", "[ -z \"\" ]", "[ \"$(id -u)\" -eq 0 ]", "[ ! a != b ]",
    "command -v iptables >/dev/null", "[ a = b -o 1 -eq 1 ]",
)  # fmt: skip
NFT_RULES = (
    "tcp dport {port} drop", "tcp dport {port} accept", "udp dport {port} counter drop", "tcp dport {port} jump u",
    "tcp dport != {port} tcp sport @s drop", "tcp dport {port} redirect to :15001", "tcp sport {port} goto v",
)  # fmt: skip
NFT_COMMANDS = (
    *("add rule T c R", "add rule T u R", "insert rule T c R", "rule T c R") * 3, "T c R", "add T c R",
    "insert rule T c index 1 R", "add rule T c index 0 R", "add table T", "create table T", "table T", "add chain T u",
    "chain T u", "create chain T v", "chain T c { policy drop; }", "add chain T c { policy accept; }",
    "add chain T u { policy drop; }", "add chain T c { type filter hook input priority filter; }",
    "add chain T c { type filter hook output priority 0; }", "flush chain T c", "flush table T", "delete chain T u",
    "delete chain T c", "delete table T", "rename chain T u v", "add set T s { type inet_service; }",
    "add element T s { 22, 80 }", "element T s { 443 }", "add element T s { 1-5 }", "flush set T s", "delete set T s",
    "list chain T u", "list table T", "add table T { flags dormant; }",
)  # fmt: skip
NFT_UNCERTAIN = (
    "delete rule T c handle 4", "replace rule T c handle 5 R", "insert rule T c handle 4 R",
    "delete element T s { 22 }", "add rule T c position 4 R", "flush ruleset",
)  # fmt: skip


class Script:
    """``is_in_subset`` is true if the script uses only what ``simulate/readers/shell`` lists."""

    def __init__(self, seed):
        self._rng = rng = random.Random(seed)
        self.shell = rng.choice(("bash", "dash"))
        self.is_in_subset = True
        self._names = 0
        self._table = rng.choice(("filter", "filter", "filter", *CHAINS))
        self._nft_table = rng.choice(("inet t", "inet t", "ip t", "t", "ip6 t"))
        self._tools = rng.choice(
            (["iptables"], ["iptables"], ["iptables", "ip6tables"], ["iptables-legacy"], ["nft"], ["nft"],
             ["iptables-legacy", "iptables-nft"], ["iptables", "iptables-legacy", "nft"])
        )  # fmt: skip
        self._rules = []
        self._has_set = rng.random() < 0.15
        shebang = rng.choice(("#!/bin/bash", "#!/usr/bin/env bash", "") if self.shell == "bash" else ("#!/bin/sh",))
        lines = [shebang, *self._preamble(), rng.choice(("", "", "", "set -e", "set -eu"))]
        lines += (self._statement() for _ in range(rng.randint(2, 5)))
        self.text = "\n".join(filter(None, lines)) + "\n"

    def _preamble(self):
        if self._has_set:
            yield "ipset create s hash:net"
        for tool in self._tools:
            if tool == "nft":
                table = self._nft_table
                yield f"nft 'add table {table}; add chain {table} c {{ type filter hook input priority 0; }}'"
                yield f"nft 'chain {table} u; set {table} s {{ type inet_service; }}; add rule {table} c accept'"
            else:
                yield f"{tool} -t {self._table} -N A"

    def _statement(self):
        rng, draw = self._rng, self._rng.random()
        if draw < 0.04:
            self.is_in_subset = False
            return self._fill(rng.choice(OUTSIDE), 1)
        if draw < 0.2:
            return self._load()
        if draw < 0.35:
            return self._command()
        return self._fill(rng.choice(POSIX + BASH * 2 if self.shell == "bash" else POSIX), 1)

    def _fill(self, template, depth):
        self._names += 1
        is_text = any(sign in template for sign in ("<<", "#", "echo @", "echo \\", ': "', "unshare", "p=80 %"))
        template = template.replace("^", f"n{self._names}")
        return PLACEHOLDER.sub(lambda match: self._part(match[0], 0 if is_text else depth), template)

    def _part(self, placeholder, depth):
        rng = self._rng
        if placeholder == "?":
            return rng.choice(CONDITIONS) if rng.random() < 0.7 else self._command(verbs=("-C", "-L", "-N"))
        if placeholder == "%":
            return self._command(rng.choice(("$p", '"$p"', "${p}")))
        if depth and rng.random() < 0.15:
            return f"{{\n{self._fill(rng.choice(POSIX), depth - 1)}\n}}"
        return self._command()

    def _command(self, port="", verbs=()):
        rng = self._rng
        tool = rng.choice(self._tools)
        if tool == "nft":
            statement = self._nft_statement(port)
            forms = [statement.replace(";", "\\;"), f'"{statement.replace(chr(34), "")}"']
            return f"nft {rng.choice(forms)}"
        if self._has_set and not port and not verbs and rng.random() < 0.3:
            return "ipset " + rng.choice(
                ("create s hash:net", "-! create s hash:net", "add s 10.0.0.0/8", "del s 10.0.0.0/8", "flush s")
            )
        table = self._table if rng.random() < 0.9 else rng.choice(list(CHAINS))
        option = rng.choice(
            (f"-t {table}", f"--table {table}", f"-w -t{table}", "" if table == "filter" else f"-t {table}")
        )
        command = f"{tool} {option} {self._iptables_arguments(table, '6' in tool, port, verbs)}"
        forms = ("{}", "{}", "{}", "{}", "env A=1 {}", "command {}", "/usr/sbin/{}", "timeout 20 {}", "\\{}")
        if not port and rng.random() < 0.06:
            return f"{rng.choice(('eval', 'sh -c', 'bash -ec'))} {shlex.quote(command)}"
        return rng.choice(forms).format(command)

    def _iptables_arguments(self, table, is_ipv6, port="", verbs=()):
        rng = self._rng
        chain, user = rng.choice((*CHAINS[table], "A")), rng.choice("AAB")
        rule_verbs = ("-A", "-A", "-A", "--append", "-I", "-I 2", "-R 1", "-D", "-C")
        other_verbs = ("-N", "-F", "-X", "-E", "-P", "-P", "-Z", "-D 1", "-L")
        verb, _, number = rng.choice(verbs or (rule_verbs if port else rule_verbs * 2 + other_verbs)).partition(" ")
        simple = {
            "-N": user,
            "-F": rng.choice(("", chain)),
            "-X": rng.choice(("", user)),
            "-E": rng.choice(("A B", "B A")),
            "-P": f"{chain} {rng.choice(('DROP', 'ACCEPT'))}",
            "-Z": "",
            "-L": f"{user} -n",
        }
        if verb in simple or (verb, number) == ("-D", "1"):
            return f"{verb} {simple.get(verb, f'{chain} 1')}"
        earlier = [rule for rule in self._rules if rule[:2] == (table, is_ipv6)]
        if verb in ("-C", "-D") and earlier and not port:
            _, _, chain, rule = rng.choice(earlier)
            return f"{verb} {chain} {rule.replace('-p tcp', rng.choice(('-p tcp', '--protocol tcp', '-p tcp -m tcp')))}"
        matches = [
            match
            for match in MATCHES
            if not ("," in match and number) and ("set" not in match or (self._has_set and not is_ipv6))
        ]
        match = rng.choice(matches).format(**ADDRESSES[is_ipv6])
        target = rng.choice((*TARGETS[table], *([user] if chain != "A" else [])))
        rule = f"-p tcp --dport {port or rng.choice(PORTS)} {match} -j {target}"
        self._rules += [] if port else [(table, is_ipv6, chain, rule)]
        return f"{verb} {chain} {number} {rule}"

    def _nft_statement(self, port=""):
        rng = self._rng
        template = rng.choice(NFT_COMMANDS[:12] if port else NFT_COMMANDS)
        if not port and rng.random() < 0.08:
            template, self.is_in_subset = rng.choice(NFT_UNCERTAIN), False
        rule = rng.choice(NFT_RULES[:4] if " u R" not in template and rng.random() < 0.5 else NFT_RULES)
        if " u R" in template:
            rule = rule.replace("jump u", "return").replace("goto v", "accept")
        return template.replace("T", self._nft_table).replace("R", rule.format(port=port or rng.choice(PORTS)))

    def _load(self):
        """Return a command that loads several lines at once, in one of the ways to pass them."""
        rng = self._rng
        tool = rng.choice(self._tools)
        if tool == "nft":
            block = (
                f"table {self._nft_table} {{\n  chain c {{\n    tcp dport 25 jump w\n  }}\n  chain w {{ drop; }}\n}}"
            )
            lines = [
                rng.choice((self._nft_statement(), self._nft_statement(), block)) for _ in range(rng.randint(1, 3))
            ]
            program, from_file = rng.choice(("nft -f -", "nft -f /dev/stdin", "nft -c -f -")), "nft -f ./rules"
        else:
            lines = [
                line for table in {self._table: 0, rng.choice(list(CHAINS)): 0} for line in self._dump(table, tool)
            ]
            options = rng.choice(("", "", "-n", "--noflush", "-w --noflush", f"-T {self._table}", "-n --table=nat"))
            program = f"{tool}-restore {options}"
            from_file = f"{program} {rng.choice(('rules', '< rules'))}"
        text = "\n".join(lines)
        return rng.choice(
            (
                f"{program} <<'E'\n{text}\nE",
                f"p=80\n{program} <<E\n{text.replace('$', '').replace(' 80 ', ' $p ')}\nE",
                f"cat <<'E' | {program} || {self._command()}\n{text}\nE",
                f"echo '{text}' | {program}",
                f"printf '%s\\n' {shlex.join(lines)} | {program}",
                f"cat >rules <<'E'\n{text}\nE\n{from_file}",
            )
        )

    def _dump(self, table, tool):
        rng = self._rng
        policy = rng.choice(("ACCEPT", "-") if table == "nat" else ("ACCEPT", "DROP", "-"))
        chains = [f":{rng.choice(CHAINS[table])} {policy} [0:0]", ":A - [0:0]", ":B - [0:0]"]
        verbs = ("-A", "-A", "-A", "-A", "-I", "-D", "-F", "-N", "-X")
        rules = [self._iptables_arguments(table, "6" in tool, verbs=verbs) for _ in range(rng.randint(0, 2))]
        rules = [rule.replace("'", '"') for rule in rules]
        return [f"*{table}", *rng.sample(chains, rng.randint(0, 3)), *rules, "COMMIT"]
