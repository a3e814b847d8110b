"""Shared pytest setup: test selection, Hypothesis profiles, and cleanup after killed runs."""

from __future__ import annotations

import os

import pytest
from hypothesis import HealthCheck, settings

from tests import prerequisites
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
    config.pluginmanager.register(prerequisites)


@pytest.hookimpl(tryfirst=True)  # before ``-m`` is applied
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    mark_redundant_combinations(items)


@pytest.fixture(scope="session", autouse=True)
def _remove_leftovers():
    """Delete the namespaces of runs that were killed."""
    may_delete = prerequisites.available(prerequisites.ROOT)
    if may_delete:
        sweep()
    yield
    if may_delete:
        sweep()
