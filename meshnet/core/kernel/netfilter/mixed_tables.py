"""Read and delete meshnet's rules in an iptables-nft table that also has native nftables rules.

Tailscale's nftables mode writes such rules. iptables-nft then can't save the table, or delete a rule from a chain that
has one. It can still list the other chains and add rules, and netlink does the rest.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from meshnet.core.kernel.netfilter import nft_table
from meshnet.core.kernel.netlink.client import (
    ACK,
    NETFILTER,
    NFGENMSG_SIZE,
    PROTOCOL_FAMILY,
    REQUEST,
    Netlink,
    attribute,
    decode_string,
    kernel_error,
    message,
    nfgenmsg,
    parse_attribute_list,
    parse_attributes,
    text_attribute,
)
from meshnet.core.kernel.process.run import run
from meshnet.core.model.cidr import Family
from meshnet.core.model.hooks import BUILT_IN_CHAINS
from meshnet.core.model.names import CHAIN_PREFIX, COMMENT_PREFIX, ISTIO_PREFIX
from meshnet.core.rules.iptables.saved import extract_comment, extract_target, is_safe_chain_name

# From linux/netfilter/nf_tables.h and nf_tables_compat.h.
GET_RULE = nft_table.SUBSYSTEM << 8 | 7
DELETE_RULE = nft_table.SUBSYSTEM << 8 | 8
RULE_TABLE = 1
RULE_CHAIN = 2
RULE_HANDLE = 3
RULE_EXPRESSIONS = 4
RULE_USERDATA = 7
EXPRESSION_NAME = 1
EXPRESSION_DATA = 2
COUNTER_BYTES = 1
COUNTER_PACKETS = 2
MATCH_NAME = 1
MATCH_INFO = 3
IMMEDIATE_DATA = 2
DATA_VERDICT = 2
VERDICT_CHAIN = 2

OWN_PREFIXES = (CHAIN_PREFIX, ISTIO_PREFIX)
UNLISTED_RULE = '-m comment --comment "a rule that iptables cannot list"'

RawRule = Mapping[int, bytes]
"""A rule's netlink attributes. Most rules are never parsed, because iptables lists them."""


class RuleOutline(NamedTuple):
    """What netlink tells about a rule without decoding its matches. ``jump`` is the chain that it leads to, or ""."""

    handle: bytes
    comment: str
    jump: str
    counters: str

    @property
    def text(self) -> str:
        """The rule without its matches, which is exact for meshnet's jumps from the built-in chains."""
        is_plain = self.comment.isprintable() and not set(self.comment) & set("\"'\\")
        is_tagged = is_plain and self.comment.startswith(COMMENT_PREFIX)
        if not is_tagged:
            return UNLISTED_RULE
        target = self.jump if is_safe_chain_name(self.jump) else "RETURN"
        return f'-m comment --comment "{self.comment}" -j {target}'


def save_own_rules(restore_tool: str, family: Family, table: str, *, counters: bool) -> str:
    """Return the built-in chains and meshnet's as iptables-save would, or "" if meshnet has nothing in the table."""
    chains = _read_chains(family, table)
    own = {name: rules for name, rules in chains.items() if name.startswith(OWN_PREFIXES) and is_safe_chain_name(name)}
    built_in = {name: chains.get(name, []) for name in BUILT_IN_CHAINS[table]}
    if not own and all(_parse_rule(rule).text == UNLISTED_RULE for rules in built_in.values() for rule in rules):
        return ""
    lines = [f"*{table}"]
    lines += [f":{name} ACCEPT [0:0]" for name in built_in]
    lines += [f":{name} - [0:0]" for name in own]
    # A native rule fails a whole listing, so each chain that other programs share is listed alone.
    shared = [{name: rules} for name, rules in built_in.items() if rules]
    for group in (*shared, own):
        for rule, line in _list_rules(restore_tool, table, group):
            lines.append(f"{_parse_rule(rule).counters} {line}" if counters else line)
    return "\n".join([*lines, "COMMIT", ""])


def find_deletions(family: Family, table: str, lines: Sequence[str]) -> dict[int, bytes]:
    """Return a netlink request for each line that deletes one of meshnet's tagged rules, by the line's index."""
    chains = {name: list(map(_parse_rule, rules)) for name, rules in _read_chains(family, table).items()}
    requests = {}
    for index, line in enumerate(lines):
        if not line.startswith("-D "):
            continue
        _, chain, text = line.split(" ", 2)
        comment = extract_comment(text)
        target = extract_target(text)
        candidates = [rule for rule in chains.get(chain, ()) if rule.comment == comment and rule.jump in ("", target)]
        if candidates and comment.startswith(COMMENT_PREFIX):
            chains[chain].remove(candidates[0])
            request = _table_request(family, table) + text_attribute(RULE_CHAIN, chain)
            requests[index] = request + attribute(RULE_HANDLE, candidates[0].handle)
    return requests


def delete_rules(requests: Sequence[bytes]) -> None:
    """Carry out the requests of ``find_deletions`` in one transaction. Raises ToolError."""
    messages = [message(DELETE_RULE, REQUEST, body=request) for request in requests[:-1]]
    messages.append(message(DELETE_RULE, REQUEST | ACK, body=requests[-1]))
    with Netlink(NETFILTER, "nft rules") as netlink:
        code = netlink.send_batch(nft_table.batch(*messages))
    if code:
        raise kernel_error(code, "deleting meshnet's rules from a chain that iptables cannot list")


def _list_rules(
    restore_tool: str, table: str, chains: Mapping[str, Sequence[RawRule]]
) -> Iterator[tuple[RawRule, str]]:
    """Return each rule with its ``-A`` line. The names come from the namespace, so they stay off the command line."""
    script = "\n".join([f"*{table}", *(f"-S {name}" for name in chains), "COMMIT", ""])
    result = run([restore_tool, "--noflush"], text=script)
    lines = [line for line in result.out.split("\n") if line.startswith("-A ")]
    all_rules = [rule for rules in chains.values() for rule in rules]
    if not result.ok or len(lines) != len(all_rules):
        lines = [f"-A {name} {_parse_rule(rule).text}" for name, rules in chains.items() for rule in rules]
    return zip(all_rules, lines, strict=True)


def _table_request(family: Family, table: str) -> bytes:
    return nfgenmsg(PROTOCOL_FAMILY[family]) + text_attribute(RULE_TABLE, table)


def _read_chains(family: Family, table: str) -> dict[str, list[RawRule]]:
    with Netlink(NETFILTER, f"table {table}") as netlink:
        chain_messages = netlink.dump(nft_table.GET_CHAIN, nfgenmsg(PROTOCOL_FAMILY[family]), repeat_until_stable=False)
        rule_messages = netlink.dump(GET_RULE, _table_request(family, table), repeat_until_stable=False)
    chains: dict[str, list[RawRule]] = {}
    for body in chain_messages:
        attrs = parse_attributes(body, NFGENMSG_SIZE)
        if decode_string(attrs[nft_table.CHAIN_TABLE]) == table:
            chains[decode_string(attrs[nft_table.CHAIN_NAME])] = []
    for body in rule_messages:
        attrs = parse_attributes(body, NFGENMSG_SIZE)
        chains.setdefault(decode_string(attrs[RULE_CHAIN]), []).append(attrs)
    return chains


def _parse_rule(attrs: RawRule) -> RuleOutline:
    comment = nft_table.parse_comment(attrs.get(RULE_USERDATA, b""))
    jump = ""
    counters = "[0:0]"
    for expression in map(parse_attributes, parse_attribute_list(attrs.get(RULE_EXPRESSIONS, b""))):
        fields = parse_attributes(expression.get(EXPRESSION_DATA, b""))
        match decode_string(expression[EXPRESSION_NAME]):
            case "counter":
                counters = f"[{int.from_bytes(fields[COUNTER_PACKETS])}:{int.from_bytes(fields[COUNTER_BYTES])}]"
            case "match" if decode_string(fields[MATCH_NAME]) == "comment":
                comment = decode_string(fields[MATCH_INFO])
            case "immediate":
                verdict = parse_attributes(fields[IMMEDIATE_DATA]).get(DATA_VERDICT, b"")
                jump = decode_string(parse_attributes(verdict).get(VERDICT_CHAIN, b""))
    return RuleOutline(attrs[RULE_HANDLE], comment, jump, counters)
