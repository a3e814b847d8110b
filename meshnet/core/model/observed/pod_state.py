"""What doctor knows about a pod that has a record of its spec."""

from __future__ import annotations

from meshnet.core.model.value import value

MAX_SPEC_LENGTH = 20_000


@value
class PodState:
    """Whether the pod follows its spec. ``mismatch`` is empty if it does, and otherwise says why not.

    ``has_losses``: one of meshnet's own rules or routes is gone.
    ``names_families``: the spec lists its families, so that one which it leaves out is no omission.
    ``spec_json``: the spec for restoring the rules, or "" if it is too long.
    """

    mismatch: str
    has_losses: bool
    names_families: bool
    spec_json: str
