"""Fake nftables tables: their names and comments over netlink, and their ``nft list`` output."""

from __future__ import annotations

from typing import TYPE_CHECKING

from meshnet.kernel.netfilter import nft, nft_table
from meshnet.kernel.process.tasks import deferred_task

if TYPE_CHECKING:
    import pytest

    Tables = dict[str, tuple[str, str]]
    """Maps each table's name to its (comment, listing)."""


def fake_tables(monkeypatch: pytest.MonkeyPatch) -> Tables:
    """Return a dictionary whose entries appear as the namespace's tables."""
    tables: Tables = {}
    monkeypatch.setattr(
        nft_table, "inet_tables", lambda: tuple((name, comment) for name, (comment, _) in tables.items())
    )
    monkeypatch.setattr(nft, "begin_list", lambda name: deferred_task(lambda: tables[name][1]))
    return tables
