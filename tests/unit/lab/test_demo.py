from __future__ import annotations

from meshnet.lab.demo import Row
from meshnet.model.value import replace

ADDRESSES = {"ipv4": "10.0.0.1", "ipv6": "fd00::1"}


def test_a_row_is_right_only_when_the_request_went_through_the_sidecar() -> None:
    """Seeing the client's address does not count if the request was never intercepted."""
    original_source = Row("tproxy, original source", ADDRESSES, ADDRESSES, 2, 3, 3)
    assert original_source.ok
    assert not replace(original_source, through_sidecar=0).ok
    assert not replace(original_source, probes_ok=2).ok
    assert not replace(original_source, seen={"ipv4": "127.0.0.6", "ipv6": "::6"}).ok
    without_rules = Row("without rules", ADDRESSES, ADDRESSES)
    assert without_rules.ok and not replace(without_rules, through_sidecar=1).ok
