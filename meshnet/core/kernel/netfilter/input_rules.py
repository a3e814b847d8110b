"""Find out whether another firewall would treat a datagram differently after DNAT between two local addresses.

firewalld, for one, accepts whatever DNAT has changed. meshnet's DNAT would then open every UDP port.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from socket import IPPROTO_UDP

from meshnet.core.kernel.netfilter import detect, nft, nft_outline
from meshnet.core.model.errors import MissingToolError, RulesError, ToolError
from meshnet.core.model.names import COMMENT_PREFIX
from meshnet.core.model.reply_links import ReplyLink, UdpSource
from meshnet.core.model.text import MAX_DISPLAY_LENGTH, printable
from meshnet.core.model.value import replace
from meshnet.core.rules.compound import AnyOf
from meshnet.core.rules.extensions.addresses import Address
from meshnet.core.rules.extensions.conntrack import Conntrack
from meshnet.core.rules.extensions.protocol import Protocol
from meshnet.core.rules.iptables.parse import hidden_tables, parse_iptables
from meshnet.core.rules.match import Match
from meshnet.core.rules.nftables.nft_ruleset import parse_nftables
from meshnet.core.rules.ruleset import Rule, RuleSet
from meshnet.core.rules.walk import ChainWalker, branches

NFT_FAMILIES = {4: "ip", 6: "ip6"}


def with_obstacles(link: ReplyLink) -> ReplyLink:
    """Return the link with the obstacle of each of its ``udp_sources`` in the current namespace."""
    return replace(link, udp_sources=tuple(replace(source, obstacle=_obstacle(source)) for source in link.udp_sources))


def _obstacle(source: UdpSource) -> str:
    try:
        rules = [
            rule for ruleset in _read_rules(source) if ruleset.family == source.family for rule in _input_rules(ruleset)
        ]
    except (MissingToolError, RulesError, ToolError) as error:
        return f"the firewall can't be read ({printable(error.message, MAX_DISPLAY_LENGTH)})"
    for rule in rules:
        if any(_notices(conditions, source) for conditions, _ in branches(rule)):
            return f"that would change the result of the rule `{printable(rule.display_text, MAX_DISPLAY_LENGTH)}`"
    return ""


def _read_rules(source: UdpSource) -> Iterator[RuleSet]:
    (state,) = detect.inspect_iptables((source.family,), find_default=False)
    family = NFT_FAMILIES[source.family]
    listed = set[tuple[str, str]]()
    for dump in state.variants:
        if dump.variant == "legacy" and dump.has_unreadable_tables:
            raise ToolError(dump.problem)
        if not hidden_tables(dump.text):
            yield (rules := parse_iptables(dump.text, source.family, is_live=True))
            listed.update((family, table.name) for table in rules.tables if dump.variant == "nft")
    unlisted = {
        table.family
        for table in nft_outline.read_outlines()
        if (table.family, table.name) not in listed and not table.comment.startswith(COMMENT_PREFIX)
        if any(chain.hook == "INPUT" for chain in table.base_chains)
    }
    for name in sorted(unlisted & {"inet", family}):
        yield from parse_nftables(nft.list_family(name))


def _input_rules(rules: RuleSet) -> Iterator[Rule]:
    for table in rules.tables:
        for chain in ChainWalker(table).from_hooks(lambda base: base.hook == "INPUT"):
            yield from (rule for rule in chain.rules if not rule.comment.startswith(COMMENT_PREFIX))


def _notices(conditions: Sequence[Match], source: UdpSource) -> bool:
    excludes_udp = any(
        isinstance(condition, Protocol) and (IPPROTO_UDP in condition.numbers) == condition.negated
        for condition in conditions
    )
    return not excludes_udp and any(_differs(condition, source) for condition in conditions)


def _differs(part: Match, source: UdpSource) -> bool:
    if isinstance(part, AnyOf):
        return any(_notices(key, source) for key in part.keys)
    if isinstance(part, Address) and part.side == "destination":
        numbers = (address.network for address in (source.address, *source.link_addresses))
        return len({any(first <= number <= last for first, last in part.ranges) for number in numbers}) > 1
    return isinstance(part, Conntrack) and "DNAT" in part.states
