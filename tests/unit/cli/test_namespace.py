"""The exit codes and output of ``apply``, ``diff`` and ``remove``, with a fake session."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from meshnet.kernel.netns import CURRENT_NAMESPACE, namespace_ref
from meshnet.model.errors import BusyError, NamespaceError, ToolError
from meshnet.model.plan import ChangeSet, Receipt, Step
from meshnet.reconciler import drain as draining
from meshnet.reconciler import session as visiting
from meshnet.reconciler.changes import Changes, Difference
from tests.unit.cli.commands import HEAD, data

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from meshnet.kernel.netns import NamespaceRef

MISSING = ChangeSet(
    (Step("restore", 4, "*nat\nCOMMIT\n"), Step("restore", 6, "*nat\nCOMMIT\n")),
    ("+ -A OUTPUT -j A", "- -A OUTPUT -j B"),
)
ONE = ChangeSet((Step("ip", 6, "rule add x\n"),), ("+ rule x",))


class FakeSession:
    """A Session that reports the changes in ``differs``."""

    differs = MISSING
    refusal: Exception | None = None
    backend, reason = "iptables-nft", "the namespace has its tables"

    def __init__(self, place: NamespaceRef, backend: str = "auto") -> None:
        self.location = place
        self.asked = backend
        self.notices: list[str] = []
        self.done: list[str] = []
        FakeSession.last = self

    last: FakeSession

    def __enter__(self) -> FakeSession:
        if self.refusal is not None:
            raise self.refusal
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def changes(self, spec: Any) -> ChangeSet:
        self.notices.append("skipped IPv6")
        self.done.append(f"changes {spec.name}")
        return self.differs

    def removal_changes(self) -> ChangeSet:
        self.done.append("removal")
        return self.differs

    def apply(self, spec: Any) -> Receipt:
        self.done.append(f"apply {spec.name}")
        return Receipt(self.backend, self.differs)

    def remove(self) -> Receipt:
        self.done.append("remove")
        return Receipt(self.backend, self.differs)


@pytest.fixture
def session(monkeypatch: pytest.MonkeyPatch) -> type[FakeSession]:
    monkeypatch.setattr(visiting, "Session", FakeSession)
    for name in ("differs", "refusal", "backend"):
        monkeypatch.setattr(FakeSession, name, getattr(FakeSession, name))
    return FakeSession


def test_apply_prints_a_summary(called: Any, session: type[FakeSession], spec_file: str) -> None:
    code, out, err = called("apply", spec_file, "--netns", "pod", "--backend", "iptables-legacy")
    assert (code, out) == (0, f"applied {spec_file} to pod: 2 changes\n")
    assert err == "using backend iptables-nft (reason: the namespace has its tables)\n"
    assert (session.last.location, session.last.asked) == (namespace_ref("pod"), "iptables-legacy")


def test_one_change_is_singular(called: Any, session: type[FakeSession], spec_file: str) -> None:
    session.differs = ONE
    assert called("apply", spec_file)[1].endswith(": 1 change\n")
    assert called("remove")[1] == f"removed meshnet's rules from {CURRENT_NAMESPACE}: 1 change\n"


def test_nothing_to_do(called: Any, session: type[FakeSession], spec_file: str) -> None:
    session.differs = ChangeSet()
    for args in (("apply", spec_file), ("remove",)):
        assert called(*args)[:2] == (0, "nothing to do: already up to date\n")
        assert data(called(*args, "-o", "json")[1])["changed"] is False


@pytest.mark.parametrize(("words", "done"), [(("apply", "{}"), "changes web"), (("remove",), "removal")])
def test_a_dry_run_prints_the_difference_and_changes_nothing(
    called: Any, session: type[FakeSession], spec_file: str, words: tuple[str, ...], done: str
) -> None:
    words = tuple(word.format(spec_file) for word in words)
    code, out, _ = called(*words, "-n")
    assert (code, session.last.done) == (0, [done])
    assert out == "+ -A OUTPUT -j A\n- -A OUTPUT -j B\n"
    code, out, _ = called(*words, "-n", "-v")
    assert (code, session.last.done) == (0, [done])
    assert out == "# iptables-nft-restore --noflush\n*nat\nCOMMIT\n\n# ip6tables-nft-restore --noflush\n*nat\nCOMMIT\n"
    result = data(called(*words, "-n", "-o", "json")[1])
    assert (result["dry_run"], [step["family"] for step in result["steps"]]) == (True, [4, 6])
    session.differs = ChangeSet()
    assert called(*words, "-n")[:2] == (0, f"nothing to {words[0]}\n")


def test_diff_exits_with_1_if_anything_differs(called: Any, session: type[FakeSession], spec_file: str) -> None:
    code, out, err = called("diff", spec_file)
    assert (code, out) == (1, "+ -A OUTPUT -j A\n- -A OUTPUT -j B\n")
    assert "note: skipped IPv6" in err
    session.differs = ChangeSet()
    assert called("diff", spec_file)[:2] == (0, "in sync\n")
    result = data(called("diff", spec_file, "-o", "json")[1])
    assert (result["in_sync"], result["differences"], result["notices"]) == (True, [], ["skipped IPv6"])


@pytest.mark.parametrize("verb", ["apply", "diff"])
def test_invalid_spec_is_reported_before_opening_the_namespace(
    called: Any, session: type[FakeSession], tmp_path: Path, verb: str
) -> None:
    session.refusal = NamespaceError("there is none")
    (tmp_path / "pod.yaml").write_text(f"{HEAD}inbound: {{mode: sideways}}\n")
    code, _, err = called(verb, str(tmp_path / "pod.yaml"))
    assert (code, "pod.yaml:3" in err) == (2, True)


@pytest.mark.parametrize(
    ("error", "code"),
    [(BusyError("at work"), 3), (ToolError("refused", detail="line 3"), 3), (NamespaceError("no"), 3)],
)
@pytest.mark.parametrize("words", [("apply", "{}"), ("diff", "{}"), ("remove",)])
def test_error_is_printed_on_both_streams(
    called: Any, session: type[FakeSession], spec_file: str, words: tuple[str, ...], error: ToolError, code: int
) -> None:
    session.refusal = error
    result, out, err = called(*(word.format(spec_file) for word in words), "-o", "json")
    assert result == code
    assert error.message in err
    assert data(out)["error"]["kind"] == error.kind


@pytest.mark.parametrize(
    "words",
    [
        ("--netns", "a", "--pid", "1"),
        ("--backend", "ebtables"),
        ("--patience", "-1", "--drain"),
        ("--patience", "nan", "--drain"),
        ("-o", "xml"),
    ],
)
def test_remove_rejects_invalid_arguments(called: Any, session: type[FakeSession], words: tuple[str, ...]) -> None:
    assert called("remove", *words)[0] == 2


@pytest.fixture
def drained(monkeypatch: pytest.MonkeyPatch) -> Callable[..., list[Any]]:
    """Return a function that fakes the result of a drain and records its arguments."""

    def ends(**more: Any) -> list[Any]:
        calls: list[Any] = []

        def drain(place: NamespaceRef, backend: str, patience: float, progress: Callable[[int], None]) -> Changes:
            calls.extend((place, backend, patience))
            progress(2)
            differences = (Difference(True, "a"), Difference(False, "b"))
            steps: Any = (1,)
            return Changes(
                str(place), "iptables-nft", "requested explicitly", differences, steps, ("a notice",), **more
            )

        monkeypatch.setattr(draining, "drain", drain)
        return calls

    return ends


def test_draining(called: Any, drained: Callable[..., list[Any]]) -> None:
    calls = drained()
    code, out, err = called("remove", "--netns", "pod", "--drain", "--patience", "7", "--backend", "iptables-nft")
    assert (code, out) == (0, "removed meshnet's rules from pod: 2 changes\n")
    assert calls == [namespace_ref("pod"), "iptables-nft", 7.0]
    assert err.splitlines() == [
        "draining: 2 intercepted connections are still open",
        "using backend iptables-nft (reason: requested explicitly)",
        "note: a notice",
    ]


@pytest.mark.parametrize(
    ("more", "said", "key"),
    [
        ({"left_open": 2}, "2 intercepted connections are still open", "left_open"),
        ({"superseded": True}, "another spec was applied while meshnet waited", "superseded"),
        ({"left_open": 2, "superseded": True}, "another spec was applied while meshnet waited", "superseded"),
    ],
)
def test_incomplete_drain(
    called: Any, drained: Callable[..., list[Any]], more: dict[str, Any], said: str, key: str
) -> None:
    drained(**more)
    code, out, _ = called("remove", "--drain")
    assert code == 1
    assert said in out
    result = data(called("remove", "--drain", "-o", "json")[1])
    assert result[key]
    assert result["notices"] == ["a notice"]


def test_dry_run_of_a_drain_does_not_wait(
    called: Any, session: type[FakeSession], drained: Callable[..., list[Any]]
) -> None:
    calls = drained()
    assert called("remove", "--drain", "-n")[0] == 0
    assert (calls, session.last.done) == ([], ["removal"])
