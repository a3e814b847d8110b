from __future__ import annotations

from typing import Any

from meshnet.kernel import links
from meshnet.probe.testbed import INTERFACE_NAMES, ProbeTestbed
from tests.unit.probe.layouts import spec


def test_the_cable_s_name_is_free_and_in_no_list(monkeypatch: Any) -> None:
    """A name that the spec excludes would change what is proven; the kernel is not asked for more than the names."""
    monkeypatch.setattr(links, "interface_names", lambda _: {"lo", INTERFACE_NAMES[1]})
    given: Any = object()
    wanted = spec('interfaces: {exclude: ["mn+"]}\n')
    assert ProbeTestbed(given, wanted, (4,), given)._free_name() == INTERFACE_NAMES[2]
    assert ProbeTestbed(given, spec(), (4,), given)._free_name() == INTERFACE_NAMES[0]
