"""A pytest plugin for testing specs and proxies with real traffic. Enable it with ``pytest -p meshnet.testing``.

It provides the fixtures ``pod``, ``client``, ``sidecar``, ``make_pod`` and ``make_namespace``. See
``docs/guides/python.md``.
"""

from __future__ import annotations

from functools import wraps
from typing import Any

from meshnet import compat
from meshnet.core.kernel.netns import Namespace
from meshnet.lab.diagram.arrows import Arrow
from meshnet.testing.fixtures import (
    client,
    make_namespace,
    make_pod,
    meshnet_backend,
    pod,
    pytest_addoption,
    pytest_runtest_makereport,
    sidecar,
)
from meshnet.testing.pod import CallResult, Pod, from_client, from_pod

__all__ = [
    "Answered",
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
    "pytest_runtest_makereport",
    "sidecar",
]

Answered = CallResult  # deprecated


def _add_deprecated_names(pod_class: Any) -> None:
    for cls, attributes in ((CallResult, compat.CALL_ATTRIBUTES), (Arrow, compat.PACKET_ATTRIBUTES)):
        compat.add_old_attributes(cls, attributes)
        compat.add_old_arguments(cls, attributes)
    compat.add_old_attributes(Namespace, compat.NAMESPACE_ATTRIBUTES)
    addresses, who_answers = pod_class.addresses, pod_class.who_answers
    pod_class.addresses = addresses | {old: addresses[new] for old, new in compat.ADDRESS_NAMES.items()}
    pod_class.who_answers = wraps(who_answers)(lambda *args, **kwargs: compat.Responder(who_answers(*args, **kwargs)))


_add_deprecated_names(Pod)
