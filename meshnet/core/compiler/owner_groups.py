"""The matches for ``outbound.groups``. They are apart from ``common.py``, which the istio profile needn't load."""

from __future__ import annotations

from itertools import pairwise

from meshnet.core.rules.extensions.owner import Owner, group, not_owned_by
from meshnet.core.rules.match import Match

MAX_NEGATED_GROUPS = 47
"""iptables allows 255 arguments in a rule. Each group takes five, and the comment and the longest target take 14."""


def unlisted_group_matches(groups: tuple[int, ...]) -> list[tuple[str, list[Match]]]:
    """Return (rule id, matches) for the rules that select the processes outside ``groups``, which may be empty."""
    if not groups:
        return [("out.groups.others", [])]
    if len(groups) <= MAX_NEGATED_GROUPS:
        return [("out.groups.others", [not_owned_by(group(*groups))])]
    # Negations must share one rule, but positive matches needn't. So match the gaps between the groups instead.
    ids = sorted(groups)
    whole_span = Owner("gid", ((ids[0], ids[-1]),))
    rules: list[tuple[str, list[Match]]] = [("out.groups.others", [not_owned_by(whole_span)])]
    gaps = tuple((low + 1, high - 1) for low, high in pairwise(ids) if high - low > 1)
    if gaps:
        rules.append(("out.groups.between", [Owner("gid", gaps)]))
    return rules
