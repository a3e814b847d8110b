"""A pytest plugin that restricts a test's network access with the ``allowed_hosts`` marker or fixture.

pytest loads this plugin wherever meshnet is installed, so the rest of meshnet is imported only when a test needs it.
"""

from __future__ import annotations

import json
import os
import sys

import pytest

from meshnet.kernel import libc

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, NoReturn

    from meshnet.sandbox.access import AccessRules
    from meshnet.sandbox.enter import Sandbox
    from meshnet.sandbox.supervisor import Serve
    from meshnet.sidecar.record import ConnectionRecord

MARKER_HELP = "allowed_hosts(*hosts): fail the test if it connects to any other host."
MAX_HOST_PORTS = 100


@pytest.fixture
def allowed_hosts(request: pytest.FixtureRequest) -> list[str]:
    """The hosts that the test may connect to, from its marker. Override this fixture to set them for many tests."""
    marker = request.node.get_closest_marker("allowed_hosts")
    if marker is None:
        return []
    hosts: list[str] = []
    for argument in marker.args:
        hosts += [argument] if isinstance(argument, str) else argument
    return hosts


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", MARKER_HELP)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Add the ``allowed_hosts`` fixture to every test that has the marker."""
    for item in items:
        has_marker = item.get_closest_marker("allowed_hosts")
        if has_marker and isinstance(item, pytest.Function) and "allowed_hosts" not in item.fixturenames:
            item.fixturenames.append("allowed_hosts")


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Fail unittest.TestCase tests that use ``allowed_hosts``, because they would run outside the sandbox."""
    if "allowed_hosts" in getattr(item, "fixturenames", ()) and hasattr(item, "_testcase"):
        pytest.fail(
            "allowed_hosts works with test functions and plain classes, not with unittest.TestCase", pytrace=False
        )


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run the test in a sandboxed child process if it uses ``allowed_hosts``. Leave all other tests to pytest."""
    if "allowed_hosts" not in pyfuncitem.fixturenames:
        return None
    outcome, refused = _run_in_sandbox(pyfuncitem, _allow_only(pyfuncitem.funcargs["allowed_hosts"]))
    _add_coverage(outcome.get("coverage", ""))
    message = outcome["message"]
    if refused:
        pytest.fail(
            f"tried to connect to hosts that are not allowed: {', '.join(refused)}\n{message}".strip(), pytrace=False
        )
    if outcome["status"] == "skipped":
        pytest.skip(message)
    if outcome["status"] == "xfailed":
        pytest.xfail(message)
    if outcome["status"] != "passed":
        pytest.fail(message, pytrace=False)
    return True


def _allow_only(hosts: Any) -> AccessRules:
    """Return rules that allow only ``hosts``. Raises UsageError if a host is invalid."""
    from meshnet.sandbox.access import build_access_rules, parse_rules

    return build_access_rules(
        [rule for host in hosts for rule in parse_rules(host, "allowed_hosts")], default_deny=True
    )


def _run_in_sandbox(function: pytest.Function, rules: AccessRules) -> tuple[dict[str, str], list[str]]:
    """Run a test in a sandbox. Return its outcome and the ``host:port`` of each refused destination."""
    outcome_fd, refusals_fd = (libc.memfd_create(name) for name in ("outcome", "refusals"))
    sys.stdout.flush()
    sys.stderr.flush()
    pid = os.fork()
    if pid == 0:
        _supervise(function, rules, outcome_fd, refusals_fd)  # never returns
    os.waitpid(pid, 0)
    crash_outcome = {"status": "failed", "message": "the test process exited or crashed before the test finished"}
    return _read_json(outcome_fd) or crash_outcome, sorted(set(_read_json(refusals_fd) or ()))


def _supervise(function: pytest.Function, rules: AccessRules, outcome_fd: int, refusals_fd: int) -> NoReturn:
    """Run the sandbox and its proxy for one test, write the results to the two descriptors, and exit.

    This runs in a forked child, because setting up a sandbox needs a single-threaded process.
    """
    refused: list[str] = []

    def report(record: ConnectionRecord) -> None:
        if record.refusal_reason is not None:
            refused.append(f"{record.host or record.address}:{record.port}")

    def load_proxy() -> Serve:
        from meshnet.sandbox.service import serve

        return lambda sockets: serve(sockets, get_rules=lambda: rules, proxy=None, report=report)

    def run_test_and_exit() -> NoReturn:
        _write_json(outcome_fd, _run_test(function))
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(0)

    try:
        from meshnet.sandbox.supervisor import supervise

        supervise(_sandbox_settings(), run_test_and_exit, load_proxy)
        _write_json(refusals_fd, refused)
    except BaseException as error:  # the forked child must never return into pytest
        _write_json(outcome_fd, {"status": "failed", "message": f"cannot create the sandbox for this test: {error}"})
    finally:
        os._exit(0)


def _sandbox_settings() -> Sandbox:
    """Return sandbox settings that expose the host's listening TCP ports, so that fixture servers stay reachable."""
    from meshnet.kernel.netns import open_namespace
    from meshnet.kernel.sockets import listening_sockets
    from meshnet.sandbox.enter import Sandbox
    from meshnet.sandbox.isolation import can_map_other_users
    from meshnet.sandbox.rules import RESERVED_PORTS

    with open_namespace() as namespace:
        ports = {sock.port for sock in listening_sockets(namespace) if sock.transport == "tcp"} - RESERVED_PORTS
    return Sandbox(
        os.geteuid(), os.getegid(), privileged=can_map_other_users(), host_ports=tuple(sorted(ports)[:MAX_HOST_PORTS])
    )


def _run_test(function: pytest.Function) -> dict[str, str]:
    """Call the test function. Return a dict with its ``status``, a ``message`` and, if it passed, ``coverage`` data."""
    arguments = {name: function.funcargs[name] for name in function._fixtureinfo.argnames}
    try:
        return_value = function.obj(**arguments)
        if hasattr(return_value, "__await__"):
            return {"status": "failed", "message": "an async test needs a plugin such as pytest-asyncio"}
    except pytest.skip.Exception as reason:
        return {"status": "skipped", "message": str(reason)}
    except pytest.xfail.Exception as reason:
        return {"status": "xfailed", "message": str(reason)}
    except BaseException:
        error = pytest.ExceptionInfo.from_current()
        # Put the exception before the traceback, because pytest's summary shows only the first line.
        return {"status": "failed", "message": f"{error.exconly(tryshort=True)}\n{function.repr_failure(error)}"}
    return {"status": "passed", "message": "", "coverage": _dump_coverage()}


def _dump_coverage() -> str:
    """Return this process's coverage.py data as hex, or "" if coverage is not running."""
    if "coverage" not in sys.modules:
        return ""
    coverage = sys.modules["coverage"].Coverage.current()
    return coverage.get_data().dumps().hex() if coverage else ""


def _add_coverage(hex_data: str) -> None:
    """Merge hex-encoded coverage data from the test process into this process's data."""
    if hex_data:
        coverage = sys.modules["coverage"]
        data = coverage.CoverageData(no_disk=True)
        data.loads(bytes.fromhex(hex_data))
        coverage.Coverage.current().get_data().update(data)


def _write_json(fd: int, content: object) -> None:
    os.pwrite(fd, json.dumps(content).encode(), 0)


def _read_json(fd: int) -> Any:
    """Parse the JSON in a file descriptor and close it. Return None if the file is empty."""
    with open(fd, "rb") as file:
        file.seek(0)
        return json.loads(file.read() or "null")
