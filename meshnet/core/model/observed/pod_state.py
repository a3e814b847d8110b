"""What doctor knows about a pod that meshnet has set up."""

from __future__ import annotations

from meshnet.core.model.value import value

MAX_SPEC_LENGTH = 20_000


@value
class PodState:
    """Whether the pod follows its spec. ``mismatch`` says why it doesn't, and ``unknown`` why that can't be decided.

    ``has_losses``: one of meshnet's own rules or routes is gone.
    ``names_families``: the spec lists its families, so that one which it leaves out is no omission.
    ``spec_json``: the spec for restoring the rules, or "" if it is too long or was only guessed.
    ``culprit``: another program's rule that causes the mismatch.
    ``record_problem``: why the pod's record was ignored.
    """

    mismatch: str
    has_losses: bool
    names_families: bool
    spec_json: str
    culprit: str = ""
    unknown: str = ""
    record_problem: str = ""
