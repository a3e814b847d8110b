from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from meshnet.core.kernel import facts, netns
from meshnet.core.kernel.netns import namespace_ref
from meshnet.core.model.errors import NamespaceError, PermissionMissing
from meshnet.core.model.facts import Facts
from meshnet.proxy.settings import Settings
from tests.unit.cli.invocation import HEAD
from tests.unit.cli.namespaces import FakeNamespace

if TYPE_CHECKING:
    from pathlib import Path

    from meshnet.core.kernel.netns import NamespaceRef


class FakePod(FakeNamespace):
    """A fake namespace that records the sidecar's settings instead of running it."""

    def __init__(self) -> None:
        super().__init__()
        self.settings: Settings | None = None

    def start(self, _namespace, settings, *_for_reloads):
        assert self.inside
        self.settings = settings


@pytest.fixture
def pod(monkeypatch: pytest.MonkeyPatch) -> FakePod:
    fake = FakePod()
    monkeypatch.setattr(netns, "require_capabilities", lambda *_: None)
    monkeypatch.setattr("meshnet.proxy.runtime.sidecar_settings.check_capabilities", lambda _: None)
    monkeypatch.setattr(netns, "missing_capabilities", lambda _: ())
    monkeypatch.setattr(netns, "open_namespace", fake.open)
    monkeypatch.setattr(facts, "gather_facts", lambda _: Facts((4,)))
    monkeypatch.setattr("meshnet.cli.commands.sidecar.supervise_sidecar", fake.start)
    return fake


def test_runs_in_the_namespace_as_the_first_uid_and_gid(run_cli: Any, pod: FakePod, tmp_path: Path) -> None:
    (tmp_path / "pod.yaml").write_text(f"{HEAD}sidecar: {{uids: [7, 8], gids: [9]}}\nfamilies: [ipv4, ipv6]\n")
    assert run_cli("sidecar", str(tmp_path / "pod.yaml"), "--netns", "web")[0] == 0
    assert pod.opened == [namespace_ref("web")]
    assert pod.settings is not None
    assert (pod.settings.uid, pod.settings.gid, pod.settings.families) == (7, 9, (4, 6))
    assert pod.settings.connect_to == "original"


def test_families_default_to_those_of_the_namespace(run_cli: Any, pod: FakePod, tmp_path: Path) -> None:
    (tmp_path / "pod.yaml").write_text(HEAD)
    run_cli("sidecar", str(tmp_path / "pod.yaml"))
    assert pod.settings is not None
    assert pod.settings.families == (4,)


def test_connect_to_comes_from_the_spec(run_cli: Any, pod: FakePod, tmp_path: Path) -> None:
    (tmp_path / "pod.yaml").write_text(f"{HEAD}inbound: {{connectTo: loopback, ports: [80, 443]}}\n")
    assert run_cli("sidecar", str(tmp_path / "pod.yaml"))[0] == 0
    assert pod.settings is not None
    assert (pod.settings.connect_to, [*map(str, pod.settings.loopback_ports)]) == ("loopback", ["80", "443"])


def test_limit_options(run_cli: Any, pod: FakePod, spec_file: str) -> None:
    limits = ("--max-connections", "9", "--max-per-client", "8", "--idle-timeout", "7", "--half-closed-timeout", "6")
    assert run_cli("sidecar", spec_file, *limits, "--log", "-")[0] == 0
    assert pod.settings is not None
    assert (pod.settings.max_connections, pod.settings.max_per_client) == (9, 8)
    assert (pod.settings.idle_seconds, pod.settings.half_closed_seconds, pod.settings.log) == (7, 6, "-")


def test_invalid_spec_fails_before_entering_the_namespace(run_cli: Any, pod: FakePod, tmp_path: Path) -> None:
    (tmp_path / "pod.yaml").write_text(f"{HEAD}inbound: {{mode: sideways}}\n")
    assert run_cli("sidecar", str(tmp_path / "pod.yaml"), "--netns", "web")[0] == 2
    assert (pod.opened, pod.settings) == ([], None)


@pytest.mark.parametrize(
    ("args", "code"),
    [
        (("--netns", "a", "--pid", "1"), 2),
        (("--idle-timeout", "nan"), 2),
        (("--ready-port", "15001"), 2),
        (("--netns", "a\n"), 3),
    ],
)
def test_invalid_options(run_cli: Any, pod: FakePod, spec_file: str, args: tuple[str, ...], code: int) -> None:
    assert run_cli("sidecar", spec_file, *args)[0] == code
    assert pod.settings is None


def test_missing_namespace(run_cli: Any, pod: FakePod, spec_file: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def raise_not_found(ref: NamespaceRef) -> FakePod:
        raise NamespaceError(f"there is no network namespace {ref}")

    monkeypatch.setattr(netns, "open_namespace", raise_not_found)
    code, _, err = run_cli("sidecar", spec_file, "--netns", "web")
    assert (code, "no network namespace web" in err) == (3, True)


def test_missing_capability(run_cli: Any, pod: FakePod, spec_file: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(capabilities: tuple[str, ...], operation: str) -> None:
        raise PermissionMissing(f"{operation} needs {capabilities[0]}", hint="run it as root")

    monkeypatch.setattr(netns, "require_capabilities", refuse)
    code, _, err = run_cli("sidecar", spec_file, "--netns", "web")
    assert code == 4
    assert "CAP_SYS_ADMIN" in err
    assert run_cli("sidecar", spec_file)[0] == 0


def test_spec_from_the_environment(run_cli: Any, pod: FakePod, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MESHNET_SPEC", f"{HEAD}inbound: {{mode: sideways}}")
    assert "MESHNET_SPEC:3" in run_cli("sidecar")[2]
    monkeypatch.setenv("MESHNET_SPEC", f"{HEAD}inbound: {{mode: redirect}}")
    assert run_cli("sidecar")[0] == 0
    assert pod.settings is not None
    assert (pod.settings.inbound_mode, pod.settings.drain_seconds) == ("redirect", 20)
