"""Report other programs' rules that meshnet's proxy passes when it relays. ``diagnosis/relaying/`` finds them."""

from collections.abc import Iterator

from meshnet.core.model.own_proxy import PROXY_ID
from meshnet.diagnosis.doctor.report import Finding
from meshnet.diagnosis.snapshot import Snapshot


def check_passed_rules(snapshot: Snapshot) -> Iterator[Finding]:
    details = (f"the proxy connects from this host as user {PROXY_ID}, so rules about the client don't match it",)
    for rule in snapshot.passed_rules:
        yield Finding("firewall-passed", None, rule.summary, details, rule.remedy, severity="warning")
