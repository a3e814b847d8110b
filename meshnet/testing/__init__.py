"""A pytest plugin for testing specs and proxies with real traffic. Enable it with ``pytest -p meshnet.testing``.

It provides the fixtures ``pod``, ``client``, ``sidecar``, ``make_pod`` and ``make_namespace``. See
``docs/guides/testing.md``.
"""

from __future__ import annotations

from meshnet.testing.fixtures import (
    client,
    make_namespace,
    make_pod,
    meshnet_backend,
    pod,
    pytest_addoption,
    sidecar,
)
from meshnet.testing.pod import CallResult, Pod, from_client, from_pod

__all__ = [
    "CallResult",
    "Pod",
    "client",
    "from_client",
    "from_pod",
    "make_namespace",
    "make_pod",
    "meshnet_backend",
    "pod",
    "pytest_addoption",
    "sidecar",
]
