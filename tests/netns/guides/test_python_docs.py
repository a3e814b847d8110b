"""Run the examples of docs/guides/python.md in order, and compare their output with the page."""

from __future__ import annotations

import contextlib
import io
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

import meshnet
from tests.netns.rigging.pages import page
from tests.running import run_command

if TYPE_CHECKING:
    import pytest

    from tests.netns.rigging.pods import Pod

ROOT = Path(__file__).resolve().parents[3]
EXAMPLE = re.compile(r"^```python\n(.*?)^```\n(?:```\n(.*?)^```\n)?", re.MULTILINE | re.DOTALL)


@pytest.mark.slow
def test_example_output_matches_the_page(pod: Pod, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    examples = EXAMPLE.findall(page("python"))
    assert len(examples) == 3
    shared_globals: dict[str, Any] = {}
    for code, expected_output in examples:
        out = io.StringIO()
        with contextlib.redirect_stdout(out):
            exec(
                code.replace('netns="pod"', f"netns={pod.name!r}").replace("exec pod ", f"exec {pod.name} "),
                shared_globals,
            )
        assert not expected_output or out.getvalue() == expected_output, code


@pytest.mark.slow
def test_functions_that_the_page_only_names(pod: Pod, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT / "docs/scenario")
    spec = {"apiVersion": "meshnet/v1", "kind": "Interception"}
    assert meshnet.compile(spec, backend="iptables-nft").rules[0].origin == "inbound.originalSource"
    meshnet.apply(spec, netns=pod.name, backend="iptables-nft")
    explanation = meshnet.explain(packet=meshnet.Packet(dport=80), conversation=True, netns=pod.name)
    assert str(explanation.app_sees) == "192.0.2.1"

    run_command(["ip", "netns", "exec", pod.name, "iptables-nft", "-t", "mangle", "-F", "MESHNET_DIVERT"])
    *_, difference = meshnet.diff(spec, netns=pod.name)
    assert difference.missing and "MESHNET_DIVERT" in difference.entry

    finding, *_ = meshnet.doctor("marked.rules")
    assert finding.fix.startswith("exempt the proxy's mark")
    assert not meshnet.compare("marked.rules", "fixed.rules").equal
    with pytest.raises(meshnet.NamespaceError):
        meshnet.diff(spec, netns="no-such-pod")
