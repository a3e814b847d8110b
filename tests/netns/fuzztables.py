"""The world of ``fuzz`` with a table of nftables in place of iptables' rules."""

from __future__ import annotations

from meshnet.kernel import links
from meshnet.reconciler.nft_observe import list_tables, parse_packet_count
from meshnet.rules.nft_ruleset import parse_nftables
from meshnet.rules.ruleset import RuleSet
from tests.netns.fuzz import World
from tests.netns.snapshot import run

NAME = "fuzz"


class TableWorld(World):
    """Counters are found by the rules' comments."""

    def __init__(self, family: int, backend: str) -> None:
        super().__init__(family, backend)
        if family == 4:  # a table is of both families, and IPv6 has something to say of itself for seconds
            for namespace in (self.client, self.pod):
                links.write_sysctl(namespace, "net.ipv6.conf.all.disable_ipv6", 1)
        self._places: dict[str, tuple[str, str, int]] = {}

    def load(self, text: str) -> None:
        self._places = {
            rule.comment: (table.name, chain.name, number)
            for table in self.understood(text).tables
            for chain in table.chains
            for number, rule in enumerate(chain.rules, 1)
        }
        run(self.pod, "nft", "-f", "-", text=f"add table inet {NAME}\ndelete table inet {NAME}\n{text}")

    def understood(self, text: str) -> RuleSet:
        return next(held for held in parse_nftables(text) if held.family == self.family)

    def counters(self) -> dict[tuple[str, str, int], int]:
        with self.pod.entered():
            (table,) = list_tables([NAME])
        texts = [text for chain in table.table.chains for text in chain.rules]
        counted = {text.rpartition('"')[0].rpartition('"')[2]: parse_packet_count(text) for text in texts}
        return {place: counted[comment] for comment, place in self._places.items()}
