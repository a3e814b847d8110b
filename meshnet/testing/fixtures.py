"""The pytest plugin's fixtures and command-line options."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

import pytest

from meshnet.core.kernel.netns import Namespace
from meshnet.lab.scenario import LabBackend
from meshnet.lab.testbed.network import Network
from meshnet.lab.testbed.servers import Sidecar
from meshnet.testing.pod import Pod

PODS = pytest.StashKey[list[Pod]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the ``--meshnet-backend`` and ``--meshnet-sidecar`` options."""
    group = parser.getgroup("meshnet")
    backends = ("iptables-nft", "iptables-legacy", "nftables")
    sidecars = ("auto", "envoy", "embedded")
    group.addoption(
        "--meshnet-backend",
        choices=backends,
        default=backends[0],
        help="Backend that installs the rules in test pods (default: iptables-nft).",
    )
    group.addoption(
        "--meshnet-sidecar",
        choices=sidecars,
        default=sidecars[0],
        help="Proxy that the sidecar fixture starts (default: auto, which is Envoy if installed).",
    )


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> None:
    """Add the sidecars' stderr to the report of a failed test, whichever assertion failed."""
    if call.excinfo is None:
        return
    for test_pod in item.stash.get(PODS, []):
        item.add_report_section(call.when, "sidecar stderr", test_pod.sidecar_stderr)


@pytest.fixture(scope="session")
def meshnet_backend(request: pytest.FixtureRequest) -> LabBackend:
    """Return the backend selected with ``--meshnet-backend``."""
    backend: LabBackend = request.config.getoption("--meshnet-backend")
    return backend


@pytest.fixture
def make_namespace() -> Iterator[Callable[[], Namespace]]:
    """Provide a function that creates network namespaces with ``lo`` up. They are deleted after the test."""
    with Network() as network:
        yield network.add_host


@pytest.fixture
def make_pod(meshnet_backend: LabBackend, request: pytest.FixtureRequest) -> Iterator[Callable[[], Pod]]:
    """Provide a function that creates a pod and its client. They are deleted after the test."""
    pods = request.node.stash.setdefault(PODS, [])
    with contextlib.ExitStack() as stack:

        def create_pod() -> Pod:
            new_pod = stack.enter_context(Pod(meshnet_backend))
            pods.append(new_pod)
            return new_pod

        yield create_pod
    pods.clear()


@pytest.fixture
def pod(make_pod: Callable[[], Pod]) -> Pod:
    """Return a pod with no rules or servers."""
    return make_pod()


@pytest.fixture
def client(pod: Pod) -> Namespace:
    """Return the network namespace of the pod's client."""
    return pod.client


@pytest.fixture
def sidecar(pod: Pod, request: pytest.FixtureRequest) -> Callable[[], Sidecar]:
    """Return a function that starts the proxy selected with ``--meshnet-sidecar``. Call it after ``pod.apply``."""
    return lambda: pod.start_sidecar(request.config.getoption("--meshnet-sidecar"))
