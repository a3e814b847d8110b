"""meshnet sets the sysctls that a plan needs, and resets only those that it has set."""

import pytest

from meshnet.core.kernel import debug, early_demux, localnet
from meshnet.core.model.cidr import LOOPBACK
from meshnet.core.model.plan import Plan, Step
from meshnet.core.model.routing import Route, early_demux_marker, protect_from_networkd
from meshnet.core.model.value import replace
from meshnet.core.reconciler.apply import apply, pending_changes
from tests.unit.core.reconciler.memory import MemoryHost

LOCALNET = Plan(routing=(Route(LOOPBACK[4], 133),), route_localnet=True)
NO_DEMUX = Plan(routing=(early_demux_marker(),))
both_sysctls = pytest.mark.parametrize(
    ("plan", "name", "needed"), [(LOCALNET, "localnet", True), (NO_DEMUX, "demux", False)]
)


@pytest.fixture
def sysctls(monkeypatch):
    values = {"localnet": False, "demux": True}
    monkeypatch.setattr(localnet, "is_enabled", lambda: values["localnet"])
    monkeypatch.setattr(localnet, "set_enabled", lambda on: values.update(localnet=on))
    monkeypatch.setattr(early_demux, "is_enabled", lambda: values["demux"])
    monkeypatch.setattr(early_demux, "write", lambda on: values.update(demux=on))
    return values


@both_sysctls
def test_remove_restores_the_original_value_even_if_the_marker_was_replaced(sysctls, plan, name, needed):
    host = MemoryHost()
    under_systemd = replace(plan, routing=protect_from_networkd(plan.routing, use_next_hops=False))
    for original in (True, False):
        sysctls[name] = original
        for version in (plan, under_systemd):
            apply(host, version)
            assert sysctls[name] == needed
            assert pending_changes(host, version).empty
        apply(host, Plan())
        assert sysctls[name] == original


@both_sysctls
def test_a_value_that_another_program_reset_is_set_again(sysctls, plan, name, needed):
    host = MemoryHost()
    apply(host, plan)
    sysctls[name] = not needed
    assert not any("sysctl" in line for line in pending_changes(host, Plan()).differences)
    apply(host, plan)
    assert sysctls[name] == needed


@pytest.mark.usefixtures("sysctls")
def test_read_only_early_demux_is_only_a_warning(monkeypatch):
    def refuse(on):
        raise OSError(30, "Read-only file system")

    monkeypatch.setattr(early_demux, "write", refuse)
    host = MemoryHost()
    apply(host, NO_DEMUX)
    (notice,) = host.notices
    assert notice.is_warning
    assert "ip_early_demux=0 (Read-only file system)" in notice.text


@pytest.mark.usefixtures("sysctls")
def test_the_debug_log_has_the_steps_that_run_no_program(monkeypatch):
    messages = []
    monkeypatch.setattr(debug, "IS_ENABLED", True)
    monkeypatch.setattr(debug, "log", lambda message, _script: messages.append(message))
    host = MemoryHost()
    host.run_steps([*pending_changes(host, LOCALNET).steps, Step("restore", 4, "*nat\nCOMMIT\n", "iptables-nft")])
    assert messages == ["step: sysctl, family 4"]
