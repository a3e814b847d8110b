"""Check whether mesh rules are installed in more than one of iptables-legacy, iptables-nft and nftables."""

from __future__ import annotations

from meshnet.diagnosis.finding import Finding

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from meshnet.model.cidr import Family


def check_backends(rule_counts: Mapping[Family, Mapping[str, int]]) -> Iterator[Finding]:
    """Yield a finding for each family that has rules in several backends. ``rule_counts`` is by family and backend."""
    for family, counts in rule_counts.items():
        in_use = {backend: count for backend, count in counts.items() if count}
        if len(in_use) > 1:
            breakdown = ", ".join(f"{count} in {backend}" for backend, count in in_use.items())
            yield Finding(
                "two-backends",
                family,
                f"mesh rules are installed in more than one backend: {' and '.join(in_use)}",
                (f"all of them are active ({breakdown}), and their order depends on which backend was loaded first",),
                "move the rules to one backend with meshnet apply --backend, "
                "or delete meshnet's rules with meshnet remove",
                severity="warning",
            )
