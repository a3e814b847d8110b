"""Share what the workers of one spec learn about their upstreams, so that only the first request waits for a dead one.

Every fact has a time on the monotonic clock, which is the same in all workers. The newest fact wins.
"""

from __future__ import annotations

import json
from typing import Any

from meshnet.proxy.egress.upstream_states import Failure, UpstreamState, UpstreamStates
from meshnet.proxy.runtime.board import Board
from meshnet.proxy.upstream.reach import RecentSites, Site


def exchange(states: UpstreamStates, board: Board, own_index: int) -> None:
    """Take over what the other workers have posted, and post the result."""
    if not states or board.count == 1:
        return
    for index in range(board.count):
        if index == own_index:
            continue
        posted = json.loads(board.read(index) or "{}")
        for name, state in states.items():
            if entry := posted.get(_key(name, state)):
                _merge(state, entry)
    entries = {_key(name, state): _describe(state) for name, state in states.items()}
    board.post(own_index, json.dumps(entries).encode())


def _key(name: str, state: UpstreamState) -> str:
    """Return a key that changes with the address or password. Forked workers compute the same hashes."""
    return f"{name} {hash(state.address)}"


def _site_lists(state: UpstreamState) -> tuple[RecentSites, ...]:
    return state.reach.proven, state.reach.accepted, state.reach.missed


def _describe(state: UpstreamState) -> dict[str, Any]:
    return {
        "failure": state.failure,
        "reached_at": state.reached_at,
        "passed_at": state.reach.passed_at,
        "confirms_early": state.reach.confirms_early,
        "sites": [list(sites.values()) for sites in _site_lists(state)],
    }


def _merge(state: UpstreamState, entry: dict[str, Any]) -> None:
    state.reached_at = max(state.reached_at, entry["reached_at"])
    state.reach.passed_at = max(state.reach.passed_at, entry["passed_at"])
    state.reach.confirms_early |= entry["confirms_early"]
    for own, posted in zip(_site_lists(state), entry["sites"], strict=True):
        for at, site in posted:
            own.add(Site(*site), at)
    state.review(Failure(*entry["failure"]) if entry["failure"] else None)
