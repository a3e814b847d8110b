"""The lab leaves nothing behind and does not change the host, even if it is interrupted or killed."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.netns.rigging.commands import as_user
from tests.running import run_command

pytestmark = [pytest.mark.needs("envoy"), pytest.mark.root]

ROOT = Path(__file__).resolve().parents[2]
LAB = (sys.executable, "-m", "meshnet", "lab")
RUN = (*LAB, "run", "source-kept-by-root")
EXIT_LEFTOVERS = 9


def run_with_leak_check(*arguments: str, grace_seconds: int = 10) -> subprocess.CompletedProcess[str]:
    """Run a command under scripts/alone.sh, which exits with EXIT_LEFTOVERS if the command leaves anything behind."""
    # SIGINT is ignored under `make test &` and by some CI runners, and a shell can't undo that for its commands.
    argv = ["env", "--default-signal=INT", "bash", str(ROOT / "scripts" / "alone.sh"), *arguments]
    env = {**os.environ, "PYTHONPATH": str(ROOT), "MESHNET_ALONE_TIMEOUT": str(grace_seconds)}
    return run_command(argv, env=env, timeout=300)


@pytest.mark.slow
def test_leak_check_detects_leftovers() -> None:
    for command in ("touch /dev/shm/x", "sleep 60 &", "ip link add x type bridge", "ip rule add fwmark 1 lookup 7"):
        result = run_with_leak_check("sh", "-c", command, grace_seconds=1)
        assert result.returncode == EXIT_LEFTOVERS, f"{command}: {result.stdout}{result.stderr}"


@pytest.mark.slow
def test_a_run_leaves_nothing() -> None:
    result = run_with_leak_check(*RUN)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.slow
@pytest.mark.parametrize(("signal", "code"), [("INT", 130), ("KILL", 137), ("TERM", 143)])
def test_signalled_run_leaves_nothing(signal: str, code: int) -> None:
    result = run_with_leak_check("--signal", signal, "--when", "[b]ase-id", *RUN)
    assert result.returncode == code, result.stdout + result.stderr
    assert "ever ran" not in result.stderr


@pytest.mark.slow
def test_root_server_is_killed_with_the_lab() -> None:
    """Kill the lab after launch.py has exec'd Envoy, which is later than in the previous test."""
    result = run_with_leak_check("--signal", "KILL", "--when", "[e]nvoy -c", *RUN)
    assert result.returncode == 137, result.stdout + result.stderr
    assert "ever ran" not in result.stderr


@pytest.mark.slow
@pytest.mark.needs("zookeeper")
def test_jvms_exit_when_run_is_killed() -> None:
    result = run_with_leak_check("--signal", "KILL", "--when", "[Q]uorumPeerMain", *LAB, "run", "zookeeper")
    assert result.returncode == 137, result.stdout + result.stderr
    assert "ever ran" not in result.stderr


@pytest.mark.slow
def test_up_and_down_leave_nothing(tmp_path: Path) -> None:
    spec = tmp_path / "spec.yaml"
    spec.write_text("apiVersion: meshnet/v1\nkind: Interception\n")
    up, down = " ".join((*LAB, "up", str(spec))), " ".join((*LAB, "down"))
    request = " ".join((*LAB, "shell", "client", "--", sys.executable, str(tmp_path / "ask.py")))
    (tmp_path / "ask.py").write_text(
        "import urllib.request as r\nprint(*(r.urlopen(f'http://{h}/peer', timeout=9).read().decode() for h in "
        "('10.244.9.10', '[fd00:244:9::10]')))\n"
    )
    result = run_with_leak_check("sh", "-c", f"{up} && {request} && {down}")
    assert result.returncode == 0, result.stdout + result.stderr
    assert "10.244.9.20 fd00:244:9::20" in result.stdout
    killed = f"{up} && pkill -KILL -f [m]eshnet.lab.keeper; sleep 0.2; ip netns list; {down} && {up} && {down}"
    result = run_with_leak_check("sh", "-c", killed)
    assert result.returncode == 0, result.stdout + result.stderr
    assert "mnlab-pod" in result.stdout.split("lab stopped")[0]


@pytest.mark.slow
def test_scenarios_are_measured_or_predicted_without_root() -> None:
    nobody = as_user(65534)
    env = {**os.environ, "PYTHONPATH": str(ROOT), "HOME": "/nonexistent", "PYTHONDONTWRITEBYTECODE": "1"}

    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        return run_command([*nobody, *LAB, "run", *arguments], env=env)

    result = run("rootless", "connmark", "-o", "json")
    assert result.returncode == 0, result.stdout + result.stderr
    assert [scenario["mode"] for scenario in json.loads(result.stdout)["scenarios"]] == ["measured", "predicted"]
