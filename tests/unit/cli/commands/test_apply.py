"""The exit codes and output of ``apply``, ``diff`` and ``remove``, with a fake session."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest

from meshnet.api import changes as api
from meshnet.core.kernel.netns import CURRENT_NAMESPACE, namespace_ref
from meshnet.core.model.errors import BusyError, NamespaceError, ToolError
from meshnet.core.model.facts import Facts
from meshnet.core.model.notice import Notice
from meshnet.core.model.plan import ChangeSet, Plan, Receipt, Step
from meshnet.host.change_results import Changes, Difference
from meshnet.judge.answer import Answer, Judgement
from tests.unit.cli.invocation import HEAD, parse_json

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from meshnet.core.kernel.netns import NamespaceRef

TWO_CHANGES = ChangeSet(
    (Step("restore", 4, "*nat\nCOMMIT\n"), Step("restore", 6, "*nat\nCOMMIT\n")),
    ("+ -A OUTPUT -j A", "- -A OUTPUT -j B"),
)
ONE_CHANGE = ChangeSet((Step("ip", 6, "rule add x\n"),), ("+ rule x",))


class FakeSession:
    """A Session that reports the changes in ``change_set``."""

    change_set = TWO_CHANGES
    error: Exception | None = None
    backend, reason = "iptables-nft", "it has meshnet rules"
    is_usual_backend = True

    def __init__(self, ref: NamespaceRef, backend: str = "auto") -> None:
        self.namespace_ref = ref
        self.namespace = SimpleNamespace(device=0, inode=0, entered=nullcontext)
        self.facts = Facts()
        self.kernel = SimpleNamespace(connections=tuple)
        self.requested_backend = backend
        self.notices = []
        self.calls: list[str] = []
        FakeSession.last = self

    last: FakeSession

    def note(self, *texts):
        self.notices += map(Notice, texts)

    def __enter__(self) -> FakeSession:
        if self.error is not None:
            raise self.error
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def warn(self, *texts):
        self.notices += [Notice(text, is_warning=True) for text in texts]

    def facts_of(self, specs: Any) -> Facts:
        return self.facts

    def preview(self, specs: Any, transaction: Any) -> ChangeSet:
        return self.changes(specs, transaction)

    def changes(self, specs: Any, transaction: Any) -> ChangeSet:
        self.notices.append(Notice("skipped IPv6"))
        self.calls.append(f"changes {specs[0].name}")
        return self.change_set

    def installed_plan(self):
        return Plan()

    def removal_changes(self) -> ChangeSet:
        self.calls.append("removal")
        return self.change_set

    def apply(self, specs: Any, transaction: Any) -> Receipt:
        self.calls.append(f"apply {specs[0].name}")
        return Receipt(self.backend, self.change_set)

    def apply_plan(self, plan: Any, transaction: Any) -> Receipt:
        self.calls.append("remove")
        return Receipt(self.backend, self.change_set)


def judge(session, spec, origin):
    return Judgement(spec, origin, Answer.FOLLOWS if session.change_set.empty else Answer.DIFFERS)


@pytest.fixture
def session(monkeypatch: pytest.MonkeyPatch) -> type[FakeSession]:
    monkeypatch.setattr(api, "Session", FakeSession)
    monkeypatch.setattr(api, "may_be_host", lambda _namespace: False)
    monkeypatch.setattr("meshnet.checks.table.CHECKS", ())
    monkeypatch.setattr("meshnet.api.differences.judge", judge)
    monkeypatch.setattr("meshnet.core.kernel.netfilter.nft_outline.read_outlines", lambda: ())
    monkeypatch.setattr(api, "with_connections", lambda changes, *_, **__: changes)
    for name in ("change_set", "error", "backend"):
        monkeypatch.setattr(FakeSession, name, getattr(FakeSession, name))
    return FakeSession


def test_apply_prints_a_summary(run_cli: Any, session: type[FakeSession], spec_file: str) -> None:
    code, out, err = run_cli("apply", spec_file, "--netns", "pod", "--backend", "iptables-legacy")
    assert (code, out) == (0, f"applied {spec_file} to pod: 2 changes\n")
    assert err.startswith("web: TCP from local processes")
    assert (session.last.namespace_ref, session.last.requested_backend) == (namespace_ref("pod"), "iptables-legacy")


@pytest.mark.parametrize("command", ["apply", "diff", "remove"])
def test_the_backend_is_named_on_request_or_if_unusual(run_cli, session, spec_file, monkeypatch, command):
    arguments = [command] if command == "remove" else [command, spec_file]
    line = "using backend iptables-nft (reason: it has meshnet rules)\n"
    assert line not in run_cli(*arguments)[2]
    assert run_cli(*arguments, "-v")[2].startswith(line)
    monkeypatch.setattr(session, "is_usual_backend", False)
    assert run_cli(*arguments)[2].startswith(line)


def test_one_change_is_singular(run_cli: Any, session: type[FakeSession], spec_file: str) -> None:
    session.change_set = ONE_CHANGE
    assert run_cli("apply", spec_file)[1].endswith(": 1 change\n")
    assert run_cli("remove")[1] == f"removed meshnet's rules from {CURRENT_NAMESPACE}: 1 change\n"


def test_nothing_to_do(run_cli: Any, session: type[FakeSession], spec_file: str) -> None:
    session.change_set = ChangeSet()
    for args in (("apply", spec_file), ("remove",)):
        assert run_cli(*args)[:2] == (0, "nothing to do: already up to date\n")
        assert parse_json(run_cli(*args, "-o", "json")[1])["changed"] is False


@pytest.mark.parametrize(("args", "expected_call"), [(("apply", "{}"), "changes web"), (("remove",), "removal")])
def test_a_dry_run_prints_the_difference_and_changes_nothing(
    run_cli: Any, session: type[FakeSession], spec_file: str, args: tuple[str, ...], expected_call: str
) -> None:
    args = tuple(arg.format(spec_file) for arg in args)
    code, out, _ = run_cli(*args, "-n")
    assert (code, session.last.calls) == (0, [expected_call])
    assert out == "+ -A OUTPUT -j A\n- -A OUTPUT -j B\n"
    code, out, _ = run_cli(*args, "-n", "-v")
    assert (code, session.last.calls) == (0, [expected_call])
    assert out == "# iptables-nft-restore --noflush\n*nat\nCOMMIT\n\n# ip6tables-nft-restore --noflush\n*nat\nCOMMIT\n"
    result = parse_json(run_cli(*args, "-n", "-o", "json")[1])
    assert (result["dry_run"], [step["family"] for step in result["steps"]]) == (True, [4, 6])
    session.change_set = ChangeSet()
    assert run_cli(*args, "-n")[:2] == (0, f"nothing to {args[0]}\n")


def test_diff_exits_with_1_if_anything_differs(run_cli: Any, session: type[FakeSession], spec_file: str) -> None:
    code, out, err = run_cli("diff", spec_file)
    assert (code, out) == (1, "+ -A OUTPUT -j A\n- -A OUTPUT -j B\n")
    assert "note: skipped IPv6" in err
    session.change_set = ChangeSet()
    assert run_cli("diff", spec_file)[:2] == (0, "in sync\n")
    result = parse_json(run_cli("diff", spec_file, "-o", "json")[1])
    assert (result["in_sync"], result["differences"], result["notices"]) == (True, [], ["skipped IPv6"])


@pytest.mark.parametrize("verb", ["apply", "diff"])
def test_invalid_spec_is_reported_before_opening_the_namespace(
    run_cli: Any, session: type[FakeSession], tmp_path: Path, verb: str
) -> None:
    session.error = NamespaceError("not found")
    (tmp_path / "pod.yaml").write_text(f"{HEAD}inbound: {{mode: sideways}}\n")
    code, _, err = run_cli(verb, str(tmp_path / "pod.yaml"))
    assert (code, "pod.yaml:3" in err) == (2, True)


@pytest.mark.parametrize(
    ("error", "code"),
    [(BusyError("locked"), 3), (ToolError("refused", detail="line 3"), 3), (NamespaceError("no"), 3)],
)
@pytest.mark.parametrize("args", [("apply", "{}"), ("diff", "{}"), ("remove",)])
def test_error_is_printed_on_both_streams(
    run_cli: Any, session: type[FakeSession], spec_file: str, args: tuple[str, ...], error: ToolError, code: int
) -> None:
    session.error = error
    result, out, err = run_cli(*(arg.format(spec_file) for arg in args), "-o", "json")
    assert result == code
    assert error.message in err
    assert parse_json(out)["error"]["kind"] == error.kind


@pytest.mark.parametrize(
    "args",
    [
        ("--netns", "a", "--pid", "1"),
        ("--backend", "ebtables"),
        ("--patience", "-1", "--drain"),
        ("--patience", "nan", "--drain"),
        ("-o", "xml"),
    ],
)
def test_remove_rejects_invalid_arguments(run_cli: Any, session: type[FakeSession], args: tuple[str, ...]) -> None:
    assert run_cli("remove", *args)[0] == 2


@pytest.fixture
def fake_drain(monkeypatch: pytest.MonkeyPatch) -> Callable[..., list[Any]]:
    """Return a function that fakes the result of a drain and records its arguments."""

    def install(**overrides: Any) -> list[Any]:
        calls: list[Any] = []

        def drain(
            ref: NamespaceRef, backend: str, timeout: float, progress: Callable[[int], None], name: None
        ) -> Changes:
            calls.extend((ref, backend, timeout))
            progress(2)
            differences = (Difference(True, "a"), Difference(False, "b"))
            steps: Any = (1,)
            return Changes(
                str(ref), "iptables-nft", "requested explicitly", differences, steps, ("a notice",), **overrides
            )

        monkeypatch.setattr(api, "drain_namespace", drain)
        return calls

    return install


def test_draining(run_cli: Any, fake_drain: Callable[..., list[Any]]) -> None:
    calls = fake_drain()
    code, out, err = run_cli("remove", "--netns", "pod", "--drain", "--patience", "7", "--backend", "iptables-nft")
    assert (code, out) == (0, "removed meshnet's rules from pod: 2 changes\n")
    assert calls == [namespace_ref("pod"), "iptables-nft", 7.0]
    assert err.splitlines() == [
        "draining: 2 intercepted connections are still open",
        "note: a notice",
    ]


@pytest.mark.parametrize(
    ("overrides", "message", "key"),
    [
        ({"left_open": 2}, "2 intercepted connections are still open", "left_open"),
        ({"superseded": True}, "another spec was applied while meshnet waited", "superseded"),
        ({"left_open": 2, "superseded": True}, "another spec was applied while meshnet waited", "superseded"),
    ],
)
def test_incomplete_drain(
    run_cli: Any, fake_drain: Callable[..., list[Any]], overrides: dict[str, Any], message: str, key: str
) -> None:
    fake_drain(**overrides)
    code, out, _ = run_cli("remove", "--drain")
    assert code == 1
    assert message in out
    result = parse_json(run_cli("remove", "--drain", "-o", "json")[1])
    assert result[key]
    assert result["notices"] == ["a notice"]


def test_dry_run_of_a_drain_does_not_wait(
    run_cli: Any, session: type[FakeSession], fake_drain: Callable[..., list[Any]]
) -> None:
    calls = fake_drain()
    assert run_cli("remove", "--drain", "-n")[0] == 0
    assert (calls, session.last.calls) == ([], ["removal"])
