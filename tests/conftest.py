"""Shared pytest setup: test selection, Hypothesis profiles, and cleanup after killed runs."""

from __future__ import annotations

import os

import pytest
from hypothesis import HealthCheck, settings

from tests import conformance
from tests.combinations import mark_redundant_combinations
from tests.sweep import sweep

# Use the same examples in every run, so that CI fails only because of the change under test.
settings.register_profile(
    "short", max_examples=30, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck)
)
settings.register_profile("long", settings.get_profile("short"), max_examples=300)
settings.load_profile("short")


def pytest_configure(config: pytest.Config) -> None:
    if "PYTEST_XDIST_WORKER" in os.environ:
        # An xdist worker has a second thread, which makes fork() warn. In production, meshnet has only one thread.
        config.addinivalue_line("filterwarnings", "ignore:This process .* is multi-threaded:DeprecationWarning")
    config.addinivalue_line("markers", "conformance: reads the shared conformance files")


@pytest.hookimpl(tryfirst=True)  # before ``-m`` is applied
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Mark the long tests. Outside CI, also deselect the conformance tests if their files are missing."""
    mark_redundant_combinations(items)
    if conformance.present() or os.environ.get("CI") == "true":
        return
    conformance_tests = [item for item in items if item.get_closest_marker("conformance")]
    if conformance_tests:
        config.hook.pytest_deselected(items=conformance_tests)
        items[:] = [item for item in items if item not in conformance_tests]


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if not conformance.present() and os.environ.get("CI") != "true":
        reason = f"no conformance files in {conformance.FOLDER}"
        terminalreporter.write_line(f"{reason}: their tests were skipped (set MESHNET_CONFORMANCE to run them)")


@pytest.fixture(scope="session", autouse=True)
def _remove_leftovers():
    """Delete the namespaces of runs that were killed."""
    sweep()
    yield
    sweep()
