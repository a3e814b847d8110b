"""Options, metrics, exit codes and shutdown of ``meshnet cni repair``."""

from __future__ import annotations

import json
import os
import signal
from typing import TYPE_CHECKING, Any

import pytest

from meshnet.cni.agent import repair as repair_module
from meshnet.cni.agent.repair import PodReport
from meshnet.cni.install.node import installed_config
from meshnet.core.model.errors import CniError, ToolError
from tests.unit.cli.invocation import parse_json
from tests.unit.cni.nodes import CONFLIST, Node

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    RunCli = Callable[..., tuple[int, str, str]]


@pytest.fixture
def node(tmp_path: Path) -> Node:
    fake = Node(tmp_path)
    entry = {"type": "meshnet-cni", "kubernetes": {"kubeconfig": "/kubeconfig"}}
    fake.put("10-a.conflist", json.dumps({"cniVersion": "1.0.0", "name": "n", "plugins": [{"type": "x"}, entry]}))
    return fake


@pytest.fixture
def repair(run_cli: RunCli, node: Node) -> RunCli:
    def run(*args: str) -> tuple[int, str, str]:
        return run_cli("cni", "repair", "--root", str(node.root), "--node", "here", *args)

    return run


class FakeRepair:
    """A fake ``repair`` function that records its calls and returns ``reports``."""

    def __init__(self) -> None:
        self.calls: list[tuple[Any, ...]] = []
        self.reports: list[PodReport] = [PodReport("shop", "a", "captured")]
        self.error: CniError | None = None

    def __call__(self, api: Any, config: Any, node: str, policy: str, root: str, evictor: Any, *_) -> list[PodReport]:
        self.calls.append((api._credentials, config.network, node, policy, evictor))
        if self.error is not None:
            raise self.error
        return self.reports


@pytest.fixture
def fake_repair(monkeypatch: pytest.MonkeyPatch) -> FakeRepair:
    fake = FakeRepair()
    monkeypatch.setattr(repair_module, "repair", fake)
    return fake


def test_metrics_go_to_stdout_and_logs_to_stderr(repair: RunCli, node: Node, fake_repair: FakeRepair) -> None:
    fake_repair.reports += [PodReport("shop", "b", "repaired", "2 differences")]
    code, out, err = repair("--policy", "apply")
    assert (code, fake_repair.calls[0][:4]) == (0, (f"{node.root}/kubeconfig", "n", "here", "apply"))
    assert 'pod="b",state="repaired"} 1' in out
    assert err == "meshnet: shop/b: repaired: 2 differences\n"


def test_json_output(repair: RunCli, fake_repair: FakeRepair) -> None:
    assert parse_json(repair("-o", "json")[1]) == {
        "up": True,
        "pods": [{"namespace": "shop", "name": "a", "state": "captured", "details": "", "has_correct_rules": True}],
    }


@pytest.mark.parametrize("state", ["drifted", "labelled", "deleted", "unknown"])
def test_exit_code_is_1_if_a_pod_is_not_intercepted(repair: RunCli, fake_repair: FakeRepair, state: Any) -> None:
    fake_repair.reports += [PodReport("shop", "b", state, "why")]
    assert repair()[0] == 1


@pytest.fixture
def _restore_signal_handlers() -> Iterator[None]:
    before = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.mark.usefixtures("_restore_signal_handlers")
def test_every_repeats_until_a_signal(
    repair: RunCli, fake_repair: FakeRepair, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Errors from the node or the API do not stop the loop."""
    path = tmp_path / "m.prom"
    texts: list[str] = []

    def fake_installed_config(*args: Any, **options: Any) -> Any:
        texts.append(path.read_text() if path.exists() else "")
        fake_repair.error = CniError(11, "the API is unavailable") if len(texts) == 2 else None
        if len(texts) == 1:
            raise ToolError("cannot load the meshnet-cni configuration")
        if len(texts) == 4:
            os.kill(os.getpid(), signal.SIGTERM)
        return installed_config(*args, **options)

    monkeypatch.setattr(repair_module, "installed_config", fake_installed_config)
    code, out, err = repair("--every", "0.01", "--metrics-file", str(path))
    assert (code, out) == (0, "")
    assert "cannot load the meshnet-cni configuration" in err and "the API is unavailable" in err
    assert [f'repair_up{{node="here"}} {up}' in text for up, text in zip("0001", texts, strict=True)] == [
        *(False, True, True, True)
    ]


def test_fails_if_the_plugin_is_not_installed(repair: RunCli, node: Node) -> None:
    node.put("10-a.conflist", CONFLIST)
    code, _, err = repair()
    assert code == 3
    assert "doesn't use meshnet-cni" in err


def test_api_error_is_shown_with_details(repair: RunCli, fake_repair: FakeRepair) -> None:
    fake_repair.error = CniError(11, "cannot list the pods", "503 not now")
    code, _, err = repair()
    assert code == 3
    assert "cannot list the pods" in err and "503 not now" in err


def test_node_is_required(run_cli: RunCli) -> None:
    assert run_cli("cni", "repair")[0] == 2


@pytest.mark.parametrize("number", ["0", "-1", "x"])
def test_delete_limit_must_be_positive(repair: RunCli, number: str) -> None:
    assert repair("--policy", "delete", "--delete-limit", number)[0] == 2
