"""Ordinary scripts and pastes that are read, and their near misses that must be refused."""

import pytest

import meshnet
from meshnet.diagnosis.subject import rules_from_text
from meshnet.model.errors import RulesError

DROP = "iptables -A INPUT -p tcp --dport 80 -j DROP"
DROP_P = DROP.replace("80", "$p")
SAVED = "*filter\n:INPUT ACCEPT [0:0]\n-A INPUT -j DROP\nCOMMIT\n"
BASH = "#!/bin/bash\n"


def result(text):
    return meshnet.explain(rules_from_text(text, "fw"), meshnet.Packet(dport=80)).result


@pytest.mark.parametrize(
    "text", [f"$ sudo -i\n# iptables -F\n# exit\n$ sudo {DROP}", f"# iptables-save\n{SAVED}# iptables -F"]
)
def test_a_command_after_what_may_be_roots_prompt_is_not_skipped(text):
    with pytest.raises(RulesError, match="a comment or root's prompt"):
        result(text)


@pytest.mark.parametrize(
    "text",
    [
        f"{DROP}\n# iptables -F",
        f"$ cat fw\n{DROP}\n# iptables -F\n$ ls",
        f"$ su\n# iptables -F\n# iptables-save\n{SAVED}",
        f"$ su\n# {DROP}",
    ],
)
def test_comments_and_roots_prompt_where_the_rules_are_clear(text):
    assert result(text) == "dropped"


@pytest.mark.parametrize("setup", ["modprobe x", "sudo modprobe -q x 2>/dev/null && modprobe y", "sysctl -w net.a.b=1"])
def test_setup_before_a_firewall_command_is_assumed_to_succeed(setup):
    text = f"{BASH}{setup} && {DROP}"
    assert result(text) == "dropped"
    assert rules_from_text(text, "fw").notes == ("fw:2: the command before && is assumed to succeed",)


@pytest.mark.parametrize(
    "text",
    [
        f"modprobe x && {DROP} || iptables -F",
        f"modprobe -n x && {DROP}",
        f"sysctl net.a.b && {DROP}",
        f"curl example.org && {DROP}",
        f"modprobe x && exit\n{DROP}",
        f"p=1; modprobe x && p=80\n{DROP_P}",
    ],
)
def test_a_probe_is_not_assumed_to_succeed(text):
    with pytest.raises(RulesError, match=r"depends on|is unknown"):
        result(BASH + text)


@pytest.mark.parametrize("opener", ["cat <<EOF", "My rules:\n$ cat << 'EOF'"])
def test_a_dump_inside_a_bare_cat_is_read(opener):
    assert result(f"{opener}\n{SAVED}EOF\n") == "dropped"


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (f"cat <<EOF\n{SAVED}EOF\n*nat\nCOMMIT", "that cat prints"),
        (f"cat <<EOF\n{SAVED.replace('DROP', '$TARGET')}EOF", "TARGET is unknown"),
        (f"{BASH}cat <<EOF\n{SAVED}EOF", "no iptables or nft command"),
    ],
)
def test_a_printed_dump_that_may_not_be_the_rules_is_refused(text, reason):
    with pytest.raises(RulesError, match=reason):
        result(text)


@pytest.mark.parametrize(
    "start", ["declare -i p=80", "declare -ri p=80", "declare -i p; p=79; ((p++))", "alias ll='ls -l'; p=80"]
)
def test_plain_integers_and_idle_aliases(start):
    assert result(f"{BASH}{start}\n{DROP_P}") == "dropped"


@pytest.mark.parametrize(
    "start",
    [
        "declare -i p=080",
        "declare -i p=1; p=79+1",
        "declare -i p=8; p+=0",
        "p=8; declare -i p+=0",
        "p=80; alias iptables=true",
        "p=80; alias clean='iptables -F'",
    ],
)
def test_evaluated_integers_and_firewall_aliases_are_refused(start):
    with pytest.raises(RulesError):
        result(f"{BASH}{start}\n{DROP_P}")


@pytest.mark.parametrize("shell", ["/bin/zsh", "/usr/bin/env zsh", "/bin/ksh"])
@pytest.mark.parametrize(
    "text",
    [
        f'set -e\nexport PATH=/sbin:/usr/sbin\necho "start"\n{DROP} 2>/dev/null\nexit 0\niptables -F',
        f'IPT=iptables\nfor p in 22 80; do if [ "$p" = 80 ]; then {DROP_P.replace("iptables", "$IPT")}; fi; done',
        f"iptables-restore <<EOF\n{SAVED}EOF",
    ],
)
def test_plain_commands_in_other_shells(shell, text):
    assert result(f"#!{shell}\n{text}") == "dropped"


@pytest.mark.parametrize(
    "line",
    [
        'PORTS="22 80"; for p in $PORTS; do :; done',
        "p=80; echo 22 | read p",
        'p=80; echo "$p[1]"',
        "p=80; echo $p:r",
        "setopt err_exit",
        "path=/opt",
        "UID=1000",
        "echo what?",
        "f() { :; }",
    ],
)
def test_what_differs_in_zsh_is_refused(line):
    for text in (f"{line}\n{DROP}", f"{DROP}\n{line}"):
        with pytest.raises(RulesError, match="differently in zsh"):
            result(f"#!/bin/zsh\n{text}")
