"""Shell scripts as rules.

tests/netns/simulate/test_scripts.py lets the kernel judge the reader; these tests need no root.
"""

import contextlib
import random
import re
from pathlib import Path

import pytest

import meshnet
from meshnet.core.model.errors import RulesError
from meshnet.diagnosis.subject import rules_from_text
from tests.netns.simulate.randomscripts import Script
from tests.seed import SEED

DROP = "iptables -A INPUT -p tcp --dport 80 -j DROP"
DROP_P = DROP.replace("80", "$p")
ACCEPT = "iptables -I INPUT -j ACCEPT"
SAVED = "*filter\n:INPUT ACCEPT [0:0]\n-A INPUT -j DROP\nCOMMIT\n"
EMPTY = "*filter\nCOMMIT\n"
TABLE = "table inet t {\n chain c {\n type filter hook input priority 0;\n tcp dport 80 drop\n }\n}\n"
NFT = "nft add table inet t\nnft add chain inet t c '{ type filter hook input priority 0; }'\n"
SH, BASH = "#!/bin/sh\n", "#!/bin/bash\n"


def result(text):
    return meshnet.explain(rules_from_text(text, "fw"), meshnet.Packet(dport=80)).result


@pytest.mark.parametrize(
    "text",
    [
        f"{DROP}\n: <<'OFF'\n{ACCEPT}\nOFF",
        f"{DROP}\ncat <<E\n E\nEE\n{ACCEPT}\nE",
        f"{DROP}\nfalse && {ACCEPT}",
        f"{DROP}\nexit 0\n{ACCEPT}",
        f"{DROP}\nset -e\niptables -N A\niptables -N A\n{ACCEPT}",
        f"set -e\niptables -N A\niptables -N A || true\n{DROP}",
        f"iptables -A MISSING -j ACCEPT\n{DROP}",
        f"x=1 p=80\n{DROP_P}",
        f"p=80; (p=1); echo 2 | read p; p=3 true\n{DROP_P}",
        f"f() {{ local p=1; }}; p=80; f; {DROP_P}",
        f'debug() {{ "$@"; }}\ndebug {DROP}',
        f"{DROP}\ndebug() {{ :; }}\ndebug {ACCEPT}",
        f"while read p; do {DROP_P}; done < <(echo 80)",
        f"if [ -e /etc/x ]; then echo yes; else q=1; fi\n{DROP}",
        f"[ $(id -u) = 0 ] || exit 1\ncommand -v iptables || exit 1\n{DROP}",
        f'echo 1 >n; while [ "$(cat n)" = 1 ]; do echo 2 >n; done\n{DROP}',
        f"{DROP}\nwhile true; do sleep 1; done\n{ACCEPT}",
        f'{DROP} -m comment --comment "added $(date)"\nexec "$@"',
        f"exec > >(tee /var/log/x) 2>&1\nRED=$'\\e[31m'\n{DROP}",
        f"systemctl stop firewalld\n{DROP}\nservice iptables save\nservice iptables restart",
        f"{DROP}\niptables-restore --noflush <<E\n*filter\n:INPUT ACCEPT [0:0]\nCOMMIT\nE",
        f"{DROP}\niptables-restore -T nat <<E\n{EMPTY}E",
        f"{DROP}\niptables-restore --test <<E\n{EMPTY}E",
        f"{DROP}\niptables-restore <<E\n*filter\n-A MISSING -j DROP\nCOMMIT\nE",
        f"iptables-legacy -P INPUT DROP\niptables-legacy-restore <<E\n{EMPTY}E",
        f"{DROP}\niptables-legacy -F",
        f"{DROP.replace('iptables', 'iptables-legacy')}\niptables -F\nnft flush ruleset",
        "iptables -N A\niptables -A INPUT -j A\niptables -E A B\niptables -A B -j DROP\niptables -X",
        f"{DROP}\niptables -I INPUT 3 -j ACCEPT\niptables -R INPUT 2 -j ACCEPT",
        f"{DROP}\niptables -I INPUT -m owner --uid-owner 0 -j ACCEPT\niptables -I INPUT -o lo -j ACCEPT",
        f"{NFT}nft rule inet t c tcp dport 80 drop",
        f"{NFT}nft inet t c drop",
        f"{NFT}nft chain inet t c '{{ policy drop; }}'",
        f"{NFT}nft add rule inet t c accept\nnft replace rule inet t c handle 2 drop",
        f"{NFT}nft add rule inet t c drop\nnft 'flush table inet t; delete chain inet t missing'",
        f"cat > /etc/nftables.conf <<'E'\n{TABLE}E\nnft -f /etc/nftables.conf",
    ],
)
def test_scripts_that_drop(text):
    assert result(BASH + text) == "dropped"


@pytest.mark.parametrize(
    "text",
    [
        f"{DROP}\niptables-restore <<E\n{EMPTY}E",
        f"iptables-nft -P INPUT DROP\niptables-nft-restore <<E\n{EMPTY}E",
        f"{DROP}\n{DROP}\nwhile {DROP.replace('-A', '-D')}; do :; done",
        f"{DROP}\n{DROP.replace('-A', '-C')} || {DROP}\niptables -D INPUT 1",
        f"{DROP.replace('iptables', 'iptables-nft')}\nnft flush ruleset",
        f"{NFT}nft add rule inet t c drop\nnft delete rule inet t c handle 2",
        f"{DROP}\n{DROP.replace('-A', '-D')} -s 0/0",
        f"{NFT}nft -c add rule inet t c drop",
    ],
)
def test_scripts_that_end_without_the_drop(text):
    assert result(SH + text) == "direct"


@pytest.mark.parametrize(
    ("start", "goes_on"),
    [
        (BASH + "! { set -e; false; }", False),
        (BASH + "f() { set -e; false; }; ! f", False),
        (BASH + "set -e; ! { false; }", True),
        (BASH + "if ! { set -e; false; }; then :; fi", True),
        (BASH + "trap exit ERR; ! false; ! false >/dev/null", True),
        (SH + "! { set -e; false; }", True),
        *((f"{SH}set -e; ipset {verb}", False) for verb in ("create", "add", "del", "swap", "rename")),
    ],
)
def test_failures_that_end_a_script(start, goes_on):
    shebang, commands = start.split("\n")
    assert (result(f"{shebang}\n{DROP}\n{commands}\n{ACCEPT}") == "direct") == goes_on


@pytest.mark.parametrize(
    ("text", "line", "reason"),
    [
        (f"ip link show tun0 && {ACCEPT}", 3, "the condition in line 3"),
        (f"[ -f /etc/x ] || exit 0\n{ACCEPT}", 4, "the condition in line 3"),
        (f"f() {{ [ -f x ] && return; exit; }}\nf\n{ACCEPT}", 5, "the condition in line 3"),
        (f"n=0; while [ -f x ]; do [ $n = 1 ] && {ACCEPT}; n=1; done", 3, "the condition"),
        (f"set -e\ngrep -q a b\n{ACCEPT}", 5, "whether the script ends in line 4"),
        (f"set -u\necho $X\n{ACCEPT}", 5, "whether $X is set"),
        (f"p=80\n[ -f x ] && p=81\n{DROP_P}", 5, "the value of $p is unknown"),
        (f"p=${{PORT:-80}}\n{DROP_P}", 4, "the value of $PORT is unknown"),
        (f"p=80\nread p\n{DROP_P}", 5, "the value of $p is unknown"),
        (f'case "$1" in start) {ACCEPT};; esac', 3, "the condition"),
        (f"{ACCEPT} &", 3, "background"),
        ("trap 'iptables -F' EXIT", 3, "the trap"),
        (". ./ports.conf", 3, "doesn't open"),
        ("./more-rules", 3, "may change the rules"),
        ("alias iptables=true", 3, "unsupported shell command: alias"),
        (f"echo 80 | xargs {ACCEPT}", 3, "what xargs does"),
        (f"sudo -u nobody {ACCEPT}", 3, "what sudo does"),
        (f"{ACCEPT} &>/dev/null", 3, "only in bash"),
        (f"{ACCEPT} >/missing/log", 3, "can be opened"),
        (f"cat <<E\n{ACCEPT}", 3, "no closing line E"),
        ("iptables -I DOCKER-USER -j DROP", 3, "other software"),
        ("iptables -A INPUT -m multiport --dports 1,2 -j DROP", 3, "needs -p tcp"),
        (f"{DROP} -m limit --limit 1/s\n{DROP.replace('-A', '-D')} -m limit --limit 1/sec", 4, "spell both alike"),
        ("nft add table ip filter", 3, "both nft and iptables"),
        (f'{NFT}nft add rule inet t c drop comment "a b"', 5, "the shell has removed them"),
        ("for n in $(seq 999999999); do :; done", 3, "too many steps"),
        (f"{NFT}nft 'set inet t s {{ type inet_service; flags interval; elements = {{ 1-9, 5 }}; }}'", 5, "overlap"),
        ("a=; f() { echo " + "${a:-" * 35 + "$(f)" + "}" * 35 + "; }; f", 3, "nested too deeply"),
        (f"{NFT}nft 'table inet t {{ flags dormant; }}; add table inet t'", 5, "a table's flags"),
        (f"{NFT}nft 'add rule inet t c comment \"a\" drop'", 5, "only at the end"),
        (f"kill $$; {ACCEPT}", 3, "may end the script"),
        (f"PATH=/usr/bin; {ACCEPT}", 3, "may not find iptables"),
        (f"cd /opt/app || exit; {ACCEPT}", 3, "the condition"),
        (f"set -e; rm /etc/x; {ACCEPT}", 3, "whether the script ends"),
        (f"echo {ACCEPT} >x; ./x", 3, "may not be executable"),
        ("iptables -A INPUT -p tcp --dport 90:80", 3, "invalid range"),
        ("iptables -A INPUT -j REJECT --reject-with nothing", 3, "invalid value"),
        (f"{NFT}nft 'chain inet t c {{ policy drop }}'", 5, "semicolon"),
        (f"set -e; : </missing; {ACCEPT}", 3, "whether the script ends"),
        (f"{NFT}nft 'rename chain inet t c d; add chain inet t c'", 5, "the old name"),
        (f"{NFT}nft 'list chain inet t c; flush ruleset'", 5, "a separate command"),
        ("f() { f; }; f", 3, "nested too deeply"),
        ("echo " + "$(" * 500, 3, "nested more than"),
    ],
)
def test_refusals_name_the_line_and_show_how_to_get_a_dump(text, line, reason):
    with pytest.raises(RulesError, match=f"^fw:{line}: .*{re.escape(reason)}") as error:
        rules_from_text(f"{SH}{DROP}\n{text}", "fw")
    assert "unshare --net" in error.value.hint and "iptables-save" in error.value.hint


@pytest.mark.parametrize(
    ("text", "note"),
    [
        ("iptables -A MISSING -j DROP", "fw:3: this command fails and changes nothing: unknown chain MISSING"),
        ("set -e; false", "fw:3: this command fails, so set -e skips"),
        ("set -e; modprobe xt_TPROXY", "fw:3: this command is assumed to succeed"),
        ("my-daemon --start", "fw:3: my-daemon is assumed not to change the rules"),
        ("iptables -A INPUT -m unheard-of", "fw:3: meshnet doesn't understand all of this rule"),
        ("iptables-legacy -F", "fw:3: iptables is assumed to be iptables-nft"),
        ("iptables -A INPUT -m set --match-set s src", "fw:3: the set s is assumed to exist"),
    ],
)
def test_failures_and_assumptions_get_a_note(text, note):
    (actual,) = rules_from_text(f"{SH}{DROP}\n{text}", "fw").notes
    assert actual.startswith(note)


@pytest.mark.parametrize(
    "text",
    [
        f"if you look at this, it's odd\n{DROP}\nfor some reason it fails\nset up like this:\nexit code was 0",
        f"iptables is installed & it's fine\n{DROP}\n(see above)\n/etc/hosts is unchanged\n| a | b |",
        f"root@h:~# {DROP}\nroot@h:~# ip r\nlocal 10.0.0.1 dev lo\nroot@h:~# ./server &\n[1] 22",
        f"$ cat fw.sh\n{SH}{DROP}\nexit 0\n$ sudo ./fw.sh\n$ curl localhost",
        f"My script:\n```\n{SH}set -e\n{DROP}\n```\nit's broken, why?",
        f"$ source ~/.bashrc\n$ iptables-restore < x\n$ iptables-save\n{SAVED}",
        f"+ set -e\n+ for p in 1 2\n+ . ./x\n+ {DROP}\n+ exit 0",
        f"sudo tee /etc/nftables.conf <<'E'\n{TABLE}E\nsudo systemctl restart nftables",
        "    iptables-restore <<E\n    *filter\n    -A INPUT -j DROP\n    COMMIT\n    E",
        f"{SH}{DROP}\n".replace("\n", "\r\n"),
        f"#!/usr/sbin/nft -f\n# nft list chain inet t c\n{TABLE}",
        f"# check with:\n# nft list chain inet t c\n{TABLE}",
        f"{SAVED}$ iptables-restore --noflush\n*filter\n:INPUT ACCEPT [0:0]\nCOMMIT\n",
        f"{DROP}\n$ iptables -S OUTPUT\n-P OUTPUT DROP",
    ],
)
def test_text_around_the_commands(text):
    assert result(text) == "dropped"


@pytest.mark.parametrize("text", ["", "\n \n", "\ufeff", f"{SH}echo hello", "# only a comment"])
def test_a_file_without_rules_is_an_error(tmp_path, text):
    (tmp_path / "rules").write_text(text)
    for read in (meshnet.explain, meshnet.doctor, lambda path: rules_from_text(text, path.name)):
        with pytest.raises(meshnet.MeshnetError) as error:
            read(tmp_path / "rules")
        assert error.value.exit_code == 2


def test_rules_have_the_line_that_spells_them():
    text = (Path(__file__).parents[3] / "data/scripts/restore.sh").read_text()
    lines = {rule.text: text.split("\n")[rule.line - 1] for rule in rules_from_text(text, "fw").ruleset(4).rules()}
    assert all(rule.split()[-1] in line for rule, line in lines.items()) and len(lines) == 6


@pytest.mark.slow
@pytest.mark.parametrize("count", [300, pytest.param(20_000, marks=pytest.mark.long)])
def test_damaged_scripts_get_an_answer_or_a_refusal(count):
    rng = random.Random(SEED)
    oddities = [*"{}()[]\"'`\\$;&|<>#!=*~-%\n\0²", "$(", "${", "$((", "<<", "9" * 5000, "done", "return", "''", ""]
    answers = 0
    for number in range(count):
        tokens = re.findall(r"\w+|\s+|.", Script(f"{SEED}/{number}").text)
        for _ in range(rng.randint(1, 3)):
            start = rng.randrange(len(tokens))
            tokens[start : start + rng.choice((0, 1, 1, 3))] = [rng.choice(rng.choice((oddities, tokens)))]
        with contextlib.suppress(RulesError):
            answers += bool(result("".join(tokens)))
    assert count / 10 < answers < count
