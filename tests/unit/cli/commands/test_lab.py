"""The ``lab`` commands with a fake runner: scenario selection, output and exit codes."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

import pytest

import meshnet
from meshnet.core.kernel import netns
from meshnet.core.kernel.netns import namespace_ref
from meshnet.core.model.errors import NamespaceError
from meshnet.lab.interactive import background
from meshnet.lab.loading import catalog
from meshnet.lab.runs import runner
from meshnet.lab.testbed import access, servers
from tests.unit.cli.invocation import HEAD, parse_json
from tests.unit.cli.namespaces import FakeNamespace
from tests.unit.lab.recorded_runs import record, scenario, scenario_result

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from meshnet.core.kernel.netns import NamespaceRef
    from meshnet.lab.runs.runner import ScenarioResult
    from meshnet.lab.scenario import Scenario

ALL = (scenario("one"), scenario("two"), scenario("three"))


class FakeLab:
    """A fake runner. ``reasons`` (for skipping) and ``results`` are keyed by scenario name."""

    def __init__(self) -> None:
        self.reasons: dict[str, str] = {}
        self.results: dict[str, ScenarioResult] = {}
        self.run_arguments: dict[str, Any] = {}

    def skip_reason(self, item: Scenario) -> str:
        return self.reasons.get(item.name, "")

    def run(
        self, scenarios: tuple[Scenario, ...], on_run_done: Callable[..., None], methods: object, **options: Any
    ) -> tuple[ScenarioResult, ...]:
        self.run_arguments = {"names": [item.name for item in scenarios], **options}
        result = tuple(self.results.get(item.name, scenario_result(item.name, record("ipv4"))) for item in scenarios)
        for item in result:
            for run in item.records:
                on_run_done(item.scenario.name, run["name"], run["ok"])
        return result


@pytest.fixture
def lab(monkeypatch: pytest.MonkeyPatch) -> FakeLab:
    fake = FakeLab()
    monkeypatch.setattr(netns, "require_capabilities", lambda *_: None)
    monkeypatch.setattr(access, "check_access", lambda: access.FULL_ACCESS)
    monkeypatch.setattr(access, "can_switch_users", lambda: True)
    monkeypatch.setattr(catalog, "all_scenarios", lambda: ALL)
    monkeypatch.setattr(catalog, "skip_reason", fake.skip_reason)
    monkeypatch.setattr(runner, "run_scenarios", fake.run)
    return fake


def test_list_reports_unavailable_scenarios(run_cli: Any, lab: FakeLab) -> None:
    lab.reasons = {"two": "nginx is not installed"}
    code, out, err = run_cli("lab", "list")
    assert code == 0
    assert [line.split()[0] for line in out.splitlines()] == ["scenario", "one", "two", "three"]
    assert err.splitlines() == ["note: two can't run here: nginx is not installed"]
    parsed = parse_json(run_cli("lab", "list", "-o", "json")[1])["scenarios"]
    assert [(item["runs"], item["skip_reason"]) for item in parsed] == [(2, ""), (2, "nginx is not installed"), (2, "")]


def test_named_scenarios_run_in_their_order(run_cli: Any, lab: FakeLab) -> None:
    code, out, _ = run_cli("lab", "run", "two", "one", "two", "--at-once", "2")
    assert (code, lab.run_arguments) == (0, {"names": ["two", "one"], "workers": 2, "directory": None})
    assert out.splitlines()[-1] == "2 of 2 scenarios as expected"
    assert "1 of 1" in out


@pytest.mark.parametrize("arguments", [(), ("one", "--all"), ("--at-once", "0", "one"), ("four",), ("one", "twoo")])
def test_invalid_arguments(run_cli: Any, lab: FakeLab, arguments: tuple[str, ...]) -> None:
    assert run_cli("lab", "run", *arguments)[0] == 2
    assert lab.run_arguments == {}


def test_naming_unavailable_scenario_is_an_error(run_cli: Any, lab: FakeLab) -> None:
    lab.reasons = {"two": "no nginx"}
    code, _, err = run_cli("lab", "run", "one", "two")
    assert (code, lab.run_arguments) == (4, {})
    assert "two: no nginx" in err


def test_all_skips_unavailable_scenarios_and_exits_4(run_cli: Any, lab: FakeLab) -> None:
    lab.reasons = {"two": "no nginx"}
    code, out, err = run_cli("lab", "run", "--all", "-o", "json")
    assert (code, lab.run_arguments["names"]) == (4, ["one", "three"])
    assert parse_json(out)["skipped"] == {"two": "no nginx"}
    assert "note: skipping two: no nginx" in err


def test_a_long_run_shows_its_progress_without_a_terminal(
    run_cli: Any, lab: FakeLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshnet.cli.commands.lab.PROGRESS_SECONDS", 0)
    lab.results = {"two": scenario_result("two", record("ipv4"), record("ipv6"))}
    assert run_cli("lab", "run", "two")[2].splitlines() == ["1 of 2 runs done", "2 of 2 runs done"]


def test_failed_run_is_shown_with_evidence(run_cli: Any, lab: FakeLab) -> None:
    wrong = record("ipv6", "127.0.0.6", error="a line\nanother", sockets=["tcp x"])
    lab.results = {"two": scenario_result("two", record("ipv4"), wrong)}
    code, out, err = run_cli("lab", "run", "one", "two")
    assert code == 1
    assert err == ""
    assert "two, ipv6:\n  a line\n  another\n  sockets:" in out
    assert "two, ipv4:" not in out
    assert out.splitlines()[-1] == "1 of 2 scenarios as expected"


def test_exit_code_prefers_error_then_mismatch_then_skip(run_cli: Any, lab: FakeLab) -> None:
    lab.reasons = {"three": "no nginx"}
    lab.results = {"one": scenario_result("one", record("ipv4", "other"))}
    assert run_cli("lab", "run", "--all")[0] == 1
    lab.results["two"] = scenario_result("two", record("ipv4", "", ok=False, exit_code=3, error="no server"))
    assert run_cli("lab", "run", "--all")[0] == 3


def test_verbose_shows_every_run(run_cli: Any, lab: FakeLab) -> None:
    out = run_cli("lab", "run", "one", "-v")[1]
    assert "== one: about one" in out
    assert "ipv4 a request IPv4 iptables-nft 10.0.0.1 10.0.0.1 10.0.0.1" in " ".join(out.split())


def test_report_directory_is_created(run_cli: Any, lab: FakeLab, tmp_path: Path) -> None:
    code, _, err = run_cli("lab", "run", "one", "--report", str(tmp_path / "a" / "b"))
    assert (code, lab.run_arguments["directory"]) == (0, tmp_path / "a" / "b")
    assert {path.name for path in (tmp_path / "a" / "b").iterdir()} == {"index.html", "report.json", "report.txt"}
    assert f"report written to {tmp_path / 'a' / 'b' / 'index.html'}" in err


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ((), ("envoy", "echo", "iptables-nft", "mnlab-")),
        (
            ("--sidecar", "embedded", "--application", "nginx", "--backend", "nftables", "--prefix", "un-"),
            ("embedded", "nginx", "nftables", "un-"),
        ),
    ],
)
def test_up_passes_spec_to_keeper(
    run_cli: Any,
    lab: FakeLab,
    spec_file: str,
    monkeypatch: pytest.MonkeyPatch,
    arguments: Any,
    expected: tuple[str, ...],
) -> None:
    received: list[Any] = []

    def up(*args: Any) -> background.RunningLab:
        received.extend(args)
        hosts = {name: background.LabHost(f"{args[-1]}{name}", "10.0.0.1", "fd00::1") for name in ("client", "pod")}
        return background.RunningLab(77, args[1], hosts)

    monkeypatch.setattr(background, "start_lab", up)
    monkeypatch.setattr(servers, "detect_sidecar", lambda: ("envoy", ""))
    code, out, _ = run_cli("lab", "up", spec_file, *arguments)
    assert (code, tuple(received[1:])) == (0, expected)
    assert isinstance(received[0], meshnet.Spec)
    assert f"{expected[-1]}pod" in out
    parsed = parse_json(run_cli("lab", "up", spec_file, *arguments, "-o", "json")[1])
    assert (parsed["keeper"], parsed["hosts"]["client"]["namespace"]) == (77, f"{expected[-1]}client")


def test_invalid_spec_leaves_running_lab_untouched(
    run_cli: Any, lab: FakeLab, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(background, "start_lab", lambda *_: pytest.fail("it was built"))
    (tmp_path / "pod.yaml").write_text(f"{HEAD}inbound: {{mode: sideways}}\n")
    code, _, err = run_cli("lab", "up", str(tmp_path / "pod.yaml"))
    assert (code, "pod.yaml:3" in err) == (2, True)


@pytest.mark.parametrize(
    ("cleared", "message"),
    [((0, []), "no lab is running"), ((1, []), "lab stopped"), ((0, ["mnlab-pod"]), "lab stopped")],
)
def test_down(
    run_cli: Any, lab: FakeLab, monkeypatch: pytest.MonkeyPatch, cleared: tuple[int, list[str]], message: str
) -> None:
    monkeypatch.setattr(background, "stop_lab", lambda prefix: cleared)
    assert run_cli("lab", "down")[:2] == (0, f"{message}\n")
    assert parse_json(run_cli("lab", "down", "-o", "json")[1]) == {"keepers": cleared[0], "leftovers": cleared[1]}


class FakeShellNamespace(FakeNamespace):
    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__()
        self.argv: list[str] = []
        monkeypatch.setattr(netns, "open_namespace", self.open)
        monkeypatch.setattr(os, "execvp", self.exec)

    def exec(self, program: str, arguments: list[str]) -> None:
        assert self.inside
        if program == "absent":
            raise FileNotFoundError(2, "No such file or directory")
        self.argv = arguments


@pytest.mark.parametrize(
    ("arguments", "namespace", "argv"),
    [
        ((), "mnlab-pod", ["/bin/zz"]),
        (("client",), "mnlab-client", ["/bin/zz"]),
        (("client", "--prefix", "un-", "--", "curl", "-s", "x"), "un-client", ["curl", "-s", "x"]),
    ],
)
def test_shell_runs_in_chosen_namespace(
    run_cli: Any, monkeypatch: pytest.MonkeyPatch, arguments: tuple[str, ...], namespace: str, argv: list[str]
) -> None:
    monkeypatch.setenv("SHELL", "/bin/zz")
    fake = FakeShellNamespace(monkeypatch)
    assert run_cli("lab", "shell", *arguments)[0] == 0
    assert (fake.opened, fake.argv) == ([namespace_ref(namespace)], argv)


def test_shell_defaults_to_bin_sh(run_cli: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHELL", "")
    fake = FakeShellNamespace(monkeypatch)
    run_cli("lab", "shell")
    assert fake.argv == ["/bin/sh"]


def test_shell_with_missing_command_or_namespace(run_cli: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    FakeShellNamespace(monkeypatch)
    code, _, err = run_cli("lab", "shell", "pod", "--", "absent")
    assert (code, "command not found: absent" in err) == (2, True)
    assert run_cli("lab", "shell", "server")[0] == 2

    def gone(namespace: NamespaceRef) -> FakeShellNamespace:
        raise NamespaceError(f"there is no network namespace {namespace}")

    monkeypatch.setattr(netns, "open_namespace", gone)
    assert run_cli("lab", "shell")[0] == 3


def test_report_directory_is_checked_before_running(
    run_cli: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshnet.core.kernel.netns.require_capabilities", lambda *_: None)
    monkeypatch.setattr(runner, "run_scenarios", lambda *_, **__: pytest.fail("ran"))
    taken = tmp_path / "report"
    taken.write_text("")
    code, _, err = run_cli("lab", "run", "without-rules", "--report", str(taken))
    assert code == 2 and f"cannot write the report to {taken}: File exists" in err


def test_shell_without_lab_suggests_up(run_cli: Any) -> None:
    code, _, err = run_cli("lab", "shell", "--prefix", "no-such-lab-")
    assert code == 3 and "start a lab with: meshnet lab up SPEC --prefix no-such-lab-" in err
