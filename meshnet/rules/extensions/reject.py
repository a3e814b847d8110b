"""Refusing a packet, so that its sender knows at once: iptables `-j REJECT`, nft `reject`."""

from __future__ import annotations

from meshnet.model.errors import UnsupportedError
from meshnet.model.value import value
from meshnet.rules.match import REJECTED, Target
from meshnet.rules.parsing import UnknownSyntax, check_options, parses_iptables_target, parses_nft_statement

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.model.cidr import Family
    from meshnet.rules.match import Action, NftContext, Simulator
    from meshnet.rules.nft_tokens import NftTokens

RESET, PORT, PROHIBITED = "tcp reset", "port-unreachable", "admin-prohibited"

WORDS: dict[str, dict[Family, str]] = {
    RESET: {4: "tcp-reset", 6: "tcp-reset"},
    PORT: {4: "icmp-port-unreachable", 6: "icmp6-port-unreachable"},
    PROHIBITED: {4: "icmp-admin-prohibited", 6: "icmp6-adm-prohibited"},
    "host-unreachable": {4: "icmp-host-unreachable", 6: "icmp6-addr-unreachable"},
    "no-route": {4: "icmp-net-unreachable", 6: "icmp6-no-route"},
}
"""The answers that both families have: nft's words after ``icmpx``, and iptables' after ``--reject-with``."""

OTHER_NAMES = {"net-unreachable": "no-route", "addr-unreachable": "host-unreachable"}
"""Of the same answers, after nft's ``icmp`` and ``icmpv6``."""


@value
class Reject(Target):
    """Drop the packet and tell its sender; ``answer`` is one of ``WORDS``, or what a rule says that has another."""

    reply: str = PORT

    ends_chain = True
    affects_later_tables = True
    differs_by_family = True

    def to_iptables(self, family: Family) -> str:
        return f"REJECT --reject-with {self._words()[family]}"

    def to_nft(self, rule: NftContext) -> str:
        """With the word ``type``, which nft before 1.0 needs."""
        del rule
        self._words()
        return f"reject with {self.reply if self.reply == RESET else f'icmpx type {self.reply}'}"

    def _words(self) -> dict[Family, str]:
        if self.reply not in WORDS:
            raise UnsupportedError([f"no answer that both families have: {self.reply!r}"])
        return WORDS[self.reply]

    def build_action(self, world: Simulator) -> Action:
        del world
        return lambda _: (REJECTED, "REJECT")


@parses_iptables_target("REJECT")
def from_iptables(options: dict[str, str], family: Family) -> Target:
    text = check_options(options, "--reject-with").get("--reject-with", WORDS[PORT][family])
    return Reject(next((answer for answer, words in WORDS.items() if words[family] == text), text))


@parses_nft_statement("reject")
def from_nft(words: NftTokens) -> Target:
    if not words.consume("with"):
        return Reject()
    protocol = words.next()
    if protocol not in ("tcp", "icmp", "icmpv6", "icmpx"):
        raise UnknownSyntax
    if protocol in ("icmp", "icmpv6"):
        words.restrict_family(4 if protocol == "icmp" else 6)
    words.consume("type")
    answer = words.next()
    return Reject(f"tcp {answer}" if protocol == "tcp" else OTHER_NAMES.get(answer, answer))
