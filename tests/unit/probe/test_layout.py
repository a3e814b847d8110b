from __future__ import annotations

from tests.unit.probe.layouts import make_layout


def test_the_first_lane_is_the_ordinary_one() -> None:
    made = make_layout("net5")
    assert made.main is made.links[0]
    assert made.skipped_interfaces == () and made.used_addresses == frozenset()


def test_ends_as_text() -> None:
    main = make_layout().main
    assert [main.format_address(4, end) for end in ("pod", "peer", "outside")] == [
        "198.18.0.1",
        "198.18.0.2",
        "203.0.113.16",
    ]
    assert main.format_address(6, "peer") == "fd6d::2"
