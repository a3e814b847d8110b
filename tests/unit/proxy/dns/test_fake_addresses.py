"""Fake IPs from a range that the upstream's user has chosen."""

import asyncio

import pytest

from meshnet.proxy.dns.failures import LookupFailed, NoSuchName
from meshnet.proxy.dns.fake_addresses import FakeAnswers, FakePools, upstream_addresses


@pytest.mark.parametrize(
    ("answers", "address", "is_fake"),
    [
        (["28.0.0.3", "28.0.0.4"], "28.1.0.2", True),
        (["fd12::3", "fd12::4"], "fd12::2", True),
        (["28.0.0.3", "28.0.0.4"], "203.0.113.9", False),
        (["203.0.113.1", "203.0.113.1"], "203.0.113.9", False),
        ([NoSuchName("no such name")], "28.0.0.2", False),
        ([LookupFailed("refused")], "28.0.0.2", False),
    ],
)
def test_only_a_range_that_unused_names_are_numbered_from_is_fake(answers, address, is_fake):
    remaining = list(answers)

    async def resolve(_name):
        answer = remaining.pop()
        await asyncio.sleep(0)
        if isinstance(answer, Exception):
            raise answer
        return (answer,)

    async def check_three_at_once():
        pools = FakePools(resolve)
        checks = (pools.require_outside("a.test", (address,)) for _ in range(3))
        return await asyncio.gather(*checks, return_exceptions=True)

    assert set(map(type, asyncio.run(check_three_at_once()))) == {FakeAnswers if is_fake else type(None)}


def test_an_upstream_may_fake_only_one_family():
    async def resolve(_name):
        return "198.18.0.2", "2001:db8::1"

    with pytest.raises(FakeAnswers):
        asyncio.run(upstream_addresses(resolve, "a.test"))
