"""Normalise rules read from a namespace by parsing them and rendering them again.

Rule text from a pod is untrusted, so it is never passed back to iptables or nft verbatim. Normalising also makes rules
comparable, because different versions of these tools print the same rule differently.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import UnsupportedError
from meshnet.core.model.names import CHAIN_PREFIX, ISTIO_PREFIX
from meshnet.core.model.nft import DELETED_CGROUP_MARKER, UNRECOGNISED_MARKER, NftSet, SetType, is_quotable
from meshnet.core.model.ranges import Ranges, format_range, merge_ranges
from meshnet.core.model.text import printable, split_tokens
from meshnet.core.render.iptables import format_rules
from meshnet.core.rules.extensions.ipset import InSet
from meshnet.core.rules.extensions.protocol import Protocol
from meshnet.core.rules.extensions.verdicts import Jump
from meshnet.core.rules.iptables.iptables_rule import parse_rule, quote
from meshnet.core.rules.match import Match, nft_negation
from meshnet.core.rules.nftables.nft_rule import parse_rule as parse_nft_rule
from meshnet.core.rules.parsing import RuleSyntaxError


def normalise_iptables_rule(text: str, family: Family) -> str:
    """Return the rule as meshnet would render it, or "" if it cannot be rendered safely.

    A rule is unsafe if it has unrecognised syntax. It is also unsafe if it refers to another tool's chain or ipset,
    which could be deleted at any time.
    """
    if not text.isprintable():  # a line break would start a new command in iptables-restore
        return ""
    try:
        rule = parse_rule(text, family)
        (normalised,) = format_rules(rule.matches, rule.target, rule.comment, family)
    except (RuleSyntaxError, UnsupportedError, ValueError):  # ValueError: not exactly one rule
        return ""
    if isinstance(rule.target, Jump) and not rule.target.chain.startswith((CHAIN_PREFIX, ISTIO_PREFIX)):
        return ""
    if any(isinstance(match, InSet) and not match.name.startswith(CHAIN_PREFIX) for match in rule.matches):
        return ""
    return normalised if is_quotable(rule.comment) else ""


def requote_iptables_rule(text: str, family: Family) -> str:
    """Return the rule with its tokens safely quoted, or "" if it cannot be normalised.

    The matches keep their order, because ``iptables -D`` finds a rule only if the order is the same.
    """
    tokens = split_tokens(text) if normalise_iptables_rule(text, family) else []
    previous_tokens = ["", *tokens]
    return " ".join(
        f'"{token}"' if previous == "--comment" else quote(token)
        for previous, token in zip(previous_tokens, tokens, strict=False)
    )


class SetIndex(dict[str, NftSet]):
    """A table's sets by name. It also finds a set by its content, however many there are."""

    def __init__(self, sets: Mapping[str, NftSet]) -> None:
        super().__init__(sets)
        self._names = {(nft_set.type, nft_set.ranges): nft_set.name for nft_set in sets.values()}
        # Hashing a long list for each of its rules would be slow.
        self._by_identity = {
            (nft_set.type, id(nft_set.ranges)): self._names[nft_set.type, nft_set.ranges] for nft_set in sets.values()
        }

    def owns(self, set_type: SetType, ranges: Ranges) -> bool:
        return (set_type, id(ranges)) in self._by_identity

    def name_of(self, set_type: SetType, ranges: Ranges) -> str | None:
        """Return the name of the last set with these ranges."""
        return self._by_identity.get((set_type, id(ranges))) or self._names.get((set_type, ranges))


def normalise_nft_rule(text: str, sets: Mapping[str, NftSet]) -> str:
    """Return the rule as meshnet would render it.

    A rule with unrecognised syntax becomes a placeholder that never equals a rendered rule. For the rules of a whole
    table, pass a SetIndex.
    """
    placeholder = f"{UNRECOGNISED_MARKER} {printable(text)})"  # the marker includes the opening parenthesis
    # Each restart of a service leaves such a rule. As foreign content, it would cost a new table with all its sets.
    if "cgroupv2" in text and (deleted := re.search(r"socket cgroupv2 level \d{1,3} \d{1,20} ", text)):
        rest = text[: deleted.start()] + text[deleted.end() :]
        is_ours = "cgroupv2" not in rest and UNRECOGNISED_MARKER not in normalise_nft_rule(rest, sets)
        return f"{DELETED_CGROUP_MARKER} {deleted[0]}…)" if is_ours else placeholder
    families, rule = parse_nft_rule(text, sets)
    context = _NftContext(families[0] if len(families) == 1 else None, rule.matches, sets)
    try:
        expressions = [match.to_nft(context) for match in sorted(rule.matches, key=lambda match: match.sort_order)]
        target = rule.target.to_nft(context)
    except UnsupportedError:
        return placeholder
    implies_family = any(expression.startswith("ip") for expression in expressions)  # such as "ip6 daddr"
    if context.family and not implies_family:
        expressions = [f"meta nfproto ipv{context.family}", *expressions]
    counter = ["counter"] if " counter " in f" {text}" else []
    comment = [f'comment "{rule.comment}"'] if rule.comment else []
    has_conflicting_families = not families  # the rule requires both IPv4 and IPv6
    if has_conflicting_families or not is_quotable(rule.comment):
        return placeholder
    return " ".join([*expressions, *counter, target, *comment])


class _NftContext:
    """A ``rules.match.NftContext`` for rendering a parsed rule again, using its table's existing sets."""

    def __init__(self, family: Family | None, matches: tuple[Match, ...], sets: Mapping[str, NftSet]) -> None:
        self.family = family
        self.matches = matches
        self.protocol = next((match.name for match in matches if isinstance(match, Protocol)), "")
        self._sets = sets if isinstance(sets, SetIndex) else SetIndex(sets)

    def format_comparison(self, field: str, set_type: SetType, ranges: Ranges, negated: bool) -> str:
        """Return a comparison such as ``tcp dport 80-90``. Several ranges need an existing set: ``tcp dport @name``."""
        if not self._sets.owns(set_type, ranges):  # those are merged already, and may be long
            ranges = merge_ranges(ranges)
        if len(ranges) == 1:
            return f"{field} {nft_negation(negated)}{format_range(set_type, *ranges[0])}"
        name = self._sets.name_of(set_type, ranges)
        if name is None:
            # Users never see this error: normalise_nft_rule catches it and marks the rule as unrecognised.
            raise UnsupportedError(f"cannot render the match on '{field}': no nftables set found for ranges {ranges}")
        return f"{field} {nft_negation(negated)}@{name}"

    def chain_name(self, name: str) -> str:
        return name
