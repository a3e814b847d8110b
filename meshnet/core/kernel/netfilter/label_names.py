"""Turn the names of conntrack labels back into numbers. The tools print a name wherever connlabel.conf has one."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress

IPTABLES_FILES = ("/etc/xtables/connlabel.conf",)
NFT_FILES = ("/etc/connlabel.conf", "/etc/nftables/connlabel.conf", "/usr/local/etc/connlabel.conf", *IPTABLES_FILES)
"""Which of these nft reads depends on how it was built."""


def numbered_iptables(dump: str) -> str:
    if not (numbers := _read_numbers(IPTABLES_FILES)):
        return dump
    label_option = r'(-m connlabel (?:! )?--label ")([^"\n]*)'
    return re.sub(label_option, lambda match: match[1] + numbers.get(match[2], match[2]), dump)


def numbered_nft(listing: str) -> str:
    numbers = _read_numbers(NFT_FILES)

    def renumber(expression: re.Match[str]) -> str:
        return re.sub(r'"([^"]*)"', lambda name: numbers.get(name[1], name[0]), expression[0])

    return re.sub(r'ct label(?: (?:set|[&!=]+|"[^"\s]*"))+', renumber, listing) if numbers else listing


def _read_numbers(paths: Sequence[str]) -> dict[str, str]:
    numbers: dict[str, str] = {}
    for path in paths:
        with suppress(OSError), open(path, encoding="utf-8", errors="replace") as file:
            for number, name in re.findall(r"(?m)^[ \t]*(0x[0-9a-fA-F]+|[0-9]+)[ \t]+([^#\n]+)", file.read()):
                numbers.setdefault(name.strip(), str(int(number, 16 if "x" in number else 10)))
    return numbers
