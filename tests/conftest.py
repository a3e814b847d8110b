"""Shared pytest setup: test selection, Hypothesis profiles, and cleanup after killed runs."""

from __future__ import annotations

import os

import pytest
from hypothesis import HealthCheck, settings

from tests import prerequisites
from tests.combinations import mark_redundant_combinations
from tests.seed import IS_FIXED, SEED
from tests.sweep import sweep

settings.register_profile(
    "short", max_examples=30, deadline=None, derandomize=IS_FIXED, suppress_health_check=list(HealthCheck)
)
settings.register_profile("long", settings.get_profile("short"), max_examples=300)
settings.load_profile("short")


@pytest.hookimpl(tryfirst=True)  # before Hypothesis reads its options
def pytest_configure(config: pytest.Config) -> None:
    if not IS_FIXED:
        config.option.hypothesis_seed = str(SEED)
    if "PYTEST_XDIST_WORKER" in os.environ:
        # An xdist worker has a second thread, which makes fork() warn. In production, meshnet has only one thread.
        config.addinivalue_line("filterwarnings", "ignore:This process .* is multi-threaded:DeprecationWarning")
    config.pluginmanager.register(prerequisites)


@pytest.hookimpl(tryfirst=True)  # before ``-m`` is applied
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    mark_redundant_combinations(items)


def pytest_terminal_summary(terminalreporter):
    if not IS_FIXED:
        terminalreporter.write_line(f"To repeat this run, set MESHNET_TEST_SEED={SEED}")


@pytest.fixture(scope="session", autouse=True)
def _remove_leftovers():
    """Delete the namespaces of runs that were killed."""
    may_delete = prerequisites.available(prerequisites.ROOT)
    if may_delete:
        sweep()
    yield
    if may_delete:
        sweep()


@pytest.fixture(scope="session", autouse=True)
def _own_xtables_lock(tmp_path_factory):
    """iptables-legacy has one lock for all namespaces, and without -w it fails while another worker holds it."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XTABLES_LOCKFILE", str(tmp_path_factory.mktemp("xtables") / "lock"))
        yield
