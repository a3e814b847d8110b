"""Warn about what keeps a tunnel from working, by simulating the namespace once its rules are in place."""

from __future__ import annotations

from collections.abc import Iterator

from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.text import printable
from meshnet.diagnosis.conversations.system import System
from meshnet.diagnosis.doctor.findings.tunnels import check_tunnels
from meshnet.diagnosis.doctor.report import Finding
from meshnet.diagnosis.observe.loaded_rules import read_namespace
from meshnet.diagnosis.observe.wireguard import read_wireguard
from meshnet.diagnosis.pod import FAMILIES, PodSettings
from meshnet.diagnosis.snapshot import Snapshot


def tunnel_warnings(namespace: Namespace) -> Iterator[str]:
    loaded, active = read_namespace(namespace)
    snapshot = Snapshot(loaded, iptables_variants=active.variants, wireguard=read_wireguard(namespace))
    for family in FAMILIES:
        for result in check_tunnels(System(snapshot, loaded.ruleset(family), snapshot.network, PodSettings(), None)):
            if not isinstance(result, Finding):
                yield printable(f"cannot read {result.summary}: {result.remedy}", 1000)
            elif result.kind != "reply-interface":  # known before the rules are applied
                facts = "; ".join((result.summary, *result.details))
                yield printable(f"{result.summary}. To fix that, {result.fix}" if result.fix else facts, 1000)
