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
