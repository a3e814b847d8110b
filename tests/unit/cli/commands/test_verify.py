from __future__ import annotations

from typing import Any

import pytest

from meshnet import api
from meshnet.probe.results import ProbeResult, Verification
from tests.unit.cli.invocation import parse_json
from tests.unit.simulate.pods import inbound_flow


@pytest.mark.parametrize(("observed", "code"), [("direct", 0), ("dropped", 1)])
def test_failed_probe_exits_with_1(
    run_cli: Any, monkeypatch: pytest.MonkeyPatch, spec_file: str, observed: str, code: int
) -> None:
    def verify(spec: Any, *, progress: Any, **options: Any) -> Verification:
        assert (spec, options["netns"], options["peer"]) == (spec_file, "pod", None)
        progress(1, 1)
        probe = ProbeResult("inbound", inbound_flow(), "direct", "inbound.mode", observed)
        return Verification((probe,), backend="nftables", notices=("rules differ",))

    monkeypatch.setattr(api, "verify", verify)
    exit_code, out, err = run_cli("verify", spec_file, "--netns", "pod")
    assert (exit_code, err) == (code, "note: rules differ\n")
    assert out.splitlines()[-1] == f"{1 - code} of 1 probes behaved as the spec predicts"
    assert ("inbound " in out) == bool(code)
    assert "inbound " in run_cli("verify", spec_file, "--netns", "pod", "-v")[1]
    report = parse_json(run_cli("verify", spec_file, "--netns", "pod", "-o", "json")[1])
    assert (report["ok"], report["probes"][0]["flow"]) == (not code, str(inbound_flow()))
