"""Another program's rule that applies to a sender, but not to meshnet's proxy when it relays for that sender."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from meshnet.core.model.text import printable

Effect = Literal["stops", "reroutes", "unknown"]
MAX_PASSED_RULES = 10
MAX_TEXT = 1500


@dataclass(frozen=True, slots=True)
class PassedRule:
    """Another program's rule that applies to a sender, but not to the proxy that relays for it.

    ``effect`` is what the rule does to the sender's own packets.
    """

    effect: Effect
    summary: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.summary}. To keep the firewall's effect, {self.remedy}"


def unchecked(reason: str) -> PassedRule:
    summary = printable(f"cannot check whether relaying bypasses another program's firewall: {reason}", MAX_TEXT)
    return PassedRule("unknown", summary, "repeat its restrictions for the relayed clients as reject rules in a spec")
