"""A pytest plugin for tests that may talk to named hosts only: the fixture and marker ``allowed_hosts``.

pytest loads it wherever meshnet is installed, so it imports nothing before a test needs it.
"""

from __future__ import annotations

import json
import os
import sys

import pytest

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, NoReturn

    from meshnet.sandbox.access import AccessRules
    from meshnet.sandbox.enter import Sandbox
    from meshnet.sandbox.supervisor import Serve
    from meshnet.sidecar.record import ConnectionRecord

MARKER = "allowed_hosts(*hosts): fail the test if it talks to any other host."
MOST_HOST_PORTS = 100


@pytest.fixture
def allowed_hosts(request: pytest.FixtureRequest) -> list[str]:
    """The hosts that a test may talk to: those of its marker, or none. Define it anew to choose them for many tests."""
    marker = request.node.get_closest_marker("allowed_hosts")
    return [host for item in marker.args for host in ([item] if isinstance(item, str) else item)] if marker else []


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", MARKER)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """A test with the marker needs no fixture among its arguments."""
    for item in items:
        if item.get_closest_marker("allowed_hosts") and isinstance(item, pytest.Function):
            item.fixturenames += ["allowed_hosts"] * ("allowed_hosts" not in item.fixturenames)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Fail tests that would run with the whole network."""
    if "allowed_hosts" in getattr(item, "fixturenames", ()) and hasattr(item, "_testcase"):
        pytest.fail(
            "allowed_hosts works with test functions and plain classes, not with unittest.TestCase", pytrace=False
        )


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Call a test function in a copy of this process that has a network of its own."""
    if "allowed_hosts" not in pyfuncitem.fixturenames:
        return None
    outcome, refused = _called(pyfuncitem, _rules(pyfuncitem.funcargs["allowed_hosts"]))
    _add_coverage(outcome.get("coverage", ""))
    text = outcome["text"]
    if refused:
        pytest.fail(f"talked to hosts that are not allowed: {', '.join(refused)}\n{text}".strip(), pytrace=False)
    if outcome["kind"] == "skipped":
        pytest.skip(text)
    if outcome["kind"] == "xfailed":
        pytest.xfail(text)
    if outcome["kind"] != "passed":
        pytest.fail(text, pytrace=False)
    return True


def _rules(hosts: Any) -> AccessRules:
    """UsageError for what isn't a host."""
    from meshnet.sandbox.access import access_rules, read_rules

    return access_rules([rule for host in hosts for rule in read_rules(host, "allowed_hosts")], restricted=True)


def _called(function: pytest.Function, rules: AccessRules) -> tuple[dict[str, str], list[str]]:
    """Call a test function in a sandbox; return its outcome, and the hosts that it was refused."""
    outcome, refusals = (os.memfd_create(name) for name in ("outcome", "refusals"))
    sys.stdout.flush()
    sys.stderr.flush()
    pid = os.fork()
    if pid == 0:
        _supervise(function, rules, outcome, refusals)
    os.waitpid(pid, 0)
    died = {"kind": "failed", "text": "the test's process ended before the test did"}
    return _read(outcome) or died, sorted(set(_read(refusals) or ()))


def _supervise(function: pytest.Function, rules: AccessRules, outcome: int, refusals: int) -> NoReturn:
    """Serve the sandbox of a test function, in a child of pytest's process, which may have threads."""
    refused: list[str] = []

    def report(record: ConnectionRecord) -> None:
        if record.rule is not None:
            refused.append(f"{record.host or record.address}:{record.port}")

    def load_proxy() -> Serve:
        from meshnet.sandbox.service import serve

        return lambda sockets: serve(sockets, lambda: rules, None, report)

    def call() -> NoReturn:
        _write(outcome, _outcome(function))
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(0)

    try:
        from meshnet.sandbox.supervisor import supervise

        supervise(_sandbox(), call, load_proxy)
        _write(refusals, refused)
    except BaseException as error:  # whatever it is, pytest must not go on twice
        _write(outcome, {"kind": "failed", "text": f"no sandbox for this test: {error}"})
    finally:
        os._exit(0)


def _sandbox() -> Sandbox:
    """With the servers that fixtures have started, and others of this host, on the same ports of 127.0.0.1."""
    from meshnet.kernel.netns import open_namespace
    from meshnet.kernel.sockets import listening_sockets
    from meshnet.sandbox.enter import Sandbox
    from meshnet.sandbox.isolation import can_map_all_ids
    from meshnet.sandbox.rules import OWN_PORTS

    with open_namespace() as namespace:
        ports = {item.port for item in listening_sockets(namespace) if item.transport == "tcp"} - OWN_PORTS
    return Sandbox(
        os.geteuid(), os.getegid(), privileged=can_map_all_ids(), host_ports=tuple(sorted(ports)[:MOST_HOST_PORTS])
    )


def _outcome(function: pytest.Function) -> dict[str, str]:
    arguments = {name: function.funcargs[name] for name in function._fixtureinfo.argnames}
    try:
        if hasattr(function.obj(**arguments), "__await__"):
            return {"kind": "failed", "text": "an async test needs a plugin such as pytest-asyncio"}
    except pytest.skip.Exception as reason:
        return {"kind": "skipped", "text": str(reason)}
    except pytest.xfail.Exception as reason:
        return {"kind": "xfailed", "text": str(reason)}
    except BaseException:
        error = pytest.ExceptionInfo.from_current()  # pytest's last lines show the first one of a message
        return {"kind": "failed", "text": f"{error.exconly(tryshort=True)}\n{function.repr_failure(error)}"}
    return {"kind": "passed", "text": "", "coverage": _coverage()}


def _coverage() -> str:
    """What coverage.py has measured in this process, if it does; empty otherwise."""
    measuring = "coverage" in sys.modules and sys.modules["coverage"].Coverage.current()
    return measuring.get_data().dumps().hex() if measuring else ""


def _add_coverage(measured: str) -> None:
    """Add what was measured in the test's process to the coverage of this one."""
    if measured:
        coverage = sys.modules["coverage"]
        data = coverage.CoverageData(no_disk=True)
        data.loads(bytes.fromhex(measured))
        coverage.Coverage.current().get_data().update(data)


def _write(file: int, content: object) -> None:
    os.pwrite(file, json.dumps(content).encode(), 0)


def _read(file: int) -> Any:
    with open(file, "rb") as opened:
        opened.seek(0)
        return json.loads(opened.read() or "null")
