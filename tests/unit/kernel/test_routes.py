from __future__ import annotations

import errno
import struct

import pytest

from meshnet.kernel import netlink, routes
from meshnet.model.cidr import Cidr, parse_cidr
from meshnet.model.errors import ToolError
from meshnet.model.marks import Mark
from meshnet.model.routing import LocalAddress, PolicyRule, Route, RoutingChange
from tests.unit.kernel.datagrams import play, refused, said

RULE = PolicyRule(4, Mark(0x539, 0xFFF), 133)
LISTED = "02000000000000010000000008000600" + "6d000000" + "08000f0085000000" + "08000a0039050000" + "08001000ff0f0000"
LISTED += "050015006d000000"
NEW_ADDRESS, NEW_ROUTE, NEW_RULE, DELETE_RULE = 20, 24, 32, 33


def done():
    return refused(0)


@pytest.mark.parametrize(
    ("entry", "kind", "body"),
    [
        (RULE, NEW_RULE, LISTED),
        (PolicyRule(6, None, 0, message=b"as it was read"), NEW_RULE, b"as it was read".hex()),
        (Route(Cidr(4, 0, 0), 133), NEW_ROUTE, "02000000006dfe020000000008000f00850000000800040001000000"),
        (
            LocalAddress(parse_cidr("::6")),
            NEW_ADDRESS,
            "0a8002000100000014000200" + "06".zfill(32) + "14000100" + "06".zfill(32),
        ),
    ],
    ids=["policy rule", "message", "route", "address"],
)
def test_what_the_kernel_is_told(monkeypatch, entry, kind, body):
    script = play(monkeypatch, done())
    routes.apply_changes([RoutingChange("add", entry)])
    assert [(asked, said.hex()) for asked, said in script.asked] == [(kind, body)]


@pytest.mark.parametrize(
    ("code", "word"),
    [
        (errno.EEXIST, "routing.table"),
        (errno.ENETDOWN, "loopback"),
        (errno.EACCES, "families: [ipv4]"),
        (errno.EPERM, "CAP_NET_ADMIN"),
        (errno.EINVAL, ""),
    ],
)
def test_a_refusal_names_the_entry_and_a_next_step(monkeypatch, code, word):
    play(monkeypatch, refused(code))
    with pytest.raises(ToolError, match="refused: ip -4 rule add fwmark 0x539/0xfff lookup 133") as caught:
        routes.apply_changes([RoutingChange("add", RULE)])
    assert word in caught.value.hint


@pytest.mark.parametrize("code", [errno.ENOENT, errno.ESRCH, errno.EADDRNOTAVAIL])
def test_what_is_gone_needs_no_deletion(monkeypatch, code):
    play(monkeypatch, refused(code))
    routes.apply_changes([RoutingChange("del", RULE)])


def test_an_entry_that_went_in_place_of_another_comes_back(monkeypatch):
    """The kernel deletes the first rule that has the selectors of the message, and a rule may have more."""
    users = struct.pack("=HHII", 12, 20, 5, 6)
    meant, other = bytes.fromhex(LISTED), bytes.fromhex(LISTED) + users
    script = play(monkeypatch, said(NEW_RULE, other), done(), done(), said(NEW_RULE, meant), done())
    routes.apply_changes([RoutingChange("del", RULE)])
    assert script.asked == [(DELETE_RULE, meant), (NEW_RULE, other), (DELETE_RULE, meant)]


def test_when_both_go_neither_comes_back(monkeypatch):
    users = struct.pack("=HHII", 12, 20, 5, 6)
    meant, other = bytes.fromhex(LISTED), bytes.fromhex(LISTED) + users
    play(monkeypatch, said(NEW_RULE, other), done(), said(NEW_RULE, meant), done())
    going = PolicyRule(4, Mark(0x539, 0xFFF), 133, message=other)
    routes.apply_changes([RoutingChange("del", RULE), RoutingChange("del", going)])


def test_somebody_who_is_always_quicker_ends_the_work(monkeypatch):
    other = bytes.fromhex(LISTED) + struct.pack("=HHII", 12, 20, 5, 6)
    monkeypatch.setattr(routes, "MAX_RESTORED_ENTRIES", 2)
    play(monkeypatch, *[said(NEW_RULE, other), done(), done()] * 4)
    with pytest.raises(ToolError, match="faster"):
        routes.apply_changes([RoutingChange("del", RULE)])


def test_the_socket_is_closed(monkeypatch):
    script = play(monkeypatch, done())
    routes.apply_changes([RoutingChange("add", RULE)])
    assert script.closed and netlink.Socket is script
