"""Fixtures for ``make test-partners``, which runs the real programs that are on the PATH, and lists the others."""

import contextlib
import shutil

import pytest

from tests.fake_engine import FakeDocker
from tests.netns.guides.router import Router

lacking = set()


def pytest_runtest_setup(item):
    missing = [name for name in getattr(item.module, "PARTNERS", ()) if not shutil.which(name)]
    lacking.update(missing)
    if missing:
        pytest.skip(f"not on the PATH: {', '.join(missing)}")


def pytest_terminal_summary(terminalreporter):
    if lacking:
        terminalreporter.write_line(f"Not tested, because these are not on the PATH: {', '.join(sorted(lacking))}")


@pytest.fixture
def docker(tmp_path, monkeypatch):
    return FakeDocker(tmp_path, monkeypatch)


@pytest.fixture
def reader(request, tmp_path, docker):
    """Yield the guides' router. Its namespaces have no link to this machine's network."""
    with contextlib.ExitStack() as stack:
        router = Router(stack, tmp_path, getattr(request, "param", "lan0"))
        router.environment["DOCKER_HOST"] = f"unix://{docker.directory}/socket"
        yield router
        for process in router.processes:
            print(process.args[-1], process.log.read_text()[-2000:], sep="\n")
