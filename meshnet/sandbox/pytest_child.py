"""Run the call phase of one pytest test in a sandboxed child process, and bring back what pytest reported there."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
import traceback
import warnings
from collections import defaultdict
from typing import Any, NoReturn

import pytest

from meshnet.core.kernel.netlink.sockets import listening_sockets
from meshnet.core.kernel.netns import open_namespace
from meshnet.core.kernel.process.run import NO_TIMEOUT, start_fork
from meshnet.core.model.errors import describe_error
from meshnet.proxy.connection_log import ConnectionRecord
from meshnet.proxy.policy.access import AccessRules
from meshnet.sandbox.launch.enter import Sandbox
from meshnet.sandbox.launch.isolation import can_map_other_users
from meshnet.sandbox.launch.rules import RESERVED_PORTS
from meshnet.sandbox.launch.supervisor import Serve, supervise
from meshnet.sandbox.service import serve

MAX_HOST_PORTS = 100


class Recorder:
    """Records the child's test reports and warnings for the parent.

    Writes each message at once, so that it survives a crash. JSON, unlike pickle, can't run code in the parent.
    """

    def __init__(self, config: pytest.Config, fd: int) -> None:
        self._config = config
        self._fd = fd

    def write(self, kind: str, content: object) -> None:
        os.write(self._fd, json.dumps([kind, content], default=str, skipkeys=True).encode() + b"\n")

    def write_report(self, kind: str, report: pytest.TestReport) -> None:
        self.write(kind, self._config.hook.pytest_report_to_serializable(config=self._config, report=report))

    def write_warning(self, message: object, category: type, filename: str, line: int, *_: object) -> None:
        self.write("warning", [str(message), category.__module__, category.__name__, filename, line])

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self.write_report("subtest", report)


class SandboxedCall:
    """One run of a test. ``report`` is the child's report, unless the sandbox overrules it."""

    def __init__(self, item: pytest.Item, rules: AccessRules) -> None:
        self._item = item
        self._runtest = item.runtest
        self._rules = rules
        self.report: pytest.TestReport | None = None
        self.subtest_reports: list[pytest.TestReport] = []

    def run(self) -> None:
        """Run the test, and raise pytest's exception for its outcome."""
        messages = self._fork()
        for data in messages["coverage"]:
            _add_coverage(data)
        for text, module, name, filename, line in messages["warning"]:
            category = getattr(sys.modules.get(module), name, None)
            is_known = isinstance(category, type) and issubclass(category, Warning)
            warnings.showwarning(text, category if is_known else type(name, (Warning,), {}), filename, line)  # type: ignore[arg-type]
        self.subtest_reports = [self._load_report(data) for data in messages["subtest"]]
        if messages["exit"]:
            pytest.exit(*messages["exit"][0])
        if messages["interrupt"]:
            raise KeyboardInterrupt
        problems = _problems(messages)
        if not messages["report"]:
            pytest.fail("\n".join(problems), pytrace=False)
        report = self._load_report(messages["report"][0])
        self._item.user_properties[:] = report.user_properties
        for title, content in report.sections:
            if title.startswith("Captured ") and title.endswith(" call"):
                self._item.add_report_section("call", title.removeprefix("Captured ").removesuffix(" call"), content)
        if problems:
            pytest.fail("\n".join([*problems, report.longreprtext]).strip(), pytrace=False)
        self.report = report
        if report.failed:
            pytest.fail(report.longreprtext, pytrace=False)
        if report.skipped:
            pytest.skip(report.longreprtext)

    def _load_report(self, data: dict[str, Any]) -> pytest.TestReport:
        data |= {key: tuple(data[key]) for key in ("location", "longrepr") if isinstance(data[key], list)}
        data |= {key: [tuple(pair) for pair in data[key]] for key in ("sections", "user_properties")}
        config = self._item.config
        report: pytest.TestReport = config.hook.pytest_report_from_serializable(config=config, data=data)
        return report

    def _fork(self) -> dict[str, list[Any]]:
        """Return the messages of the test and its proxy by kind. A sandbox needs a single-threaded process."""

        def child_main(test_fd: int, proxy_fd: int) -> NoReturn:
            self._supervise(Recorder(self._item.config, test_fd), Recorder(self._item.config, proxy_fd))

        sys.stdout.flush()
        sys.stderr.flush()
        logs = start_fork("the test", child_main, timeout=NO_TIMEOUT).wait()
        messages = defaultdict(list)
        for log in (logs.out, logs.err):
            *whole_lines, _ = log.split("\n")
            for kind, content in map(json.loads, whole_lines):
                messages[kind].append(content)
        return messages

    def _supervise(self, test_recorder: Recorder, proxy_recorder: Recorder) -> NoReturn:
        def report(record: ConnectionRecord) -> None:
            if record.refusal_reason is not None:
                proxy_recorder.write("refused", f"{record.host or record.address}:{record.port}")

        def load_proxy() -> Serve:
            return lambda sockets: serve(sockets, get_rules=lambda: self._rules, proxy=None, report=report)

        try:
            code = supervise(_sandbox_settings(), lambda: self._run_and_exit(test_recorder), load_proxy)
            proxy_recorder.write("exit_code", code)
        except BaseException as error:  # the forked child must never return into pytest
            proxy_recorder.write("error", f"cannot create the sandbox for this test: {describe_error(error)}")
        finally:
            os._exit(0)

    def _run_and_exit(self, recorder: Recorder) -> NoReturn:
        try:
            recorder.write_report("report", self._call(recorder))
            recorder.write("coverage", _dump_coverage())
            sys.stdout.flush()
            sys.stderr.flush()
        except pytest.exit.Exception as error:
            recorder.write("exit", [error.msg, error.returncode])
        except KeyboardInterrupt:
            recorder.write("interrupt", None)
        except BaseException:
            recorder.write("error", f"cannot report the result of this test:\n{traceback.format_exc()}")
        finally:
            os._exit(0)

    def _call(self, recorder: Recorder) -> pytest.TestReport:
        """Call the test through pytest's hooks, so that pytest and its plugins decide the outcome as usual."""
        item = self._item
        config = self._item.config
        for hook in (config.hook.pytest_runtest_logreport, config.hook.pytest_exception_interact):
            for implementation in hook.get_hookimpls():  # only the parent may use the terminal or xdist's channel
                hook._remove_plugin(implementation.plugin)
        config.pluginmanager.register(recorder)
        if "recwarn" not in getattr(item, "fixturenames", ()):
            warnings.showwarning = recorder.write_warning  # type: ignore[assignment]

        def call_test() -> None:
            with contextlib.ExitStack() as finalizers:  # the parent never learns of finalizers that the test adds
                vars(item).update(runtest=self._runtest, addfinalizer=finalizers.callback)
                item.ihook.pytest_runtest_call(item=item)

        call = pytest.CallInfo.from_call(call_test, "call", reraise=(pytest.exit.Exception, KeyboardInterrupt))
        report: pytest.TestReport = item.ihook.pytest_runtest_makereport(item=item, call=call)
        config.hook.pytest_report_teststatus(report=report, config=config)  # fails a test that has failed subtests
        return report


def _problems(messages: dict[str, list[Any]]) -> list[str]:
    """Return the reasons to fail a test whatever it reported."""
    problems = []
    if refused := sorted(set(messages["refused"])):
        problems.append(f"tried to connect to hosts that are not allowed: {', '.join(refused)}")
    if messages["error"]:
        problems += messages["error"]
    elif not messages["exit_code"]:
        problems.append("the sandbox's proxy was killed before the test finished")
    elif not messages["report"]:
        code = messages["exit_code"][0]
        reason = signal.strsignal(-code) if code < 0 else f"exit code {code}"
        problems.append(f"the test process exited or crashed before the test finished ({reason})")
    return problems


def _sandbox_settings() -> Sandbox:
    """Return sandbox settings that expose the host's listening TCP ports, so that fixture servers stay reachable."""
    with open_namespace() as namespace:
        ports = {sock.port for sock in listening_sockets(namespace) if sock.transport == "tcp"} - RESERVED_PORTS
    return Sandbox(
        os.geteuid(), os.getegid(), privileged=can_map_other_users(), host_ports=tuple(sorted(ports)[:MAX_HOST_PORTS])
    )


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
