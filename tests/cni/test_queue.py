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
CGROUPS = """
mount -t tmpfs none /run && mount -t tmpfs none /sys/fs/cgroup && cd /sys/fs/cgroup || exit
mkdir -p pod memory/pod && echo {limit} >{limit_file} && echo {cgroup} >/run/cgroup
plugin() {{ sh -c 'mount --bind /run/cgroup /proc/$$/cgroup && exec "$0"' {launcher}; }}
"""
SCRIPT = """
mkfifo /run/started
CNI_COMMAND=STATUS plugin &
read first </run/started
CNI_COMMAND={verb} plugin; echo " exit $?"
kill -KILL $first; wait
CNI_COMMAND=ADD plugin
"""
BESIDE_OTHERS = """
mkfifo /run/one /run/two
other='echo >$0; sleep {seconds} >&- 2>&-; printf "other "'
{variable}=ADD sh -c "$other" /run/one &
{variable}=ADD sh -c "$other" /run/two &
cat /run/one /run/two >/dev/null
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
    macros = ('-DLOADER="script"', '-DPYTHON="python"', "-DQUEUE_SECONDS=1", "-DYIELD_SECONDS=4")
    output_of(("gcc", *macros, "-o", directory / "meshnet-cni", ROOT / "scripts/pack/launcher.c"))
    return shlex.quote(str(directory / "meshnet-cni"))


def second_request(launcher, cgroups, limit, verb="ADD"):
    """Return the output and exit code of a request that arrives while another one runs."""
    cgroup, limit_file = cgroups
    script = (CGROUPS + SCRIPT).format(launcher=launcher, cgroup=cgroup, limit_file=limit_file, limit=limit, verb=verb)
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


@pytest.mark.parametrize(
    ("variable", "seconds", "first_output"),
    [
        pytest.param("CNI_COMMAND", 0.5, "other", id="a backlog of other plugins goes first"),
        pytest.param("CNI_COMMAND", 60, "ran", id="plugins that hang don't stop a request"),
        pytest.param("UNRELATED", 2.5, "ran", id="other programs don't count"),
    ],
)
def test_beside_other_children_of_the_daemon(launcher, variable, seconds, first_output):
    cgroup, limit_file = VERSION_2
    script = CGROUPS.format(launcher=launcher, cgroup=cgroup, limit_file=limit_file, limit=50 * MIB)
    script += BESIDE_OTHERS.format(variable=variable, seconds=seconds)
    output = output_of(("unshare", "--pid", "--fork", "--mount-proc", "sh", "-c", script))
    assert output.startswith(first_output)
    assert "ran" in output
