"""What is examined: rules of one family, the namespace around them, and who the sidecar is."""

from __future__ import annotations

from meshnet.diagnosis.explanation import describe_trace
from meshnet.diagnosis.finding import RulePlace
from meshnet.diagnosis.subject import Subject
from meshnet.model.value import value
from meshnet.rules.trace import ProxyPorts

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshnet.diagnosis.explanation import PacketPath
    from meshnet.model.host import Host
    from meshnet.rules.conversation import SidecarBehaviour, Step
    from meshnet.rules.ruleset import RuleSet


@value
class Patient:
    """``hosts`` are the namespace as it is, or as it may be where nobody says: one for each setting that matters, with
    the setting in words. ``sidecars`` are the identities that a sidecar may have. ``assumed``: no namespace was looked
    at, so that the pod's addresses are made up. ``subject`` is where the rules come from."""

    rules: RuleSet
    hosts: tuple[tuple[str, Host], ...]
    sidecars: tuple[SidecarBehaviour, ...]
    proxies: ProxyPorts = ProxyPorts()
    assumed: bool = False
    subject: Subject = Subject("", ())

    def place(self, table: str, chain: str, number: int) -> RulePlace:
        """Return a rule by its place."""
        held = self.rules.table(table)
        inside = held.chain(chain) if held is not None else None
        assert inside is not None
        rule, family = inside.rules[number - 1], self.rules.family
        return RulePlace(
            family, table, chain, number, rule.display_text, rule.comment, rule.line, *self.subject.origin(rule)
        )

    def paths(self, steps: Iterable[Step]) -> tuple[PacketPath, ...]:
        return tuple(describe_trace(step.trace, self.subject, step.title) for step in steps)

    def in_words(self, iptables: str, nft: str) -> str:
        """Return the words of nft if any rule is one of nftables, else those of iptables."""
        return nft if any(" " in table.name for table in self.rules.tables) else iptables
