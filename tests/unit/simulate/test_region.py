"""A RegionTracker keeps exactly the packets that behave like the sample, and queues the rest."""

from __future__ import annotations

import pytest

from meshnet.simulate.region import FIRST_PACKET_STATE, ConntrackState, RegionTracker
from meshnet.simulate.space import Dimension

PORTS = [80, 443, 22]
STATES = [FIRST_PACKET_STATE, ConntrackState("UNTRACKED"), ConntrackState("ESTABLISHED")]


@pytest.fixture
def tracker():
    instance = RegionTracker(
        {"port": Dimension("port", PORTS), "mark": Dimension("mark", [0, 1, 2]), "state": Dimension("state", STATES)},
        restores_mark=False,
    )
    instance.start_region({"port": 0b111, "mark": 0b111, "state": 0b111})
    return instance


def test_sample_is_the_most_typical_packet(tracker):
    assert tracker.sample == {"port": 80, "mark": 0, "state": FIRST_PACKET_STATE}
    assert tracker.start_region({"port": 0b110})["port"] == 443


def test_classes_with_another_result_become_pending(tracker):
    tracker.split("port", "web", lambda port: port in (80, 443))
    assert (tracker.region["port"], [region["port"] for region in tracker.pending]) == (0b011, [0b100])
    tracker.split("port", "tls", lambda port: port == 443)
    assert (tracker.region["port"], [region["port"] for region in tracker.pending]) == (0b001, [0b100, 0b010])


def test_redundant_splits_add_no_regions(tracker):
    for _ in range(2):
        tracker.split("port", "ssh", lambda port: port == 22)
    assert len(tracker.pending) == 1
    tracker.start_region({"port": 0b001})
    tracker.split("port", "x", lambda port: False)
    tracker.split("unknown field", "x", lambda port: False)
    assert len(tracker.pending) == 1


def test_pin_keeps_only_the_sample_class(tracker):
    tracker.pin("port")
    assert (tracker.region["port"], tracker.pending[0]["port"]) == (0b001, 0b110)


def test_testing_a_changed_mark_pins_the_original(tracker):
    tracker.split_on_mark(0, "odd", lambda mark: mark % 2 == 1)
    assert tracker.region["mark"] == 0b101
    tracker.start_region({"port": 1, "mark": 0b111, "state": 1})
    tracker.split_on_mark(77, "odd", lambda mark: mark % 2 == 1)
    assert tracker.region["mark"] == 0b001


def test_connection_mark_depends_on_state_and_packet_mark(tracker):
    tracker.split_on_connection_mark()
    assert (tracker.region["mark"], tracker.region["state"]) == (0b001, 0b001)
