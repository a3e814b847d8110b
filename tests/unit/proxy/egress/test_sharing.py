"""What workers share with each other and with their replacements, and which misses count as an outage."""

import contextlib
import os

import pytest

from meshnet.core.model.own_proxy import SYNTHETIC_CIDRS
from meshnet.core.model.proxy_address import ProxyAddress
from meshnet.host.health.egress_reports import parse_egress_report
from meshnet.proxy.dns.synthetic_addresses import NameTable
from meshnet.proxy.egress.counts import LastingCounts
from meshnet.proxy.egress.plan import EgressPlan
from meshnet.proxy.egress.routes import Router
from meshnet.proxy.egress.shared_states import exchange
from meshnet.proxy.egress.upstream_states import UpstreamStates
from meshnet.proxy.limited_log import LimitedLog
from meshnet.proxy.runtime.board import HEADER, Board
from meshnet.proxy.upstream.reach import Reach, Site

MAIN = ProxyAddress("socks5", "192.0.2.1", 1080)


def new_router():
    return Router(EgressPlan({}, {}, SYNTHETIC_CIDRS), NameTable(), LimitedLog())


def site(name):
    return Site(name, name, 443)


@pytest.fixture
def board():
    with contextlib.closing(Board(2)) as board:
        yield board


def two_workers(board, second_address=MAIN):
    workers = UpstreamStates(), UpstreamStates()
    workers[0].follow({"main": MAIN})
    workers[1].follow({"main": second_address})

    def share():
        for index in (0, 1, 0):
            exchange(workers[index], board, index)
        return [states.is_failing("main") for states in workers]

    return workers[0]["main"], workers[1]["main"], share


def test_half_a_message_leaves_the_previous_one(board):
    board.post(0, b"first")
    board.post(0, b"second")
    assert (board.read(0), board.read(1)) == (b"second", b"")
    os.pwrite(board.fd, b"?", HEADER.size)
    assert board.read(0) == b"first"


def test_a_failure_and_a_recovery_reach_every_worker(board):
    first, second, share = two_workers(board)
    second.succeed()
    first.fail("silent", TimeoutError())
    assert share() == [True, True]
    second.succeed()
    assert share() == [False, False]


def test_only_data_ends_an_outage_of_the_uplink(board):
    first, second, share = two_workers(board)
    first.fail("uplink", OSError())
    first.succeed()
    second.reach.note_data(site("opened before"), first.failure.first - 1)
    assert share() == [True, True]
    second.reach.note_data(site("opened after"), first.failure.first + 1)
    assert share() == [False, False]


def test_a_failure_with_the_old_password_is_not_shared(board):
    first, _, share = two_workers(board, ProxyAddress("socks5", "192.0.2.1", 1080, password="new"))
    first.fail("login", OSError())
    assert share() == [True, False]


def test_the_misses_of_all_workers_count_together(board):
    first, second, share = two_workers(board)
    first.reach.missed.add(site("a"), 1)
    second.reach.missed.add(site("b"), 2)
    share()
    assert first.reach.sites_to_test() == [site("b"), site("a")]


@pytest.mark.parametrize(
    ("history", "tested"),
    [("aaaa", ""), ("Aaa", ""), ("ab", ""), ("abc", "cba"), ("abcD", ""), ("Ab", "ab"), ("Abcdefg", "agfe")],
)
def test_which_sites_are_tested(history, tested):
    """A capital letter is a site that sends data, and a small one a miss."""
    reach = Reach()
    for now, letter in enumerate(history, 1):
        if letter.isupper():
            reach.note_data(site(letter.lower()), now)
        else:
            reach.missed.add(site(letter), now)
    sites = reach.sites_to_test()
    assert (sites if reach.are_enough(sites) else []) == list(map(site, tested))


def test_an_overdue_request_is_a_miss_and_an_error_page_no_proof():
    reach = Reach(waiting={site("a"): 2, site("b"): 4})
    reach.miss_overdue(3)
    reach.note_data(site("a"), 1)
    assert reach.sites_to_test() == [site("a")] and not reach.proven


def test_a_replacement_continues_the_counts(board):
    def replace_worker():
        router = new_router()
        counts = LastingCounts(router, lambda: router.usage.report() | {"lookups": [("answered", 2)]}, board, 0)
        router.usage.rules["rules[0]"].by_name += 1
        return counts.report()

    traffic = [("rules[0]", "", 5, 4, 3, 2, 1)]
    LastingCounts(new_router(), lambda: {"traffic": traffic, "rules": {}, "lookups": []}, board, 0).report()
    replace_worker()
    report = replace_worker()
    assert (report["traffic"], report["lookups"]) == (traffic, [("answered", 4)])
    assert report["rules"]["rules[0]"]["by_name"] == 2


@pytest.mark.parametrize(
    "part", [{"upstreams": []}, {"rules": {"a": {}}}, {"traffic": [["a", "b"]]}, {"workers": 1e999}]
)
def test_an_invalid_report_is_an_error(part):
    with pytest.raises(ValueError, match="invalid report"):
        parse_egress_report({"upstreams": {}, "lookups": [], "tables": []} | part)


def test_an_overdue_tunnel_is_not_taken_for_an_early_confirmation():
    reach = Reach()
    reach.waiting[site("late")] = 11
    reach.miss_overdue(13)
    reach.note_silence(site("late"), started=10, now=20)
    assert not reach.confirms_early
    reach.note_silence(site("prompt"), started=10, now=20)
    assert reach.confirms_early
