"""Spelling suggestions for "did you mean" hints."""

from __future__ import annotations

from collections.abc import Iterable

MAX_COMPARED_LENGTH = 64
"""Longer input is truncated, because comparison takes quadratic time. No valid name is longer."""


def closest_match(text: str, candidates: Iterable[str]) -> str:
    """Return the candidate most similar to ``text``, or "" if none is close enough to suggest."""
    text = text[: 2 * MAX_COMPARED_LENGTH]  # avoid normalising a huge input
    normalised = _normalise(text)[:MAX_COMPARED_LENGTH]
    max_edits = max(1, len(normalised) // 3)
    best = ""
    best_distance = max_edits + 1
    for candidate in candidates:
        normalised_candidate = _normalise(candidate)
        if abs(len(normalised_candidate) - len(normalised)) >= best_distance:
            continue  # the lengths differ too much for this to be a closer match
        edits = edit_distance(normalised, normalised_candidate)
        if edits < best_distance:
            best = candidate
            best_distance = edits
    return best


def edit_distance(source: str, target: str) -> int:
    """Return the number of insertions, deletions, substitutions and adjacent swaps from ``source`` to ``target``."""
    previous_row: list[int] = []
    row = list(range(len(target) + 1))
    for i, source_char in enumerate(source, 1):
        two_rows_back = previous_row
        previous_row = row
        row = [i]
        for j, target_char in enumerate(target, 1):
            substitution = previous_row[j - 1] + (source_char != target_char)
            deletion = previous_row[j] + 1
            insertion = row[j - 1] + 1
            edits = min(substitution, deletion, insertion)
            if i > 1 and j > 1 and source_char == target[j - 2] and source[i - 2] == target_char:
                edits = min(edits, two_rows_back[j - 2] + 1)
            row.append(edits)
    return row[-1]


def _normalise(name: str) -> str:
    """Drop case and separators, so that ``exclude_ports`` and ``ExcludePorts`` both match ``excludePorts``."""
    return name.replace("_", "").replace("-", "").lower()
