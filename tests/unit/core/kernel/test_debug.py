"""MESHNET_DEBUG is read at import, so these tests start an interpreter."""

import os
import sys

import pytest

from meshnet.core.kernel import debug, links
from tests.running import run_command
from tests.scratch import scratch as scratch

SCRIPT = r"""
import sys
from meshnet.core.kernel import debug
from meshnet.core.kernel.process.run import run
from meshnet.core.model.errors import SpecError, ToolError

run(["echo", "--token", "s3cret"], text="s3cret", env={"PASSWORD": "s3cret"})
debug.log_program(["nft", "-f", "-"], "add table inet \x1b[2J\n" * 1001)
for error in (ValueError("s3cret"), SpecError("s3cret"), ToolError("no http://me:s3cret@proxy"), OSError(2, "s3cret")):
    with debug.suppress(Exception):
        raise error
print("logging" in sys.modules)
"""


def run_python(setting, *arguments, **options):
    return run_command((sys.executable, *arguments), env=os.environ | {"MESHNET_DEBUG": setting}, check=True, **options)


def messages(log):
    return [line.partition(" debug: ")[2] for line in log.splitlines() if not line.startswith(" ")]


def test_programs_and_errors_are_logged_without_secrets():
    log = run_python("1", "-c", SCRIPT).stderr
    assert messages(log) == [
        "run echo (arguments not shown)",
        "echo exited with 0",
        "run nft -f -",
        "discarded ValueError",
        "discarded SpecError",
        "discarded ToolError: no http://***@proxy",
        "discarded FileNotFoundError: No such file or directory",
    ]
    assert "s3cret" not in log
    assert log.count("    add table inet \\x1b[2J\n") == 1000
    assert "    (1001 lines in all)\n" in log
    assert "    <string>:11 in <module>\n" in log


@pytest.mark.parametrize("setting", ["", "0"])
def test_nothing_is_logged_or_loaded_when_it_is_off(setting):
    result = run_python(setting, "-c", SCRIPT)
    assert (result.stdout, result.stderr) == ("False\n", "")


def test_other_errors_are_not_suppressed():
    with pytest.raises(TypeError), debug.suppress(ValueError):
        raise TypeError


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("backend", ["iptables-nft", "nftables", "libiptc"])
def test_changes_are_logged_and_reads_are_not(scratch, backend):
    namespace = scratch()
    links.bring_up(namespace, "lo")
    script = f"""
from meshnet.core.kernel.netns import NamespaceRef
from meshnet.core.model.spec import Inbound, Spec
from meshnet.core.reconciler.session import Session

with Session(NamespaceRef("current", ""), "{backend}") as session:
    session.apply(Spec(inbound=Inbound(mode="tproxy")))
"""
    first_log = run_python("1", "-c", script, namespace=namespace).stderr
    assert "15006" in first_log and "fwmark" in first_log
    assert "netlink: add a policy rule" in first_log
    second_log = run_python("1", "-c", script, namespace=namespace).stderr
    assert "15006" not in second_log and "netlink" not in second_log
