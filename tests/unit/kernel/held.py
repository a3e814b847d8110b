"""A namespace's tables of nftables for tests: names and comments over netlink, and what ``nft`` prints."""

from __future__ import annotations

from typing import TYPE_CHECKING

from meshnet.kernel import nft, nft_table
from meshnet.kernel.tasks import deferred_task

if TYPE_CHECKING:
    import pytest

    Tables = dict[str, tuple[str, str]]
    """Comment and text of each table by its name."""


def hold(monkeypatch: pytest.MonkeyPatch) -> Tables:
    """Have the namespace hold the tables that are put into this dictionary."""
    tables: Tables = {}
    monkeypatch.setattr(
        nft_table, "inet_tables", lambda: tuple((name, comment) for name, (comment, _) in tables.items())
    )
    monkeypatch.setattr(nft, "begin_list", lambda name: deferred_task(lambda: tables[name][1]))
    return tables
