from __future__ import annotations

from typing import Any

from meshnet.core.kernel import links
from meshnet.probe.traffic.network import INTERFACE_NAMES, ProbeTestbed
from tests.unit.probe.layouts import spec


def test_interface_name_is_unused_and_not_in_the_spec(monkeypatch: Any) -> None:
    """An interface name that the spec excludes would change the results."""
    monkeypatch.setattr(links, "interface_names", lambda _: {"lo", INTERFACE_NAMES[1]})
    namespace: Any = object()
    probe_spec = spec('interfaces: {exclude: ["mn+"]}\n')
    assert ProbeTestbed(namespace, probe_spec, (4,), namespace).unused_interface_name() == INTERFACE_NAMES[2]
    assert ProbeTestbed(namespace, spec(), (4,), namespace).unused_interface_name() == INTERFACE_NAMES[0]
