from __future__ import annotations

import errno

import pytest

from meshnet.kernel import nft_table
from meshnet.kernel.netlink import ERROR, attribute, text_attribute
from meshnet.model.errors import PermissionMissing, ToolError
from tests.unit.kernel.datagrams import done, listed, play, refused, said
from tests.unit.kernel.tables import TABLE

ACCEPT, DROP = b"\0\0\0\1", bytes(4)


def chain(table: str, name: str, policy: bytes = b"") -> bytes:
    named = text_attribute(nft_table.CHAIN_TABLE, table) + text_attribute(nft_table.CHAIN_NAME, name)
    return bytes(4) + named + (attribute(nft_table.CHAIN_POLICY, policy) if policy else b"")


def test_a_table_s_name_and_comment(monkeypatch):
    script = play(monkeypatch, *listed(TABLE))
    assert nft_table.inet_tables() == (("t", "meshnet:table"),)
    assert script.asked == [(nft_table.GET_TABLE, bytes((nft_table.INET, 0, 0, 0)))]


@pytest.mark.parametrize(("family", "number"), [(4, 2), (6, 10)])
def test_tables_of_a_family(monkeypatch, family, number):
    script = play(monkeypatch, *listed(TABLE))
    assert nft_table.tables(family) == ("t",)
    assert script.asked[0][1][0] == number


@pytest.mark.parametrize("code", nft_table.UNSUPPORTED_ERRNOS)
def test_a_kernel_without_nf_tables(monkeypatch, code):
    play(monkeypatch, refused(code))
    assert nft_table.tables(4) == ()


@pytest.mark.parametrize(("code", "error"), [(errno.EPERM, PermissionMissing), (errno.EIO, ToolError)])
def test_what_can_t_be_listed(monkeypatch, code, error):
    play(monkeypatch, refused(code))
    with pytest.raises(error):
        nft_table.tables(4)


OTHERS = chain("mangle", "theirs"), chain("mangle", "OUTPUT", ACCEPT)


def deleted(monkeypatch, answer, *chains):
    there = said(7, chain("nat", "OUTPUT", ACCEPT), *OTHERS, *chains)
    script = play(monkeypatch, there, done(), answer)
    return nft_table.delete_empty_table(4, "nat"), script


def test_an_empty_table_goes_with_its_chains(monkeypatch):
    found, script = deleted(monkeypatch, said(ERROR, bytes(20)))
    (_, batch) = script.asked[1]
    assert found
    assert batch.count(b"OUTPUT\0") == 1, "that of mangle stays"
    assert b"theirs" not in batch


@pytest.mark.parametrize(
    "chain",
    [
        chain("nat", "theirs"),
        chain("nat", "theirs", ACCEPT),
        chain("nat", "INPUT", DROP),
        chain("nat", "FORWARD", ACCEPT),
    ],
    ids=["a user's", "somebody's base chain", "a policy", "of another table"],
)
def test_a_table_with_anything_of_somebody_s_stays(monkeypatch, chain):
    found, script = deleted(monkeypatch, done(), chain)
    assert not found and len(script.asked) == 1


@pytest.mark.parametrize("code", [errno.EBUSY, errno.ENOENT])
def test_a_table_that_somebody_uses_or_took_away_is_none_of_ours(monkeypatch, code):
    assert not deleted(monkeypatch, refused(code))[0]


@pytest.mark.parametrize(("code", "error"), [(errno.EPERM, PermissionMissing), (errno.EOPNOTSUPP, ToolError)])
def test_what_can_t_be_deleted(monkeypatch, code, error):
    with pytest.raises(error):
        deleted(monkeypatch, refused(code))


def whole(monkeypatch, answer, names=("t", "gone")):
    script = play(monkeypatch, *listed(TABLE), answer)
    nft_table.delete_inet_tables(names)
    return script.asked


def test_tables_go_with_all_that_is_in_them(monkeypatch):
    (_, (_, batch)) = whole(monkeypatch, said(ERROR, bytes(20)))
    assert b"\x06\x00\x01\x00t\0" in batch and b"gone" not in batch


def test_what_is_gone_needs_no_batch(monkeypatch):
    assert len(whole(monkeypatch, done(), ("gone",))) == 1


@pytest.mark.parametrize(("code", "error"), [(errno.EPERM, PermissionMissing), (errno.EBUSY, ToolError)])
def test_whole_tables_that_can_t_be_deleted(monkeypatch, code, error):
    with pytest.raises(error):
        whole(monkeypatch, refused(code))


@pytest.mark.parametrize(
    ("data", "found"),
    [
        (b"", ""),
        (b"\0\x03ab\0", "ab"),
        (b"\x05\x01x\0\x02a\0", "a"),
        (b"\x05\x01x", ""),
        (b"\0", ""),
        (b"\0\x00", ""),
        (b"\x05\xff\0\x02a\0", ""),
        (b"\0\xffab", "ab"),
    ],
)
def test_a_comment_among_user_data_and_data_that_are_cut_off(data, found):
    assert nft_table.parse_comment(data) == found
