import time
from dataclasses import replace

import pytest

from meshnet.proxy.events.search_noise import SearchNoise
from meshnet.proxy.wire import dns_message as wire
from tests.unit.proxy.dns.name_server import in_loop, use_host_files
from tests.unit.sandbox.records import REFUSED

CLIENT = "2001:db8::1"


@pytest.mark.parametrize(
    ("refused", "asked", "client", "age", "is_reported"),
    [
        ("a.test.corp.example", "A.test", CLIENT, 0, False),
        ("a.test.lan", "a.test", CLIENT, 0, False),
        ("a.test.corp.example", "a.test", "2001:db8::2", 0, True),
        ("a.test.corp.example", "a.test", CLIENT, 60, True),
        ("wiki.corp.example", "wiki", CLIENT, 0, True),
        ("example.com.au", "example.com", CLIENT, 0, True),
    ],
)
@in_loop
async def test_only_names_from_a_search_are_left_out(monkeypatch, refused, asked, client, age, is_reported):
    use_host_files(monkeypatch)
    counts = []
    noise = SearchNoise(lambda _, count: counts.append(count))
    record = replace(REFUSED, kind="lookup", host=refused, client=f"[{CLIENT}]:4000")
    noise.add(record)
    noise.note_query(client, wire.build_query(asked, wire.A), time.monotonic() - age)
    noise.flush()
    noise.add_repeats(record, 2)
    assert counts == ([1, 2] if is_reported else [])


@pytest.mark.parametrize(
    ("refused", "asked", "is_refused", "is_reported"),
    [
        ("git.eng.corp.example", "git.corp.example", False, False),
        ("db.lan", "db", False, False),
        ("git.eng.corp.example", "git.corp.example", True, True),
        ("git.lan", "git.corp.example", False, True),
        ("git.other.example", "git.corp.example", False, True),
    ],
)
@in_loop
async def test_a_search_that_succeeds_later_leaves_no_refusal(monkeypatch, refused, asked, is_refused, is_reported):
    use_host_files(monkeypatch, resolv_conf="search eng.corp.example corp.example lan")
    counts = []
    noise = SearchNoise(lambda _, count: counts.append(count))
    noise.add(replace(REFUSED, kind="lookup", host=refused, client=f"[{CLIENT}]:4000"))
    noise.note_query(CLIENT, wire.build_query(asked, wire.A), time.monotonic(), is_refused=is_refused)
    noise.flush()
    assert bool(counts) == is_reported
