from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from meshnet.reconciler.session import xtables_adapter


def test_adapter_matches_the_requested_backend():
    assert xtables_adapter("iptables-nft").name == "iptables-nft"
    assert xtables_adapter("iptables-legacy").name == "iptables-legacy"


SLOW_MODULES = {"click", "yaml", "pyroute2", "scapy", "dataclasses", "subprocess", "asyncio"}


@pytest.mark.parametrize(
    "modules",
    [
        "meshnet.reconciler.session",
        "meshnet.reconciler.apply, meshnet.reconciler.host, meshnet.kernel.facts",
        "meshnet.compiler.pipeline, meshnet.render.plan",
    ],
)
def test_session_imports_no_slow_modules(modules):
    script = f"import sys; sys.path.append({str(Path(__file__).resolve().parents[3])!r}); import {modules}"
    argv = [sys.executable, "-I", "-S", "-c", f"{script}; print(*sys.modules)"]
    loaded = subprocess.run(argv, capture_output=True, text=True, check=True).stdout.split()
    assert not SLOW_MODULES & set(loaded)
