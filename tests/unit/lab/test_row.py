from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from meshnet.lab import row as module
from meshnet.lab.measured import CLIENT_STEP, OWN_POD_STEP
from meshnet.lab.row import measure
from meshnet.lab.scenario import ForeignRules, Step, Variant
from meshnet.lab.servers import Counts
from meshnet.model.errors import ToolError, UnsupportedError
from meshnet.model.value import replace
from tests.unit.lab.runs import scenario

if TYPE_CHECKING:
    from collections.abc import Callable

ROW = scenario().rows[0]
SEEN = ROW.expected["a call"]


class FakeTestbed:
    """In place of a row's pod. ``error`` is raised when it is built."""

    error: Exception | None = None

    def __init__(self, row: Any) -> None:
        self.row, self.step_starts, self.frames, self.snapshots = row, [], [], []  # type: ignore[var-annotated]

    def __enter__(self) -> None:
        if self.error is not None:
            raise self.error

    def __exit__(self, *_: object) -> None:
        pass

    def collect_frames(self) -> None:
        pass

    def counts(self) -> Counts:
        return Counts(1)

    def counters(self) -> tuple[str, ...]:
        return ()

    def logs(self) -> dict[str, str]:
        return {"envoy": "said", "nginx": " "}


@pytest.fixture
def words(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Say which word each step shows."""
    monkeypatch.setattr(module, "Testbed", FakeTestbed)
    return lambda **seen: monkeypatch.setattr(module, "run_step", lambda _, step: seen[step.name.replace(" ", "_")])


@pytest.mark.parametrize(("word", "good"), [(SEEN, True), ("x", False)])
def test_a_row_is_as_expected_when_each_step_is(words: Callable[..., None], word: str, good: bool) -> None:
    words(a_call=word)
    found = measure(ROW)
    assert (found["ok"], found["measured"], found["sidecar"]["inbound"]) == (good, {"a call": word}, 1)
    assert found["logs"] == ({} if good else {"envoy": "said"})


@pytest.mark.parametrize(("own", "said"), [("loop", "loop"), ("x", "reset")])
def test_a_loop_of_the_pod_s_own_call_is_the_rule_set_s(words: Callable[..., None], own: str, said: str) -> None:
    words(measured="reset", own_pod=own)
    steps = (Step(CLIENT_STEP, expect="loop"), Step(OWN_POD_STEP))
    variant = Variant(rules=ForeignRules("*nat\nCOMMIT\n"), families=(4,), steps=steps)
    assert measure(replace(ROW, variant=variant))["measured"] == {CLIENT_STEP: said}


@pytest.mark.parametrize(
    ("error", "code"), [(ToolError("no server", detail="x"), 3), (UnsupportedError("no nft"), 4), (KeyError("x"), 3)]
)
def test_what_fails_is_told_in_the_record(
    words: Callable[..., None], monkeypatch: pytest.MonkeyPatch, error: Exception, code: int
) -> None:
    monkeypatch.setattr(FakeTestbed, "error", error)
    words()
    found = measure(ROW)
    assert (found["ok"], found["exit_code"], found["logs"]) == (False, code, {"envoy": "said"})
    assert str(error) in found["error"]
