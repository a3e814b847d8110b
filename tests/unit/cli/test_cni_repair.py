"""``cni repair`` around the look at the pods: options, metrics, exit codes, and how it ends."""

from __future__ import annotations

import json
import os
import signal
from typing import TYPE_CHECKING, Any

import pytest

from meshnet.cni import repair as repairing
from meshnet.cni.node import installed_config
from meshnet.cni.repair import PodReport
from meshnet.model.errors import CniError, ToolError
from tests.unit.cli.commands import data
from tests.unit.cni.nodes import LIST, Node

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    Called = Callable[..., tuple[int, str, str]]


@pytest.fixture
def node(tmp_path: Path) -> Node:
    made = Node(tmp_path)
    entry = {"type": "meshnet-cni", "kubernetes": {"kubeconfig": "/kubeconfig"}}
    made.put("10-a.conflist", json.dumps({"cniVersion": "1.0.0", "name": "n", "plugins": [{"type": "x"}, entry]}))
    return made


@pytest.fixture
def repair(called: Called, node: Node) -> Called:
    def run(*words: str) -> tuple[int, str, str]:
        return called("cni", "repair", "--root", str(node.root), "--node", "here", *words)

    return run


class Look:
    """In place of the look at the pods: how it was called, and what it finds."""

    def __init__(self) -> None:
        self.calls: list[tuple[Any, ...]] = []
        self.found: list[PodReport] = [PodReport("shop", "a", "captured")]
        self.error: CniError | None = None

    def __call__(self, api: Any, config: Any, node: str, policy: str, root: str, evictions: Any) -> list[PodReport]:
        self.calls.append((api._given, config.network, node, policy, evictions))
        if self.error is not None:
            raise self.error
        return self.found


@pytest.fixture
def look(monkeypatch: pytest.MonkeyPatch) -> Look:
    made = Look()
    monkeypatch.setattr(repairing, "repair", made)
    return made


def test_metrics_go_to_standard_output_and_words_to_standard_error(repair: Called, node: Node, look: Look) -> None:
    look.found += [PodReport("shop", "b", "repaired", "2 differences")]
    code, out, err = repair("--policy", "apply")
    assert (code, look.calls[0][:4]) == (0, (f"{node.root}/kubeconfig", "n", "here", "apply"))
    assert 'pod="b",state="repaired"} 1' in out
    assert err == "meshnet: shop/b: repaired: 2 differences\n"


def test_the_same_as_json(repair: Called, look: Look) -> None:
    assert data(repair("-o", "json")[1]) == {
        "up": True,
        "pods": [{"namespace": "shop", "name": "a", "state": "captured", "details": "", "good": True}],
    }


@pytest.mark.parametrize("state", ["drifted", "labelled", "deleted", "unknown"])
def test_the_answer_is_negative_while_a_pod_is_not_intercepted(repair: Called, look: Look, state: Any) -> None:
    look.found += [PodReport("shop", "b", state, "why")]
    assert repair()[0] == 1


@pytest.fixture
def _handlers() -> Iterator[None]:
    before = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.mark.usefixtures("_handlers")
def test_again_and_again_until_a_signal(
    repair: Called, look: Look, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whatever is wrong with the node or the API."""
    path = tmp_path / "m.prom"
    texts: list[str] = []

    def config_of(*words: Any) -> Any:
        texts.append(path.read_text() if path.exists() else "")
        look.error = CniError(11, "the API is away") if len(texts) == 2 else None
        if len(texts) == 1:
            raise ToolError("no network uses meshnet-cni")
        if len(texts) == 4:
            os.kill(os.getpid(), signal.SIGTERM)
        return installed_config(*words)

    monkeypatch.setattr(repairing, "installed_config", config_of)
    code, out, err = repair("--every", "0.01", "--metrics-file", str(path))
    assert (code, out) == (0, "")
    assert "no network uses meshnet-cni" in err and "the API is away" in err
    assert [f'repair_up{{node="here"}} {up}' in text for up, text in zip("0001", texts, strict=True)] == [
        *(False, True, True, True)
    ]


def test_without_our_entry_it_fails_at_once(repair: Called, node: Node) -> None:
    node.put("10-a.conflist", LIST)
    code, _, err = repair()
    assert code == 3
    assert "doesn't use meshnet-cni" in err


def test_an_api_that_is_away_is_told_with_its_words(repair: Called, look: Look) -> None:
    look.error = CniError(11, "the API doesn't give the pods", "503 not now")
    code, _, err = repair()
    assert code == 3
    assert "the API doesn't give the pods" in err and "503 not now" in err


def test_a_node_has_to_be_named(called: Called) -> None:
    assert called("cni", "repair")[0] == 2


@pytest.mark.parametrize("number", ["0", "-1", "x"])
def test_some_pod_has_to_be_deleted(repair: Called, number: str) -> None:
    assert repair("--policy", "delete", "--delete-limit", number)[0] == 2
