"""Which of our rules have seen packets, on all backends."""

from __future__ import annotations

from meshnet.model.names import parse_rule_id
from meshnet.rules import saved

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from meshnet.model.cidr import Family
    from meshnet.reconciler.host import Host

    Key = tuple[Family | str, str, str, str]
    Counters = dict[Key, int]


def counters(host: Host) -> Counters:
    """Return how many packets each rule of ours has seen, by family, table, chain and words."""
    seen: list[tuple[Key, int]] = [
        ((family, table.name, rule.chain, rule.text), rule.packets)
        for (_, family), text in host.save().items()
        for table in saved.parse(text)
        for rule in table.rules
    ]
    seen += [
        (("inet", found.table.name, chain, words), packets)
        for found in host.read_nft()[0]
        for (chain, words), packets in found.packets.items()
    ]
    return {key: packets for key, packets in seen if _id_of(key[-1])}


def sum_by_rule_id(found: Counters) -> dict[str, int]:
    """How many packets the rules of each id have seen."""
    sums: dict[str, int] = {}
    for (*_, words), packets in found.items():
        sums[_id_of(words)] = sums.get(_id_of(words), 0) + packets
    return sums


def untouched(before: Counters, now: Counters) -> tuple[dict[str, Any], ...]:
    """The rules that have seen no packet since ``before``."""
    return tuple(
        {
            "family": family,
            "table": table,
            "id": _id_of(words),
            "rule": f"{'' if family == 'inet' else '-A '}{chain} {words}",
        }
        for (family, table, chain, words), packets in now.items()
        if packets == before.get((family, table, chain, words), 0)
    )


def _id_of(words: str) -> str:
    """The id in a rule's comment, in iptables' words or nft's."""
    said = words.rpartition(' comment "')[2].removesuffix('"') if words.endswith('"') else ""
    return parse_rule_id(said) or parse_rule_id(saved.extract_comment(words))
