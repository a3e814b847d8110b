"""``meshnet lab up`` for front proxies, gateways, UDP and services: the commands that it prints work."""

import json
import os
import signal
import sys
from pathlib import Path

import pytest

from meshnet.lab.testbed.services import PREFIX, Services, own_cgroup, remove_abandoned
from tests.combinations import sample
from tests.examples import EXAMPLES, INTERCEPTIONS
from tests.running import output_of, run_command
from tests.sweep import fresh_name
from tests.waiting import wait_until

pytestmark = pytest.mark.root
CLIENT, POD, GUEST = "10.244.9.20", "10.244.9.10", "172.30.9.2"
CASES = [
    (f"{EXAMPLES}/front-proxy.yaml", [CLIENT]),
    (f"{EXAMPLES}/backend.yaml", [CLIENT]),
    (f"{EXAMPLES}/gateway.yaml", [GUEST, GUEST, POD, POD]),
    (f"{INTERCEPTIONS}/gateway.yaml", [GUEST]),
    (f"{EXAMPLES}/udp.yaml", [CLIENT, POD, POD, CLIENT]),
    (f"{EXAMPLES}/service.yaml", [POD, POD]),
    (f"{INTERCEPTIONS}/service.yaml", [CLIENT, POD]),
    ("--scenario=gateway-proxies", [GUEST, POD]),
    ("--scenario=one-service/one user", [POD, POD, CLIENT]),
]


def lab(*arguments):
    result = run_command([sys.executable, "-m", "meshnet", "lab", *arguments], text=False)
    assert result.returncode == 0, result.stderr
    return result.stdout


@pytest.fixture
def prefix():
    option = f"--prefix={fresh_name()}-"
    yield option
    lab("down", option)


@pytest.mark.slow
@pytest.mark.needs("curl", "nginx-stream", "squid", "haproxy", "cgroup v2")
@pytest.mark.parametrize("case", sample(CASES, every=len(CASES), name=lambda case: case[0].rpartition("/")[2]))
def test_suggested_commands(case, prefix):
    argument, expected = case
    commands = json.loads(lab("up", argument, prefix, "-o", "json"))["commands"]
    environment = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    outputs = [output_of(["sh", "-c", line], env=environment) for line in commands]
    assert [output.strip() for output in outputs] == expected


@pytest.mark.long
@pytest.mark.needs("cgroup v2")
def test_down_removes_the_cgroups_of_a_killed_lab(prefix):
    running = json.loads(lab("up", "--scenario=one-service-cgroup", prefix, "-o", "json"))
    (root,) = (path for path in own_cgroup().glob(f"{PREFIX}*") if str(path) in running["commands"][0])
    os.kill(running["keeper"], signal.SIGKILL)
    lab("down", prefix)
    wait_until(lambda: not root.exists())


@pytest.mark.needs("cgroup v2")
def test_a_running_labs_cgroups_are_not_abandoned():
    with Services(["a.slice/a.service"]) as services:
        remove_abandoned(own_cgroup())
        with services.entered("a.slice/a.service"):
            assert own_cgroup() == services.root / "a.slice/a.service"
    assert not services.root.exists()
