"""The packed launcher lets few requests run at once if its cgroup has little memory, as under Multus's daemon.

These tests run the real launcher, with a script instead of the interpreter and plain files instead of cgroups.
"""

import json
import shlex

import pytest

from tests.cni.runner import ROOT
from tests.running import output_of

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.needs("gcc")]

MIB = 1 << 20
SCRIPT = """
mount -t tmpfs none /run && mount -t tmpfs none /sys/fs/cgroup && cd /sys/fs/cgroup || exit
mkdir -p pod memory/pod && echo {limit} >{limit_file} && echo {cgroup} >/run/cgroup
plugin() {{ sh -c 'mount --bind /run/cgroup /proc/$$/cgroup && exec "$0"' {launcher}; }}
mkfifo /run/started
CNI_COMMAND=STATUS plugin &
read first </run/started
CNI_COMMAND={verb} plugin; echo " exit $?"
kill -KILL $first; wait
CNI_COMMAND=ADD plugin
"""
INTERPRETER = """#!/bin/sh
[ $CNI_COMMAND = STATUS ] && echo $$ >/run/started && exec sleep 60
printf ran
"""
VERSION_1 = ("4:memory:/pod/daemon", "memory/pod/memory.limit_in_bytes")
VERSION_2 = ("0::/pod/daemon", "pod/memory.max")


@pytest.fixture(scope="module")
def launcher(tmp_path_factory):
    directory = tmp_path_factory.mktemp("launcher")
    (directory / "lib").mkdir()
    (directory / "lib/script").write_text(INTERPRETER)
    (directory / "lib/script").chmod(0o755)
    macros = ('-DLOADER="script"', '-DPYTHON="python"', "-DQUEUE_SECONDS=1")
    output_of(("gcc", *macros, "-o", directory / "meshnet-cni", ROOT / "scripts/pack/launcher.c"))
    return shlex.quote(str(directory / "meshnet-cni"))


def second_request(launcher, cgroups, limit, verb="ADD"):
    """Return the output and exit code of a request that arrives while another one runs."""
    cgroup, limit_file = cgroups
    script = SCRIPT.format(launcher=launcher, cgroup=cgroup, limit_file=limit_file, limit=limit, verb=verb)
    second, third = output_of(("unshare", "-m", "sh", "-c", script)).splitlines()
    assert third == "ran", "a request that was killed still holds its slot"
    output, _, code = second.rpartition("exit ")
    return output.strip(), int(code)


@pytest.mark.parametrize("cgroups", [VERSION_1, VERSION_2])
def test_one_request_runs_at_a_time_in_50_mib(launcher, cgroups):
    output, code = second_request(launcher, cgroups, 50 * MIB)
    assert (json.loads(output)["code"], code) == (11, 1)


@pytest.mark.parametrize("limit", [64 * MIB, "max"])
def test_more_memory_lets_requests_run_together(launcher, limit):
    assert second_request(launcher, VERSION_2, limit) == ("ran", 0)


def test_del_succeeds_even_if_it_gets_no_slot(launcher):
    assert second_request(launcher, VERSION_2, 50 * MIB, "DEL") == ("", 0)
