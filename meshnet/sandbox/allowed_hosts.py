"""A pytest plugin that restricts a test's network access with the ``allowed_hosts`` marker or fixture.

pytest loads this plugin wherever meshnet is installed, so the rest of meshnet is imported only when a test needs it.
"""

from __future__ import annotations

from collections.abc import Generator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from meshnet.proxy.policy.access import AccessRules
    from meshnet.sandbox.pytest_child import SandboxedCall

NAME = "allowed_hosts"
MARKER_HELP = "allowed_hosts(*hosts): fail the test if it connects to any other host."

# Attributes of a test item. pytest.StashKey would stop projects with pytest 6 from starting.
USES_FIXTURE = "_meshnet_uses_fixture"
RUNNING = "_meshnet_running"
FINISHED_CALL = "_meshnet_finished_call"


@pytest.fixture
def allowed_hosts(request: pytest.FixtureRequest) -> list[str]:
    """The hosts that the test may connect to, from its marker. An override that requests this fixture can add more."""
    if getattr(request.node, RUNNING, "") == "outside":
        pytest.fail("allowed_hosts cannot restrict a running test: make it an argument of the test", pytrace=False)
    setattr(request.node, USES_FIXTURE, True)
    return _marker_hosts(request.node)


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", MARKER_HELP)


@pytest.hookimpl(hookwrapper=True, tryfirst=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, Any, None]:
    """Run the test in a sandbox if it uses meshnet's marker or fixture. Leave all other tests to pytest."""
    if hasattr(item, RUNNING):  # this is the sandboxed child
        yield
        return
    runtest = item.runtest
    uses_fixture = hasattr(item, USES_FIXTURE) or _has_project_list(item)
    is_sandboxed = uses_fixture or item.get_closest_marker(NAME) is not None

    def run_in_sandbox() -> None:
        from meshnet.sandbox.pytest_child import SandboxedCall

        vars(item)["runtest"] = runtest
        hosts = item._request.getfixturevalue(NAME) if uses_fixture else _marker_hosts(item)  # type: ignore[attr-defined]
        call = SandboxedCall(item, _allow_only(hosts))
        try:
            call.run()
        finally:
            setattr(item, FINISHED_CALL, call)

    setattr(item, RUNNING, "inside" if is_sandboxed else "outside")
    if is_sandboxed:
        vars(item)["runtest"] = run_in_sandbox
    yield
    delattr(item, RUNNING)
    if is_sandboxed:
        vars(item)["runtest"] = runtest


@pytest.hookimpl(hookwrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, None]:
    """Use the reports that pytest made in the sandbox, where it had the real exceptions."""
    call: SandboxedCall | None = vars(item).pop(FINISHED_CALL, None)
    outcome = yield
    if call is None:
        return
    for report in call.subtest_reports:
        item.ihook.pytest_runtest_logreport(report=report)
    # A passed test can still fail in the parent, for example through an exception in a fixture's thread.
    if call.report is not None and not (call.report.passed and outcome.get_result().failed):
        outcome.force_result(call.report)


def _marker_hosts(item: pytest.Item) -> list[str]:
    marker = item.get_closest_marker(NAME)
    if marker is None:
        return []
    from meshnet.core.model.arguments import as_tuple

    hosts = []
    for entry in marker.args:
        if isinstance(entry, str):
            hosts.append(entry)
        else:
            hosts.extend(as_tuple(NAME, entry))
    return hosts


def _has_project_list(item: Any) -> bool:
    """Return whether a conftest.py sets the hosts for all tests, in exactly the form that the testing guide shows.

    That is an autouse fixture that takes no arguments and returns a list of valid hosts.
    """
    hosts = (getattr(item, "funcargs", None) or {}).get(NAME)
    if not isinstance(hosts, list | tuple):
        return False
    from meshnet.core.model.errors import UsageError

    definition = item._fixtureinfo.name2fixturedefs[NAME][-1]
    module = getattr(definition.func, "__globals__", {})
    if definition.argnames or Path(module.get("__file__", "")).name != "conftest.py":
        return False
    fixture = module.get(NAME)  # pytest 8.4 renamed the attribute with its settings
    settings = getattr(fixture, "_fixture_function_marker", None) or getattr(fixture, "_pytestfixturefunction", None)
    if settings is None or not settings.autouse:
        return False
    try:
        _allow_only(hosts)
    except UsageError:
        return False
    return True


def _allow_only(hosts: Any) -> AccessRules:
    """Return rules that allow only ``hosts``. Raises UsageError if a host is invalid."""
    from meshnet.core.model.arguments import as_tuple, check_text
    from meshnet.proxy.policy.access import build_access_rules, parse_rules

    hosts = as_tuple(NAME, hosts)
    for host in hosts:
        check_text(NAME, host)
    return build_access_rules([rule for host in hosts for rule in parse_rules(host, NAME)], default_deny=True)
