from importlib import import_module

import pytest

from meshnet.compat import MODULES


@pytest.mark.parametrize(("old", "new"), MODULES)
def test_old_path_gives_the_same_module(old, new):
    for name in set(MODULES[old, new].split()) - {"launch", "legacy_child"}:  # these run only in a child process
        assert import_module(f"meshnet.{old}.{name}") is import_module(f"meshnet.{new}.{name}")


def test_module_that_became_a_package_keeps_its_names():
    package = import_module("meshnet.rules.iptables")
    assert package.parse_iptables is import_module("meshnet.rules.iptables.parse").parse_iptables
    assert not hasattr(package, "absent")


def test_unknown_module_is_still_missing():
    with pytest.raises(ModuleNotFoundError):
        import_module("meshnet.cni.absent")


@pytest.mark.parametrize(
    ("name", "old", "new"),
    [
        ("compare", "api.diagnose", "api.equivalence"),
        ("runs_systemd", "kernel.host_facts", "kernel.facts"),
        ("needs_next_hops", "kernel.host_facts", "kernel.facts"),
        ("is_snapshot", "observe.saved.file", "observe.saved"),
    ],
)
def test_moved_function_is_still_in_its_old_module(name, old, new):
    assert getattr(import_module(f"meshnet.{old}"), name) is getattr(import_module(f"meshnet.{new}"), name)
